//! A custom protocol on the simulated network: `cargo run --release -p netdb-sim --example rumour`.
//!
//! Every host that receives a rumour forwards it once to three others. The [`Fabric`] carries opaque
//! datagrams, with delay and loss, and wakes hosts in virtual time.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::time::Time;
use netdb_sim::{
    seed::Seed,
    world::{fabric::Fabric, link::Link, machine::Delivery, port::Rate},
};

const HOSTS: u32 = 300;
const TOLD: usize = 3;

fn address(host: u32) -> SocketAddr {
    (Ipv4Addr::from_bits(0x0a00_0001 + host), 4000).into()
}

/// Returns how many hosts receive the rumour, and when it reaches the last of them.
pub(crate) fn spread(seed: u64) -> (usize, Time) {
    let link = Link { loss: 20_000, ..Link::with_delay(Duration::from_millis(1)) };
    let mut fabric = Fabric::new(Seed(seed), link, Rate::GIGABIT);
    for host in 0..HOSTS {
        let at = fabric.add(address(host));
        fabric.start(at);
    }
    let mut draws = Seed(seed).stream("rumour", 0);
    let (mut heard, mut last) = (BTreeSet::from([0]), Time::default());
    let mut tell = |fabric: &mut Fabric, from: usize| {
        for _ in 0..TOLD {
            let to = u32::try_from(draws.between(0, u64::from(HOSTS) - 1)).unwrap_or(0);
            fabric.send(from, address(to), b"a rumour".to_vec());
        }
    };
    tell(&mut fabric, 0);
    while let Some((host, delivery)) = fabric.next(Time::default() + Duration::from_secs(10)) {
        if matches!(delivery, Delivery::Datagram { .. }) && heard.insert(host) {
            last = fabric.now();
            tell(&mut fabric, host);
        }
    }
    (heard.len(), last)
}

#[allow(clippy::print_stdout, reason = "that is what it is for")]
pub(crate) fn main() {
    println!("seed,hosts,milliseconds");
    for seed in 1..=50 {
        let (heard, last) = spread(seed);
        println!("{seed},{heard},{:.1}", Duration::from_micros(last.0).as_secs_f64() * 1000.0);
    }
}
