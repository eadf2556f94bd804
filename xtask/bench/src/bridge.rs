//! `bench bridge`: compares a netnode overlay with Docker's bridge on the same host, in alternating rounds.
//!
//! Both containers of a round publish a port. A second host is on the overlay, so that the rows are really replicated.

use std::{
    net::{IpAddr, SocketAddr, TcpListener},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use netdb_tests::{
    engines::{IMAGE, Machine},
    hosts::Host,
    namespaces::inside,
};

use super::{
    dataplane::{connections::time_connection, wire},
    engines::{NETNODE_NETWORK, join_by_netnode, sandbox_of, start_hosts},
    lines::{Line, Unit},
};

pub(super) const ABOUT: &str = "one host beside Docker's bridge: starting and removing a container, a published port, outbound TCP";

const BRIDGE: &str = "plain";
const TARGET_PORT: u16 = 80;
/// A start takes much longer than a sample of traffic, so each round takes several of those samples.
const TRAFFIC_SAMPLES_PER_ROUND: usize = 4;
const STREAM_TIME: Duration = Duration::from_millis(100);

/// One of the two networks, with a container that runs throughout, and the samples so far.
struct Side {
    network: &'static str,
    sandbox: PathBuf,
    /// The container's server, and the host's port that leads to it.
    server: TcpListener,
    published: SocketAddr,
    /// In microseconds.
    starts: Vec<f64>,
    removals: Vec<f64>,
    connections: Vec<f64>,
    /// In gigabits per second.
    streams: Vec<f64>,
}

pub(super) async fn measure(rounds: u16) -> Result<Vec<Line>> {
    let mut engines = start_hosts(2).await?;
    let outside = engines.hosts.add()?;
    let [host, peer] = &engines.machines[..] else { bail!("two hosts are required") };
    join_by_netnode(host, peer).await?;
    peer.container("remote", &["--network", NETNODE_NETWORK], &[]).await?;
    host.docker(&["network", "create", BRIDGE]).await?;
    let mut sides =
        [Side::start(host, NETNODE_NETWORK, 8001).await?, Side::start(host, BRIDGE, 8002).await?];
    for round in 1..=rounds {
        eprintln!("round {round} of {rounds}");
        for side in &mut sides {
            side.start_and_remove(host).await?;
        }
    }
    // The kernel tears down a removed container in the background, so traffic is measured after all starts.
    for _ in 0..usize::from(rounds) * TRAFFIC_SAMPLES_PER_ROUND {
        for side in &mut sides {
            side.send_traffic(&outside)?;
        }
    }
    let line = |what, unit, samples: fn(&Side) -> &[f64]| {
        let [ours, bridge] = sides.each_ref().map(|side| Line::new(what, unit, samples(side)));
        ours.beside(bridge.median, "Docker's bridge, same run")
    };
    Ok(vec![
        line("docker run with a published port", Unit::Microseconds, |side| &side.starts),
        line("docker rm --force", Unit::Microseconds, |side| &side.removals),
        line("connection to a published port", Unit::Microseconds, |side| &side.connections),
        line("outbound TCP", Unit::Gigabits, |side| &side.streams),
    ])
}

impl Side {
    async fn start(host: &Machine, network: &'static str, port: u16) -> Result<Self> {
        let publish = format!("--publish={port}:{TARGET_PORT}");
        host.container(network, &["--network", network, &publish], &[]).await?;
        let sandbox = sandbox_of(host, network).await?;
        let server = inside(&sandbox, || TcpListener::bind(("0.0.0.0", TARGET_PORT)))??;
        let published = (host.host.address, port).into();
        let (starts, removals, connections, streams) = Default::default();
        Ok(Self { network, sandbox, server, published, starts, removals, connections, streams })
    }

    async fn start_and_remove(&mut self, host: &Machine) -> Result<()> {
        let publish = format!("--publish=8080:{TARGET_PORT}");
        let run = ["run", "--detach", "--name=brief", "--network", self.network, &publish, IMAGE];
        self.starts.push(time_docker(host, &run).await?);
        self.removals.push(time_docker(host, &["rm", "--force", "brief"]).await?);
        Ok(())
    }

    fn send_traffic(&mut self, outside: &Host) -> Result<()> {
        let (there, address) = (&outside.namespace, IpAddr::from(outside.address));
        self.connections.push(time_connection(there, self.published, &self.server)?);
        self.streams.push(wire::stream(&self.sandbox, there, address, address, STREAM_TIME)?);
        Ok(())
    }
}

/// Returns the duration of a Docker command in microseconds.
async fn time_docker(host: &Machine, words: &[&str]) -> Result<f64> {
    let began = Instant::now();
    host.docker(words).await?;
    Ok(began.elapsed().as_secs_f64() * 1e6)
}
