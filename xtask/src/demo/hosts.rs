//! Last stages: three hosts, simulated by network namespaces, with containers that communicate over an
//! overlay network.
//!
//! This program runs itself again in namespaces of its own, so it does not change the machine. Whether
//! that is possible was checked before the build.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{
    binaries::Binaries,
    cluster::Cluster,
    endpoints::{addresses, create_overlay, move_here, plug},
    hosts::Hosts,
    node::FAST_DETECTION,
    ping::{answers, gap_during, lost_during},
};

use tokio::{runtime::Builder, task::block_in_place, time::sleep};

use super::{balance, engines, names, report::Report};
use crate::{
    interrupt::unless_interrupted,
    netns,
    shell::{Shell, target_dir, xtask_path},
};

const HOSTS: u8 = 3;
const SANDBOXES: usize = 2;
const NETWORK: &str = "web";
/// The payload of a ping, in bytes.
const PAYLOAD: usize = 56;
/// How long netnode stays down in the restart demo, and how long the ping continues after the restart.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// The command-line option with which xtask re-executes itself inside the new namespaces.
pub(super) const OPTION: &str = "--apart";

/// Runs the stages in a child process with new namespaces, and loads its results.
pub(super) fn show(shell: &Shell, report: &mut Report) -> Result<()> {
    let file = target_dir().join("demo-hosts.json");
    let mut again = netns::enter();
    again.arg(xtask_path()?);
    again.args(["demo", OPTION]).arg(&file).env("NETDB_BINARIES", target_dir().join("debug"));
    report.save(&file)?;
    let done = shell.run(&mut again);
    *report = Report::load(&file)?;
    let _ = fs::remove_file(&file);
    done
}

/// The entry point of the child process: runs the stages, and adds the results to `file`.
pub(super) fn apart(file: &Path) -> Result<ExitCode> {
    let mut report = Report::load(file)?;
    let code = unless_interrupted(
        async {
            let mut shown = stage(&mut report).await;
            if shown.is_ok() {
                shown = with_engines(&mut report);
            }
            report.save(file)?;
            shown.map(|()| ExitCode::SUCCESS)
        },
        || println!("\nInterrupted: all processes were stopped."),
    )?;
    Ok(code)
}

/// Runs the Docker stage on a separate thread, because the stage moves its thread into new namespaces.
fn with_engines(report: &mut Report) -> Result<()> {
    let show = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(engines::show(report))
    };
    let shown = block_in_place(|| thread::scope(|scope| scope.spawn(show).join()));
    shown.unwrap_or_else(|_| bail!("the stage with Docker's engines has panicked"))
}

async fn stage(report: &mut Report) -> Result<()> {
    report.begin("Containers on three hosts");
    // Create one extra host that stays outside the cluster, to act as an external client.
    let hosts = Hosts::new(HOSTS + 1)?;
    let binaries = Binaries::find()?;
    let members = hosts.hosts.get(..usize::from(HOSTS)).context("there are hosts")?;
    let began = Instant::now();
    // The hosts have public addresses, and not all of them run a backend.
    let flags = [FAST_DETECTION, &["--public-services", "*"]].concat();
    let mut cluster = Cluster::on_hosts(binaries, members, &flags).await?;
    report.took("three hosts (network namespaces) form a cluster", began.elapsed());
    let shown = containers(&hosts, &mut cluster, report).await;
    if shown.is_err() {
        println!("\n{}", cluster.tails());
    }
    shown
}

async fn containers(hosts: &Hosts, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let began = Instant::now();
    create_overlay(&cluster.nodes, NETWORK).await?;
    report.took("a new overlay network is available on all hosts", began.elapsed());
    let began = Instant::now();
    let mut plugged: Vec<(PathBuf, Vec<IpAddr>)> = Vec::new();
    for node in &cluster.nodes {
        for nth in 1..=SANDBOXES {
            let name = format!("{}-{nth}", node.name());
            let sandbox = hosts.namespaces.make(&name)?;
            let endpoint = plug(node, NETWORK, &name, &sandbox).await?;
            plugged.push((sandbox, addresses(&endpoint)?));
        }
    }
    let what = format!("{} containers are attached, {SANDBOXES} on each host", plugged.len());
    report.took(&what, began.elapsed());
    let (mut asked, mut answered) = (0, 0);
    for (from, _) in &plugged {
        for to in plugged.iter().flat_map(|(_, addresses)| addresses) {
            asked += 1;
            answered += usize::from(answers(from, *to, PAYLOAD)?);
        }
    }
    let found = format!("{answered} of {asked}");
    report.check("all containers ping each other over IPv4 and IPv6", answered == asked, &found);
    killed(cluster, &plugged, report)?;
    moved(hosts, cluster, &plugged, report)?;
    let served = names::show(hosts, cluster, NETWORK, report).await?;
    balance::show(hosts, cluster, &served, report).await
}

/// Moves the first host's first container to the second host, as a scheduler would.
fn moved(
    hosts: &Hosts,
    cluster: &Cluster,
    plugged: &[(PathBuf, Vec<IpAddr>)],
    report: &mut Report,
) -> Result<()> {
    let (first, last) = plugged.first().zip(plugged.last()).context("there are containers")?;
    let to = *first.1.first().context("it has an address")?;
    let [old, new, ..] = cluster.nodes.as_slice() else { bail!("the cluster has several nodes") };
    let name = format!("{}-1", old.name());
    let sandbox = hosts.namespaces.make(&format!("{name}-moved"))?;
    let runtime = tokio::runtime::Handle::current();
    let (gap, done): (_, Result<()>) = block_in_place(|| {
        gap_during(&last.0, to, || {
            runtime.block_on(async {
                sleep(RESTART_PAUSE).await;
                move_here(new, NETWORK, &name, &sandbox).await?;
                sleep(RESTART_PAUSE).await;
                Ok(())
            })
        })
    })?;
    done?;
    let what =
        format!("{name} moves from {} to {}: longest gap between pings", old.name(), new.name());
    report.took(&what, gap);
    report.check("it is reached where it went", answers(&last.0, to, PAYLOAD)?, &to.to_string());
    Ok(())
}

/// Kills and restarts netnode: containers stay connected meanwhile.
fn killed(
    cluster: &mut Cluster,
    plugged: &[(PathBuf, Vec<IpAddr>)],
    report: &mut Report,
) -> Result<()> {
    let (first, last) = plugged.first().zip(plugged.last()).context("there are containers")?;
    let to = *last.1.first().context("it has an address")?;
    let node = cluster.nodes.first_mut().context("there is a node")?;
    let runtime = tokio::runtime::Handle::current();
    let (loss, done): (_, Result<()>) = block_in_place(|| {
        lost_during(&first.0, to, || {
            runtime.block_on(async {
                node.kill()?;
                sleep(RESTART_PAUSE).await;
                node.start().await?;
                sleep(RESTART_PAUSE).await;
                Ok(())
            })
        })
    })?;
    done?;
    ensure!(loss.sent > 0, "no ping was sent");
    let what = format!("pings lost while {} is killed and started again", node.name());
    report.check(&what, loss.lost == 0, &format!("{} of {}", loss.lost, loss.sent));
    Ok(())
}
