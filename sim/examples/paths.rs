//! Measures the traffic of path tests between hosts: `cargo run --release -p netdb-sim --example paths`.
//!
//! Also shows how to run a custom protocol on the simulated network. The [`Fabric`] carries opaque datagrams
//! between addresses and wakes hosts in virtual time.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::{identity::NodeId, time::Time};
use netdb_sim::{
    seed::Seed,
    world::{fabric::Fabric, link::Link, machine::Delivery, port::Rate},
};
use netnode_plan::{
    host::paths::{Output, Packet, Path, PathParams, Paths, mac_of},
    records::{Mac, NetworkId},
};

/// The overlay that all hosts are on.
const NETWORK: NetworkId = NetworkId([1; 16]);
/// Bytes of VXLAN's header.
const VXLAN: usize = 8;
/// The length of the measurement, which starts after all new paths have been tested.
const SPAN: Duration = Duration::from_mins(10);

fn node(host: u32) -> NodeId {
    let mut id = [7; 16];
    id.iter_mut().zip(host.to_be_bytes()).for_each(|(into, byte)| *into = byte);
    NodeId(id)
}

fn address(host: u32) -> SocketAddr {
    (Ipv4Addr::from_bits(0x0a00_0001 + host), 4789).into()
}

/// Returns the bytes per second that a host sends: the peak during start-up, and the average afterwards.
fn cost(hosts: u32) -> (u64, u64) {
    let link = Link::with_delay(Duration::from_millis(1));
    let mut fabric = Fabric::new(Seed(1), link, Rate::GIGABIT);
    let bridges: BTreeMap<Mac, u32> = (0..hosts).map(|host| (mac_of(node(host)), host)).collect();
    let tunnel = IpAddr::from([192, 0, 2, 1]);
    let params = PathParams { network: NETWORK, tunnel, mtu: 1450, overhead: 50 };
    let path = |host| Path { node: node(host), encrypted: false };
    let mut all: Vec<Paths> = (0..hosts).map(|host| Paths::new(node(host))).collect();
    for (host, paths) in (0..).zip(&mut all) {
        let at = fabric.add(address(host));
        fabric.start(at);
        let others = (0..hosts).filter(|other| *other != host);
        paths.handle_paths(Time::default(), &others.map(|other| (path(other), params)).collect());
        fabric.set_timer(at, paths.poll_timeout());
    }
    let sent = |fabric: &Fabric| fabric.traffic(0).datagram_bytes;
    let mut run = |fabric: &mut Fabric, span: Duration| {
        let end = fabric.now() + span;
        while let Some((host, delivery)) = fabric.next(end) {
            let now = fabric.clocks(host).mono;
            let Some(paths) = all.get_mut(host) else { continue };
            match delivery {
                Delivery::Datagram { bytes, .. } => {
                    let packet = bytes.get(VXLAN..).and_then(Packet::decode);
                    if let Some((packet, _)) = packet {
                        paths.handle_packet(now, NETWORK, packet, true);
                    }
                }
                _ => paths.handle_timeout(now, now.0),
            }
            while let Some(output) = paths.poll_output() {
                match output {
                    Output::Send(_, frame) => {
                        let to = frame.bytes.first_chunk().and_then(|mac| bridges.get(&Mac(*mac)));
                        if let Some(to) = to {
                            let bytes = [&[0; VXLAN][..], &frame.bytes].concat();
                            fabric.send(host, address(*to), bytes);
                        }
                    }
                    // No packet is lost here, so hosts never need to query each other.
                    Output::Ask(path, _) => paths.handle_answer(now, path, None),
                }
            }
            fabric.set_timer(host, paths.poll_timeout());
        }
    };
    let (mut most, mut before) = (0, 0);
    // Run until every new path has been tested, at twenty paths per second, and record the peak traffic.
    for _ in 0..hosts.div_ceil(20) + 5 {
        run(&mut fabric, Duration::from_secs(1));
        most = most.max(sent(&fabric) - before);
        before = sent(&fabric);
    }
    run(&mut fabric, SPAN);
    (most, (sent(&fabric) - before) / SPAN.as_secs())
}

#[allow(clippy::print_stdout, reason = "that is what it is for")]
fn main() {
    println!("hosts  bytes a second while all is new, at most  afterwards");
    for hosts in [10, 100, 1000] {
        let (most, later) = cost(hosts);
        println!("{hosts:>5}  {most:>41}  {later:>10}");
    }
}
