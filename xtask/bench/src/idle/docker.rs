//! Compares two Docker hosts on a netnode overlay with Docker alone: idle traffic with a swarm, and external names
//! with a bridge.

use std::{
    net::{Ipv4Addr, UdpSocket},
    thread,
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{dns::Asker, engines::Engines, hosts::Host, namespaces::by_hand};
use serde_json::Value;
use tokio::try_join;

use super::{mean, rate};
use crate::{
    dataplane::swarm::Swarm,
    engines::{
        MAX_MESSAGE, NETNODE_NETWORK, bind_resolver, join_by_netnode, sandbox_of, start_hosts,
    },
    lines::{Line, Unit},
};

const ETHERNET_HEADER: u64 = 14;
const QUERIES: u16 = 1_000;
/// The target for an external name, relative to Docker's bridge.
const EXTERNAL_TARGET_RATIO: f64 = 2.0;
/// The address of every external name.
const EXTERNAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

pub(super) struct DockerHosts {
    _swarm: Swarm,
    swarm_hosts: [Host; 2],
    netnode_hosts: [Host; 2],
    engines: Engines,
}

impl DockerHosts {
    /// Starts both pairs of hosts, with one container on each host.
    pub(super) async fn start() -> Result<Self> {
        let mut engines = start_hosts(2).await?;
        let upstream = bind_resolver(&engines.hosts.add()?)?;
        thread::spawn(move || answer_queries(&upstream));
        let [one, two] = &engines.machines[..] else { bail!("two hosts are required") };
        join_by_netnode(one, two).await?;
        one.container("near", &["--network", NETNODE_NETWORK], &[]).await?;
        two.container("far", &["--network", NETNODE_NETWORK], &[]).await?;
        let netnode_hosts = [one.host.clone(), two.host.clone()];
        let swarm_hosts = [engines.hosts.add()?, engines.hosts.add()?];
        let swarm = Swarm::start(&swarm_hosts[0], &swarm_hosts[1]).await?;
        Ok(Self { _swarm: swarm, swarm_hosts, netnode_hosts, engines })
    }

    /// Alternates queries from a container on the overlay and from a container on a bridge of the same host.
    pub(super) async fn external_names(&self) -> Result<Line> {
        let host = self.engines.machines.first().context("the cluster has no host")?;
        host.docker(&["network", "create", "plain"]).await?;
        host.container("bridged", &["--network", "plain"], &[]).await?;
        let mut clients = [
            (Asker::within(&sandbox_of(host, "near").await?)?, Vec::new()),
            (Asker::within(&sandbox_of(host, "bridged").await?)?, Vec::new()),
        ];
        // Each name is new, so that no cache can answer.
        for name in (0..QUERIES).map(|number| format!("n{number}.example.com")) {
            for (client, times) in &mut clients {
                let began = Instant::now();
                let addresses = client.addresses(&name)?;
                times.push(began.elapsed());
                ensure!(addresses == [EXTERNAL_ADDRESS], "{name} resolved to {addresses:?}");
            }
        }
        let [ours, bridge] =
            clients.map(|(_, times)| Line::of("external name", Unit::Microseconds, &times));
        host.docker(&["rm", "--force", "bridged"]).await?;
        Ok(ours
            .beside(bridge.median, "Docker's bridge, same run")
            .aim(bridge.median * EXTERNAL_TARGET_RATIO))
    }

    pub(super) async fn traffic(&self) -> Result<Line> {
        let (ours, swarm) = try_join!(
            rate(|| mean(&self.netnode_hosts, sent_bytes)),
            rate(|| mean(&self.swarm_hosts, sent_bytes)),
        )?;
        let line = Line::new("traffic with an overlay", Unit::BytesPerSecond, &[ours]);
        Ok(line.beside(swarm, "swarm, same run").aim(swarm))
    }
}

/// The bytes that a host has sent to the switch, without Ethernet headers.
fn sent_bytes(host: &Host) -> Result<u64> {
    let link: Value =
        serde_json::from_str(&by_hand(&host.namespace, "ip -json -stats link show eth0")?)?;
    let sent = |what| {
        let count = link.pointer(&format!("/0/stats64/tx/{what}")).and_then(Value::as_u64);
        count.with_context(|| format!("`ip link` shows no sent {what}"))
    };
    Ok(sent("bytes")? - ETHERNET_HEADER * sent("packets")?)
}

/// Answers every query with [`EXTERNAL_ADDRESS`].
fn answer_queries(socket: &UdpSocket) {
    let mut buffer = [0; MAX_MESSAGE];
    while let Ok((length, from)) = socket.recv_from(&mut buffer) {
        if let Some(response) = buffer.get(..length).and_then(response_to) {
            // The client repeats its query if the response is lost.
            let _ = socket.send_to(&response, from);
        }
    }
}

fn response_to(query: &[u8]) -> Option<Vec<u8>> {
    /// The header after the ID: a successful response with one question and one answer (RFC 1035, section 4.1).
    const HEADER: [u8; 10] = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    /// A pointer to the question's name, type A, class IN, a TTL of 60 seconds, and the length of an address.
    const RECORD: [u8; 12] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4];
    let (id, body) = (query.get(..2)?, query.get(12..)?);
    // The name ends with a zero, which is followed by four bytes of type and class.
    let question = body.get(..=body.iter().position(|byte| *byte == 0)? + 4)?;
    Some([id, &HEADER, question, &RECORD, &EXTERNAL_ADDRESS.octets()].concat())
}
