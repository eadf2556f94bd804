//! `bench engines`: times Docker containers on two hosts, on a netnode network and on a Swarm overlay.
//!
//! Hosts and engines run in their own namespaces, so the machine is not changed.

use std::{
    net::{Ipv4Addr, UdpSocket},
    path::PathBuf,
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use clap::Args;
use netdb_tests::{
    dns::Asker,
    engines::{Engines, IMAGE, Machine},
    hosts::Host,
    namespaces::inside,
    node::LAN_PROFILE,
    ping::first_answer,
    wait::until,
};
use tokio::runtime::Builder;
use xtask::shell::{Shell, xtask_path};

use super::{
    lines::{self, Line, Unit},
    programs::Programs,
};

pub(super) const ABOUT: &str =
    "`docker run` on two hosts: how soon a container is found and reached, beside swarm";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(10);
/// The names of the netnode network, which all four engines get, and of the Swarm network.
pub(super) const NETNODE_NETWORK: &str = "ours";
const SWARM_NETWORK: &str = "theirs";
/// The name of the container that resolves and pings new containers.
const WATCHER: &str = "watcher";
/// The pause between two requests to a container that may not answer yet.
const PING_INTERVAL: Duration = Duration::from_millis(1);
/// The resolver of the hosts, for names that no engine knows.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
/// The longest DNS message without EDNS.
pub(super) const MAX_MESSAGE: usize = 512;

#[derive(Args)]
pub(crate) struct Options {
    /// Number of rounds to measure
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=500))]
    rounds: u16,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process, and the programs are already built
    #[arg(long, hide = true)]
    apart: bool,
}

/// Runs a benchmark with container engines in a child process, which gets namespaces of its own.
pub(super) fn run(
    options: &Options,
    measure: impl AsyncFnOnce(u16) -> Result<Vec<Line>>,
) -> Result<ExitCode> {
    run_with(options, |_| Ok(()), measure)
}

/// Like [`run`], with a step that prepares the child process.
pub(super) fn run_with(
    options: &Options,
    prepare: impl FnOnce(&mut std::process::Command) -> Result<()>,
    measure: impl AsyncFnOnce(u16) -> Result<Vec<Line>>,
) -> Result<ExitCode> {
    if options.apart {
        // The runtime's threads must be in the namespaces in which the hosts are created.
        let runtime = Builder::new_current_thread().enable_all().build().context("a runtime")?;
        let lines = runtime.block_on(measure(options.rounds))?;
        println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
        return Ok(ExitCode::SUCCESS);
    }
    options.programs.build()?;
    let mut again = std::process::Command::new(xtask_path()?);
    again.args(std::env::args_os().skip(1)).arg("--apart");
    again.env("NETDB_BINARIES", options.programs.directory());
    prepare(&mut again)?;
    Shell::new("bench", Instant::now() + LIMIT, false).aside().run(&mut again)?;
    Ok(ExitCode::SUCCESS)
}

/// Starts hosts whose daemons have the production timers, which are longer than the test timers.
pub(super) async fn start_hosts(count: u8) -> Result<Engines> {
    let mut engines =
        Engines::start("bench", count).await?.context("this machine can't run Docker")?;
    for node in &mut engines.cluster.nodes {
        node.terminate().await?;
        node.add_flags(LAN_PROFILE);
        node.start().await?;
    }
    engines.cluster.wait_whole().await?;
    Ok(engines)
}

pub(super) async fn measure(rounds: u16) -> Result<Vec<Line>> {
    // Start four hosts: two for the netnode network, and two for the Swarm overlay.
    let mut engines = start_hosts(4).await?;
    serve_nxdomain(&engines.hosts.add()?)?;
    let [one, two, three, four] = &engines.machines[..] else { bail!("four hosts") };
    join_by_netnode(one, two).await?;
    join_by_swarm(three, four).await?;
    let (mut ours, mut theirs) = (Times::default(), Times::default());
    let (near, far) =
        (Watcher::start(one, NETNODE_NETWORK).await?, Watcher::start(three, SWARM_NETWORK).await?);
    for round in 0..=rounds {
        eprintln!("round {round} of {rounds}");
        let name = format!("r{round}");
        let (own, other) = (near.see(two, &name).await?, far.see(four, &name).await?);
        // Discard the first round, because it runs with cold caches.
        if round > 0 {
            ours.add(own);
            theirs.add(other);
        }
    }
    Ok(ours.beside(&theirs))
}

/// Creates a network on one engine, and waits until netnode has replicated it to the other.
pub(super) async fn join_by_netnode(one: &Machine, other: &Machine) -> Result<()> {
    one.docker(&["network", "create", "-d", "netnode", "--ipam-driver", "null", NETNODE_NETWORK])
        .await?;
    until("the other engine has the network", async || {
        other.docker(&["network", "inspect", NETNODE_NETWORK]).await.map(drop)
    })
    .await
}

