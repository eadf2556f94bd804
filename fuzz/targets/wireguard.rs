//! Fuzzes the WireGuard-related input from other members: the rows in which they announce themselves, and the messages
//! exchanged between their tunnel (link) addresses. No input may reassign a peer's tunnel address to another peer.
#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use netdb_fuzz::seeds;
use netdb_gossip_core::{
    identity::{ClusterId, Identity},
    time::Time,
};
use netnode_plan::wireguard::{
    Announcement, DEFAULT_PORT, Device, Keys, Member, Options, Output, Peers, TICK,
};

const CLUSTER: ClusterId = ClusterId([1; 16]);
/// A step whose first byte has this value is a timer tick. Any other value selects a message from one of the hosts.
const TICKS: u8 = 0xff;

static HOSTS: LazyLock<[Announcement; 4]> = LazyLock::new(|| {
    let mut hosts = [0, 1, 2, 3].map(|seed| keys(seed).announcement(seed.into(), DEFAULT_PORT));
    let relay = hosts[1].node();
    for (host, last) in hosts.iter_mut().zip(1..) {
        (host.local, host.relays) = (vec![[192, 168, 1, last].into()], vec![relay]);
    }
    hosts
});

fuzz_target!(init: seeds::plant(seeds), |bytes: &[u8]| {
    let ([own, others @ ..], mut now) = (&*HOSTS, Time(0));
    if let Ok(opened) = Announcement::open(CLUSTER, bytes) {
        assert_eq!(opened.node(), own.node(), "only that one was signed");
    }
    let mut device = Device::default();
    let mut peers = Peers::new(own.clone(), device.clone(), Options::default());
    let member = |host: &Announcement| Member { announcement: Arc::new(host.clone()), is_live: true, named: Vec::new() };
    peers.handle_members(now, others.iter().map(|host| (host.node(), member(host))).collect());
    for step in bytes.split(|byte| *byte == TICKS) {
        if let Some((sender, message)) = step.split_first()
            && let Some(sender) = others.get(usize::from(*sender) % others.len())
        {
            peers.handle_message(now, sender.addresses().link(), message);
        }
        carry_out(&mut peers, &mut device);
        now += TICK;
        peers.handle_tick(now, device.clone());
        carry_out(&mut peers, &mut device);
        for host in others {
            let has_own = device.0.get(&host.key()).is_some_and(|peer| peer.allowed.contains(&host.addresses().link()));
            assert!(has_own && device.0.values().any(|peer| peer.allowed.contains(&host.addresses().cluster())));
        }
    }
});

fn carry_out(peers: &mut Peers, device: &mut Device) {
    while let Some(output) = peers.poll_output() {
        if let Output::Change(change) = output {
            device.apply(&change);
        }
    }
}

fn keys(seed: u8) -> Keys {
    Keys::new(CLUSTER, &Identity::from_bytes(&[seed; Identity::LEN]))
}

/// Builds the seed inputs: a signed announcement row, and a pong from the relay host followed by the relay's report
/// about another host.
fn seeds() -> Vec<Vec<u8>> {
    let [own, _, other, _] = &*HOSTS;
    let relayed =
        |kind: &[u8]| [&[0, 0, 1, 0, TICKS, 0, 2][..], &other.node().0, kind, &[TICKS; 8]].concat();
    vec![keys(0).sign(own), relayed(&[0]), relayed(&[2, 1, 0])]
}
