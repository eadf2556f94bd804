//! The hosts of one situation: `a`, `b` and `c` with Docker and SSH, a spare host outside the cluster, and a router.
//!
//! The daemons must have no settings but their name, their address, their paths and the plugin of the systemd unit.

use std::{
    env, fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    binaries::Binaries,
    engines::{Debian, Engines, HOME, Machine},
    hosts::Hosts,
    namespaces::by_hand,
    node::Node,
    wait::{until, until_in},
};
use netnode_api::{networks::CreateNetwork, node::MemberState, wireguard::Stage};

use super::meter::Meter;
use crate::engines::{RESOLVER, serve_nxdomain};

const PLUGIN: [&str; 2] = ["--docker-plugin", "/run/docker/plugins/netnode.sock"];
/// Thirty daemons that start together keep two cores busy for longer than the harness waits by default.
const JOIN_TIMEOUT: Duration = Duration::from_mins(4);
/// A new host that uses more than this share of a core is still busy with the joins.
const MAX_IDLE_SHARE: f64 = 0.025;

pub(super) struct Lab {
    // A node is declared before its machine, because a machine can't end until the node's process has been reaped.
    empty_hosts: Vec<(Node, Machine)>,
    spare: Machine,
    engines: Engines,
}

impl Lab {
    pub(super) async fn start() -> Result<Self> {
        let engines = Engines::on_debian_13("bench", 3).await?;
        let mut engines = engines.context("this machine can't run Docker on Debian 13")?;
        serve_nxdomain(&engines.hosts.add()?)?;
        for (machine, node) in engines.machines.iter_mut().zip(&mut engines.cluster.nodes) {
            add_default_route(machine)?;
            // The harness makes Docker collect garbage less often than an installation does.
            let mut dockerd = Command::new("env");
            dockerd.args(["-u", "GOGC", "dockerd"]);
            machine.start_docker_with(dockerd, &[]).await?;
            node.use_default_settings();
            node.add_flags(&PLUGIN);
        }
        engines.connect_by_ssh().await?;
        let spare = boot(&mut engines.hosts)?;
        let lab = Self { empty_hosts: Vec::new(), spare, engines };
        lab.wait_until_encrypted().await?;
        Ok(lab)
    }

    /// Adds hosts that run netnode, but neither Docker nor containers.
    pub(super) async fn add_empty_hosts(&mut self, count: usize) -> Result<()> {
        if count == 0 {
            return Ok(());
        }
        for number in 0..count {
            self.add_empty_host(&format!("empty{number}")).await?;
        }
        // The daemons start together, because all running hosts work on each change of the membership.
        self.empty_hosts.iter_mut().try_for_each(|(node, _)| node.spawn())?;
        self.wait_until_encrypted().await?;
        let (client, meter) = (self.node(0)?.client(), self.meter()?);
        until_in(JOIN_TIMEOUT, "the hosts have divided the address pools", async || {
            let share = meter.rate(Duration::from_secs(3)).await.peer;
            ensure!(share < MAX_IDLE_SHARE, "each new host still uses {share:.3} cores");
            let (name, driver) = ("after-joins".into(), "overlay".into());
            Ok(client.create_network(&CreateNetwork { name, driver, ..Default::default() }).await?)
        })
        .await
        .map(drop)
    }