async fn join_by_swarm(one: &Machine, other: &Machine) -> Result<()> {
    let manager = one.host.address.to_string();
    one.docker(&["swarm", "init", "--advertise-addr", &manager]).await?;
    let token = one.docker(&["swarm", "join-token", "--quiet", "worker"]).await?;
    other.docker(&["swarm", "join", "--token", &token, &manager]).await?;
    one.docker(&["network", "create", "-d", "overlay", "--attachable", SWARM_NETWORK]).await?;
    Ok(())
}

/// Starts an upstream resolver for the engines that responds to every query with NXDOMAIN.
pub(super) fn serve_nxdomain(host: &Host) -> Result<()> {
    let socket = bind_resolver(host)?;
    thread::spawn(move || {
        let mut message = [0; MAX_MESSAGE];
        while let Ok((length, from)) = socket.recv_from(&mut message) {
            // Flags: response, recursion available, NXDOMAIN.
            if let Some(flags) = message.get_mut(2..4) {
                flags.copy_from_slice(&[0x81, 0x83]);
            }
            let _ = socket.send_to(message.get(..length).unwrap_or_default(), from);
        }
    });
    Ok(())
}

/// Gives a host the address of the engines' upstream resolver, and opens the resolver's socket there.
pub(super) fn bind_resolver(host: &Host) -> Result<UdpSocket> {
    let at = format!("{RESOLVER}/24");
    let mut add = host.command("ip");
    add.args(["addr", "add", &at, "dev", "eth0"]);
    Shell::new("bench", Instant::now() + LIMIT, false).aside().run(&mut add)?;
    Ok(inside(&host.namespace, || UdpSocket::bind((RESOLVER, 53)))??)
}

/// The path of a container's network namespace, as seen from outside its host.
pub(super) async fn sandbox_of(on: &Machine, container: &str) -> Result<PathBuf> {
    let key =
        on.docker(&["inspect", "--format", "{{.NetworkSettings.SandboxKey}}", container]).await?;
    let init = on.host.init.context("the host has an init")?;
    let key = key.trim_start_matches("/var");
    Ok(format!("/proc/{init}/root{key}").into())
}

/// A container from whose network namespace new containers are resolved and pinged.
struct Watcher {
    network: &'static str,
    sandbox: PathBuf,
}

/// The times until one container was resolvable, reachable, and no longer resolvable.
#[derive(Clone, Copy)]
struct ContainerTimes {
    known: Duration,
    reached: Duration,
    gone: Duration,
}

impl Watcher {
    async fn start(on: &Machine, network: &'static str) -> Result<Self> {
        on.container(WATCHER, &["--network", network], &[]).await?;
        Ok(Self { network, sandbox: sandbox_of(on, WATCHER).await? })
    }

    /// Starts the container `name` on the host `on`, and stops it again. Returns how long it took to become resolvable,
    /// reachable, and finally unresolvable from the observing container.
    async fn see(&self, on: &Machine, name: &str) -> Result<ContainerTimes> {
        let began = Instant::now();
        let run = ["run", "--detach", "--name", name, "--network", self.network, IMAGE];
        let started = on.docker(&run);
        let asker = Asker::within(&self.sandbox)?;
        let seen = asker.wait_during(name, |addresses| !addresses.is_empty(), started).await?;
        let (mut asker, known, started) = seen;
        started?;
        let addresses = asker.addresses(name)?;
        let address = *addresses.first().context("it has an address")?;
        let reached = first_answer(&self.sandbox, address.into(), PING_INTERVAL)?;
        let ended = Instant::now();
        let kill = ["kill", name];
        let killed = on.docker(&kill);
        let (_, gone, killed) = asker.wait_during(name, <[_]>::is_empty, killed).await?;
        killed?;
        on.docker(&["rm", name]).await?;
        let (known, reached) = (known - began, reached - began);
        Ok(ContainerTimes { known, reached, gone: gone - ended })
    }
}

#[derive(Default)]
struct Times {
    known: Vec<Duration>,
    reached: Vec<Duration>,
    gone: Vec<Duration>,
}

impl Times {
    fn add(&mut self, seen: ContainerTimes) {
        self.known.push(seen.known);
        self.reached.push(seen.reached);
        self.gone.push(seen.gone);
    }

    fn beside(&self, theirs: &Self) -> Vec<Line> {
        let line = |what, ours: &[Duration], theirs: &[Duration]| {
            let swarm = Line::of(what, Unit::Microseconds, theirs).median;
            Line::of(what, Unit::Microseconds, ours).beside(swarm, "swarm, now and here").aim(swarm)
        };
        vec![
            line("docker run → name known on another host", &self.known, &theirs.known),
            line("docker run → answers another host's ping", &self.reached, &theirs.reached),
            line("docker kill → name gone on another host", &self.gone, &theirs.gone),
        ]
    }
}
