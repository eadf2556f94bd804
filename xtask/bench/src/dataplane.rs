//! `bench dataplane`: measures the network of containers on three hosts. The hosts are network
//! namespaces, each with a real netnode, and share one overlay network.
//!
//! This program runs itself again in namespaces of its own, so it does not change the machine.

pub(super) mod connections;
mod crowd;
mod delays;
pub(super) mod swarm;
pub(super) mod wire;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use netdb_tests::{
    cluster::Cluster,
    endpoints::{addresses, create_overlay, plug},
    hosts::Hosts,
    node::{LAN_PROFILE, Node},
};
use netnode_api::endpoints::Endpoint;
use tokio::runtime::Runtime;
use xtask::netns;

use self::{
    swarm::Swarm,
    wire::{Layers, NetPath},
};
use super::{lines, lines::Line, programs::Programs};

pub(super) const ABOUT: &str =
    "containers on three hosts: how soon they reach each other, and how fast";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(20);
const HOSTS: u8 = 3;
pub(super) const NETWORK: &str = "web";

#[derive(Args)]
#[allow(clippy::struct_excessive_bools, reason = "flags of the command line")]
pub(crate) struct Options {
    /// Number of endpoints to attach and detach
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=2_000))]
    rounds: u16,
    /// Seconds of TCP streaming, for each of overlay and underlay
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Also measure Docker Swarm's overlay, for comparison (needs root and dockerd)
    #[arg(long)]
    swarm: bool,
    /// Number of endpoints for the measurement of a heavily loaded host; a bridge has at most 1,023 ports
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(100..=1_000))]
    crowd: u16,
    /// Only compare a host that has many endpoints with an empty one
    #[arg(long, conflicts_with = "swarm")]
    only_crowd: bool,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process in the new namespaces
    #[arg(long, hide = true)]
    apart: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if options.apart {
        return apart(options);
    }
    if let Some(why) = netns::missing() {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    if let Some(why) = swarm::missing().filter(|_| options.swarm) {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    options.programs.build()?;
    netns::again(LIMIT)
}

/// Three hosts with a cluster, and an overlay network with a sandbox on each host.
pub(super) struct Testbed {
    /// Dropped before the hosts, which then end its tunnels.
    pub(super) cluster: Cluster,
    pub(super) hosts: Hosts,
    /// One sandbox on each host, with its endpoint.
    sandboxes: Vec<(PathBuf, Endpoint)>,
}

fn apart(options: &Options) -> Result<ExitCode> {
    let runtime = Runtime::new().context("starting a runtime")?;
    runtime.block_on(async {
        let mut testbed = Testbed::make(&options.programs).await?;
        let measured = testbed.measure(options).await;
        if measured.is_err() {
            eprintln!("{}", testbed.cluster.tails());
        }
        let lines = measured?;
        println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
        Ok(ExitCode::SUCCESS)
    })
}

impl Testbed {
    pub(super) async fn make(programs: &Programs) -> Result<Self> {
        let hosts = Hosts::new(HOSTS)?;
        let flags = [LAN_PROFILE, &["--labels", "edge"]].concat();
        let cluster = Cluster::on_hosts(programs.binaries()?, &hosts.hosts, &flags).await?;
        let mut testbed = Self { hosts, cluster, sandboxes: Vec::new() };
        create_overlay(&testbed.cluster.nodes, NETWORK).await?;
        for place in 0..testbed.cluster.nodes.len() {
            let name = format!("fixed{place}");
            let sandbox = testbed.hosts.namespaces.make(&name)?;
            let endpoint = plug(testbed.node(place)?, NETWORK, &name, &sandbox).await?;
            testbed.sandboxes.push((sandbox, endpoint));
        }
        Ok(testbed)
    }

    pub(super) fn node(&self, place: usize) -> Result<&Node> {
        self.cluster.nodes.get(place).context("the cluster has this node")
    }

    pub(super) fn sandbox(&self, place: usize) -> Result<&(PathBuf, Endpoint)> {
        self.sandboxes.get(place).context("each host has a sandbox")
    }

    async fn measure(&mut self, options: &Options) -> Result<Vec<Line>> {
        let mut lines =
            if options.only_crowd { Vec::new() } else { self.between_hosts(options).await? };
        lines.extend(crowd::measure(self, options.crowd.into(), options.rounds).await?);
        Ok(lines)
    }

    /// Measures how soon endpoint changes take effect on another host, and the round-trip time and throughput between
    /// two hosts.
    async fn between_hosts(&mut self, options: &Options) -> Result<Vec<Line>> {
        eprintln!("{} endpoints come and go", options.rounds);
        let mut lines = delays::measure(self, options.rounds).await?;
        let swarm = if options.swarm {
            eprintln!("Docker swarm starts on two hosts more");
            Some(Swarm::start(&self.hosts.add()?, &self.hosts.add()?).await?)
        } else {
            None
        };
        let theirs = match &swarm {
            Some(swarm) => Some(swarm.layers().await?),
            None => None,
        };
        let routed = Layers::routed(&mut self.hosts)?;
        let plain = Self::make(&options.programs).await?;
        plain.node(0)?.netdbctl(&["wireguard", "off"]).await?.succeeded()?;
        eprintln!("round trips and TCP streams, beside those of the plain underlay");
        let time = Duration::from_secs(options.seconds);
        let (ours, unencrypted) = (self.layers()?, plain.layers()?);
        lines.extend(wire::measure(&ours, &unencrypted, &routed, theirs.as_ref(), time)?);
        drop(plain);
        eprintln!("new connections to a service");
        let outside = self.hosts.add()?.namespace;
        lines.extend(connections::measure(self, &outside).await?);
        Ok(lines)
    }

    /// Returns the two paths to compare: the underlay between the first two hosts, and the overlay between their
    /// sandboxes.
    fn layers(&self) -> Result<Layers> {
        let host = |place: usize| self.hosts.hosts.get(place).context("there is this host");
        let ((from, _), (to, endpoint)) = (self.sandbox(0)?, self.sandbox(1)?);
        let address = *addresses(endpoint)?.first().context("it has an address")?;
        Ok(Layers {
            plain: NetPath::between_hosts(host(0)?, host(1)?),
            through: NetPath { from: from.clone(), to: to.clone(), address },
        })
    }
}