    /// Cuts the power of `c`, and waits until the other hosts have marked it as failed.
    pub(super) async fn power_off_third_host(&mut self) -> Result<()> {
        self.engines.power_off(&[2])?;
        for node in self.nodes().iter().take(2) {
            until("c is marked as failed", async || {
                let state = node.state_of("c").await?;
                ensure!(state == Some(MemberState::Failed), "it is {state:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// The daemons of `a`, `b` and `c`.
    pub(super) fn nodes(&self) -> &[Node] {
        &self.engines.cluster.nodes
    }

    pub(super) fn node(&self, index: usize) -> Result<&Node> {
        self.nodes().get(index).context("no such host")
    }

    pub(super) fn first_node_mut(&mut self) -> Result<&mut Node> {
        self.engines.cluster.nodes.first_mut().context("no such host")
    }

    pub(super) fn machine(&self, index: usize) -> Result<&Machine> {
        self.engines.machines.get(index).context("no such host")
    }

    pub(super) fn spare(&self) -> &Machine {
        &self.spare
    }

    /// Creates the network namespace of a container.
    pub(super) fn sandbox(&self, name: &str) -> Result<PathBuf> {
        let sandbox = self.engines.hosts.namespaces.make(name)?;
        by_hand(&sandbox, "ip link set lo up")?;
        Ok(sandbox)
    }

    /// Makes `a`, `b` and `c` replicate a scope.
    pub(super) async fn attach_scope(&self, scope: &str) -> Result<()> {
        self.engines.cluster.attach(scope, &[0, 1, 2]).await
    }

    /// A meter for the current processes. The peers are the empty hosts if there are any, and otherwise `b`.
    pub(super) fn meter(&self) -> Result<Meter> {
        let host = (self.node(0)?, self.machine(0)?);
        Ok(if self.empty_hosts.is_empty() {
            Meter::new(host, [(self.node(1)?, self.machine(1)?)])
        } else {
            Meter::new(host, self.empty_hosts.iter().map(|(node, machine)| (node, machine)))
        })
    }

    /// Creates a directory in the homes of `a` and the spare host.
    pub(super) fn create_directory(&self, name: &str) -> Result<()> {
        fs::create_dir(self.machine(0)?.folder().join(name))?;
        Ok(fs::create_dir(self.spare.folder().join(name))?)
    }

    /// A shell for `a` or the spare host, with the programs under test on its path and none of the caller's variables.
    pub(super) fn shell(&self, is_on_spare: bool) -> Result<(&Machine, Command)> {
        let programs = Binaries::find()?.netnode.with_file_name("");
        let mut shell = Command::new("sh");
        shell.env_clear().env("PATH", format!("{}:/usr/bin:/usr/sbin:/bin", programs.display()));
        shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        if is_on_spare {
            shell.env("HOME", self.spare.folder()).env("NETNODE_STATE_DIR", "state");
            return Ok((&self.spare, shell));
        }
        shell.env("HOME", HOME).env("NETNODE_STATE_DIR", self.node(0)?.state_dir());
        Ok((self.machine(0)?, shell))
    }

    async fn wait_until_encrypted(&self) -> Result<()> {
        let (first, count) = (self.node(0)?, self.nodes().len() + self.empty_hosts.len());
        until_in(JOIN_TIMEOUT, "all hosts encrypt", async || {
            let hosts = first.client().wireguard().await?.hosts;
            let encrypting = hosts.iter().filter(|it| it.is_up && it.stage == Stage::On).count();
            ensure!(encrypting == count, "only {encrypting} of {count} do");
            Ok(())
        })
        .await
    }

    async fn add_empty_host(&mut self, name: &str) -> Result<()> {
        let machine = boot(&mut self.engines.hosts)?;
        let (cluster, first) = (&self.engines.cluster, self.node(0)?.address());
        let address = (machine.host.address, first.port()).into();
        let node = Node::new(Binaries::find()?, cluster.directory(), name, address, &[]);
        let mut node = node.on(machine.host.clone());
        node.use_default_settings();
        node.join(cluster.token(), &[first]).await?;
        self.empty_hosts.push((node, machine));
        Ok(())
    }
}

/// Adds a host whose own `/run` hides this machine's Docker and systemd.
fn boot(hosts: &mut Hosts) -> Result<Machine> {
    let root = env::var_os(Debian::Trixie.variable()).map(PathBuf::from);
    let machine = Machine::boot(&mut hosts.add()?, hosts.namespaces.folder(), root.as_deref())?;
    add_default_route(&machine)?;
    Ok(machine)
}

/// The router is the host of the upstream resolver, and has no other link.
fn add_default_route(machine: &Machine) -> Result<()> {
    by_hand(&machine.host.namespace, &format!("ip route add default via {RESOLVER}")).map(drop)
}
