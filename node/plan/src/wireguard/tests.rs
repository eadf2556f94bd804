//! Tests of one host against scripted peers. The simulator's `routers` scenario tests whole clusters.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    identity::{ClusterId, Identity, NodeId},
    time::Time,
};

use super::{
    Announcement, DEFAULT_PORT, Device, DeviceChange, Keys, Member, Options, Output, PeerPath,
    Peers, TICK,
    message::{Direct, Message, Relayed},
};

pub(super) fn host(seed: u16) -> Announcement {
    let mut bytes = [7; Identity::LEN];
    bytes[..2].copy_from_slice(&seed.to_be_bytes());
    let keys = Keys::new(ClusterId([1; 16]), &Identity::from_bytes(&bytes));
    let mut host = keys.announcement(seed.into(), DEFAULT_PORT);
    host.local.push([192, 168, 1, seed.to_be_bytes()[1]].into());
    host
}

/// A host with a direct path to a public relay, through which it reaches all other hosts.
struct Rig {
    peers: Peers,
    device: Device,
    now: Time,
    relay: Announcement,
    dialled: Vec<SocketAddr>,
    sent: Vec<Message>,
    probed: Vec<SocketAddr>,
}

impl Rig {
    fn new(others: &[Announcement]) -> Self {
        Self::with(others, Options::default())
    }

    fn with(others: &[Announcement], options: Options) -> Self {
        let mut relay = host(1);
        relay.is_public = true;
        let (device, now) = (Device::default(), Time(0));
        let peers = Peers::new(host(0), device.clone(), options);
        let mut rig = Self {
            peers,
            device,
            now,
            relay: relay.clone(),
            dialled: Vec::new(),
            sent: Vec::new(),
            probed: Vec::new(),
        };
        rig.members(others);
        rig.receive(
            &relay,
            Message::Direct(Direct::Pong(Some(([198, 51, 100, 9], DEFAULT_PORT).into()))),
        );
        rig
    }

    fn members(&mut self, others: &[Announcement]) {
        let member = |host: &Announcement| {
            let mut announcement = host.clone();
            announcement
                .relays
                .extend(Some(self.relay.node()).filter(|relay| *relay != host.node()));
            (
                host.node(),
                Member { announcement: Arc::new(announcement), is_live: true, named: Vec::new() },
            )
        };
        self.peers
            .handle_members(self.now, others.iter().chain([&self.relay]).map(member).collect());
        self.apply_outputs();
    }

    /// Delivers a message, and sets the sender's endpoint as the kernel would.
    fn receive(&mut self, from: &Announcement, message: Message) {
        let at = from.observed.first().copied().unwrap_or((from.local[0], from.port).into());
        self.device.0.get_mut(&from.key()).unwrap().endpoint = Some(at);
        self.read(from, message);
    }

    /// Delivers a message without updating the sender's WireGuard endpoint, as if the message had been waiting in the
    /// socket's buffer.
    fn read(&mut self, from: &Announcement, message: Message) {
        self.peers.handle_message(self.now, from.addresses().link(), &message.encode());
        self.apply_outputs();
    }

    fn ticks(&mut self, count: u32) {
        for _ in 0..count {
            self.now += TICK;
            self.peers.handle_tick(self.now, self.device.clone());
            self.apply_outputs();
        }
    }

    /// Runs ticks until this host asks `other` to dial next, and returns that `Turn` message.
    fn until_turn(&mut self, other: &Announcement) -> Relayed {
        let turn = |message: Message| match message {
            Message::To(node, turn @ Relayed::Turn { .. }) if node == other.node() => Some(turn),
            _ => None,
        };
        self.sent.clear();
        let mut turns = (0..1_000).filter_map(|_| {
            self.ticks(1);
            self.sent.drain(..).find_map(turn)
        });
        turns.next().unwrap()
    }

    fn apply_outputs(&mut self) {
        while let Some(output) = self.peers.poll_output() {
            match output {
                Output::Change(change) => {
                    if let DeviceChange::Set(set) = &change {
                        self.dialled.extend(set.endpoint);
                    }
                    self.device.apply(&change);
                }
                Output::Send(_, bytes) => self.sent.extend(Message::decode(&bytes)),
                Output::Probe(at) => self.probed.push(at),
            }
        }
    }

    /// Whether traffic to `host` takes the direct path, meaning that its cluster address is an allowed IP of its own
    /// WireGuard peer rather than of a relay.
    fn is_direct(&self, host: &Announcement) -> bool {
        self.device.0[&host.key()].allowed.contains(&host.addresses().cluster())
    }

    fn paths(&self) -> BTreeMap<NodeId, PeerPath> {
        self.peers.paths().collect()
    }
}

#[test]
fn forged_relay_messages_cannot_end_a_working_direct_path() {
    let other = host(2);
    let mut rig = Rig::new(core::slice::from_ref(&other));
    assert!(!rig.is_direct(&other), "a new pair begins by the relay");
    let (relay, pong) = (rig.relay.clone(), Message::Direct(Direct::Pong(None)));
    rig.receive(&other, pong);
    let turn = Relayed::Turn { round: 0, is_last: true };
    for lie in [Relayed::Lost, Relayed::Agreed, turn].into_iter().cycle().take(9) {
        rig.receive(&relay, Message::From(other.node(), lie));
        rig.ticks(1);
        rig.receive(&other, pong);
        rig.ticks(9);
        assert!(rig.is_direct(&other) && rig.dialled.is_empty(), "{lie:?}");
    }
    rig.receive(&relay, Message::From(other.node(), Relayed::Lost));
    rig.ticks(4);
    assert!(!rig.is_direct(&other), "without a pong it is believed");
    assert!(rig.sent.contains(&Message::To(other.node(), Relayed::Agreed)));
}

#[test]
fn traffic_to_an_unresponsive_peer_moves_to_a_relay_only_after_that_peer_agrees() {
    let other = host(2);
    let mut rig = Rig::new(core::slice::from_ref(&other));
    rig.receive(&other, Message::Direct(Direct::Pong(None)));
    rig.device.0.get_mut(&other.key()).unwrap().sent += 100;
    rig.ticks(40);
    assert!(rig.is_direct(&other) && rig.paths()[&other.node()] == PeerPath::None);
    rig.receive(&rig.relay.clone(), Message::From(other.node(), Relayed::Agreed));
    assert!(!rig.is_direct(&other));
}

#[test]
fn a_lost_lan_path_is_dialled_without_backoff_during_a_short_outage() {
    let other = host(2);
    let (mut rig, at) = (Rig::new(&[]), SocketAddr::from((other.local[0], other.port)));
    // No host is public, so the hosts are not known to be behind NAT.
    rig.relay = other.clone();
    rig.peers = Peers::new(host(0), Device::default(), Options::default());
    rig.device = Device::default();
    rig.members(&[]);
    rig.receive(&other, Message::Direct(Direct::Pong(None)));
    rig.device.0.get_mut(&other.key()).unwrap().received += 100;
    rig.ticks(1);
    rig.device.0.get_mut(&other.key()).unwrap().sent += 100;
    let longest_pause = |rig: &mut Rig, ticks| {
        let dials: Vec<_> = (0..ticks)
            .map(|_| {
                rig.ticks(1);
                core::mem::take(&mut rig.dialled).contains(&at)
            })
            .collect();
        TICK * u32::try_from(dials.split(|it| *it).map(<[_]>::len).max().unwrap()).unwrap()
    };
    let pause = longest_pause(&mut rig, 160);
    assert!(pause <= Duration::from_secs(4), "{pause:?}");
    assert!(longest_pause(&mut rig, 160) >= Duration::from_secs(16));
}

#[test]
fn loopback_cloud_metadata_and_in_tunnel_addresses_are_never_dialled() {
    let mut other = host(2);
    other.is_public = true;
    let wrong = ["127.0.0.1", "169.254.169.254", "244.0.0.9", "::1"];
    other.local = wrong.map(|text| text.parse().unwrap()).into();
    other.observed = ["224.0.0.1:9", "203.0.113.5:0"].map(|text| text.parse().unwrap()).into();
    let mut rig = Rig::new(&[other]);
    rig.ticks(20);
    rig.dialled.dedup();
    assert_eq!(rig.dialled, [([203, 0, 113, 5], DEFAULT_PORT).into()]);
}

#[test]
fn large_cluster_opens_direct_paths_only_to_active_peers() {
    let behind_nat = |seed: u16| {
        let mut host = host(seed);
        host.observed.push(([203, 0, 113, seed.to_be_bytes()[1]], DEFAULT_PORT).into());
        host
    };
    let others: Vec<Announcement> = (2..40).map(behind_nat).collect();
    let mut rig = Rig::new(&others);
    let has_tried = |rig: &Rig| {
        let is_turn = |message: &Message| matches!(message, Message::To(_, Relayed::Turn { .. }));
        rig.sent.iter().any(is_turn)
    };
    rig.ticks(20);
    assert!(!has_tried(&rig) && rig.dialled.is_empty());
    let busy = &others[5];
    for packets in 1..=3 {
        rig.peers.handle_sent(rig.now, Some(&[(busy.addresses().cluster(), packets)].into()));
    }
    rig.ticks(10);
    assert!(has_tried(&rig));
    rig.receive(busy, Message::Direct(Direct::Pong(None)));
    rig.now += Duration::from_mins(10);
    rig.ticks(1);
    assert!(rig.is_direct(busy) && rig.sent.contains(&Message::Direct(Direct::Idle)));
    rig.receive(busy, Message::Direct(Direct::Closed));
    rig.ticks(1);
    assert!(!rig.is_direct(busy) && rig.device.0[&busy.key()].keepalive == 0);
}

/// Two hosts with the same addresses, the one with the lower ID first.
fn colliding_hosts() -> [Announcement; 2] {
    let mut seen = BTreeMap::new();
    let mut all = (2..u16::MAX).map(host).flat_map(|host| {
        (0..8).map(move |draw| {
            let mut host = host.clone();
            host.draw = draw;
            host
        })
    });
    let mut pair =
        all.find_map(|host| Some([seen.insert(host.addresses(), host.clone())?, host])).unwrap();
    pair.sort_by_key(Announcement::node);
    pair
}

#[test]
fn address_collision_makes_the_higher_node_id_choose_a_new_address() {
    let [low, high] = colliding_hosts();
    let member = |host: &Announcement| {
        let announcement = Arc::new(host.clone());
        [(host.node(), Member { announcement, is_live: true, named: Vec::new() })].into()
    };
    for (own, other, yields) in [(&low, &high, false), (&high, &low, true)] {
        let mut peers = Peers::new(own.clone(), Device::default(), Options::default());
        peers.handle_members(Time(0), member(other));
        assert_eq!(peers.own().addresses() != own.addresses(), yields);
    }
    let mut rig = Rig::new(core::slice::from_ref(&high));
    rig.members(&[low.clone(), high.clone()]);
    assert!(rig.paths().contains_key(&high.node()) && !rig.paths().contains_key(&low.node()));
    let mut moved = high.clone();
    assert!(moved.redraw(|_| true));
    rig.members(&[low.clone(), moved]);
    assert!(rig.paths().contains_key(&high.node()) && rig.paths().contains_key(&low.node()));
}

#[test]
fn removing_a_member_deletes_its_wireguard_peer_and_its_route_through_the_relay() {
    let other = host(2);
    let mut rig = Rig::new(core::slice::from_ref(&other));
    rig.members(&[]);
    let relay = rig.relay.addresses();
    let left: Vec<_> = rig.device.0.values().map(|peer| peer.allowed.clone()).collect();
    assert_eq!(left, [[relay.cluster(), relay.link()].into()]);
}

/// A host behind its own router. `dials_first` is whether it dials before the local host in the first round.
fn behind_router(dials_first: bool) -> Announcement {
    let own = host(0).node();
    let mut other =
        (2..u16::MAX).map(host).find(|other| (other.node() < own) == dials_first).unwrap();
    other.observed.push(([203, 0, 113, 7], DEFAULT_PORT).into());
    other
}

/// Returns the announcement without its external endpoints, as it is before any public host has reported them.
fn unobserved(mut host: Announcement) -> Announcement {
    host.observed.clear();
    host
}

#[test]
fn hole_punching_dials_the_peers_router_before_asking_the_peer_to_dial() {
    // The peer announces its router's address either while its LAN address is being dialled, or afterwards.
    for ticks in [1, 10] {
        let other = behind_router(false);
        let mut rig = Rig::new(&[unobserved(other.clone())]);
        rig.ticks(ticks);
        assert_eq!(rig.dialled.len(), 1);
        assert!(!rig.sent.iter().any(|sent| matches!(sent, Message::To(_, Relayed::Turn { .. }))));
        rig.members(core::slice::from_ref(&other));
        rig.until_turn(&other);
        assert!(rig.dialled.contains(&other.observed[0]), "{:?}", rig.dialled);
    }
}

#[test]
fn hole_punching_restarts_if_the_peer_announces_its_public_address_mid_attempt() {
    let other = behind_router(true);
    let mut rig = Rig::new(&[unobserved(other.clone())]);
    rig.until_turn(&other);
    let turn = Relayed::Turn { round: 0, is_last: true };
    rig.receive(&rig.relay.clone(), Message::From(other.node(), turn));
    rig.ticks(1);
    rig.members(core::slice::from_ref(&other));
    let began = rig.now;
    assert_eq!(rig.until_turn(&other), Relayed::Turn { round: 0, is_last: false });
    assert!(rig.now.since(began) < Duration::from_secs(3));
}

#[test]
fn hole_punching_backs_off_after_four_failed_attempts_with_alternating_initiators() {
    let other = behind_router(false);
    let mut rig = Rig::new(core::slice::from_ref(&other));
    let times = [(); 5].map(|()| {
        rig.until_turn(&other);
        rig.now
    });
    let pauses: Vec<u64> = times.windows(2).map(|two| two[1].since(two[0]).as_secs()).collect();
    assert!(pauses[..3].iter().all(|backoff| (100..106).contains(backoff)), "{pauses:?}");
    assert!(pauses[3] >= 200, "{pauses:?}");
}

#[test]
fn direct_path_check_does_not_time_out_while_the_local_process_is_stalled() {
    let other = behind_router(true);
    let mut rig = Rig::new(core::slice::from_ref(&other));
    rig.until_turn(&other);
    rig.receive(&other, Message::Direct(Direct::Ping(None)));
    rig.now += Duration::from_secs(3);
    rig.ticks(1);
    rig.receive(&other, Message::Direct(Direct::Pong(None)));
    assert_eq!(rig.paths()[&other.node()], PeerPath::Direct(Some(other.observed[0])));
}

/// The kernel counts no traffic for a WireGuard peer without an endpoint, so the timeout for unanswered traffic can't
/// detect that this path is lost.
#[test]
fn pong_read_after_the_wireguard_session_ended_does_not_keep_the_direct_path_in_use() {
    let mut other = host(2);
    other.is_public = true;
    let mut rig = Rig::new(core::slice::from_ref(&other));
    rig.ticks(1);
    rig.receive(&other, Message::Direct(Direct::Ping(None)));
    rig.ticks(4);
    assert_eq!(rig.device.0[&other.key()].endpoint, None);
    rig.read(&other, Message::Direct(Direct::Ping(None)));
    rig.read(&other, Message::Direct(Direct::Pong(None)));
    rig.dialled.clear();
    rig.ticks(1);
    assert_eq!(rig.paths()[&other.node()], PeerPath::None);
    assert!(rig.sent.contains(&Message::To(other.node(), Relayed::Lost)));
    assert_eq!(rig.dialled, [(other.local[0], other.port).into()]);
}

#[test]
fn peer_starts_hole_punching_if_its_nat_router_rejects_a_probe_with_port_unreachable() {
    let other = behind_router(false);
    let mut rig = Rig::new(core::slice::from_ref(&other));
    rig.ticks(1);
    assert_eq!(rig.probed, other.observed);
    rig.peers.handle_refused(other.observed[0]);
    assert_eq!(rig.until_turn(&other), Relayed::Turn { round: 0, is_last: false });
    assert_eq!(rig.dialled, []);
    let turn = Relayed::Turn { round: 0, is_last: true };
    rig.receive(&rig.relay.clone(), Message::From(other.node(), turn));
    rig.ticks(1);
    assert_eq!((&rig.dialled, rig.probed.len()), (&other.observed, 1));
}

#[test]
fn configured_handshake_timeout_delays_the_next_dial() {
    let mut other = host(2);
    other.local.push([192, 168, 2, 2].into());
    let options = Options { handshake_timeout: TICK * 4, ..Options::default() };
    other.is_public = true;
    let mut rig = Rig::with(&[other], options);
    rig.ticks(4);
    assert_eq!(rig.dialled.len(), 1);
    rig.ticks(1);
    assert_eq!(rig.dialled.len(), 2);
}

#[test]
fn direct_path_moves_to_a_peers_private_address_only_if_that_address_answers_a_ping() {
    let [private, public]: [SocketAddr; 2] =
        [[10, 9, 0, 2], [203, 0, 113, 2]].map(|at| (at, DEFAULT_PORT).into());
    let mut other = host(2);
    (other.is_public, other.local) = (true, [private.ip(), public.ip()].into());
    let options = Options { further: [[10, 9, 0, 1].into()].into(), ..Options::default() };
    let mut rig = Rig::with(core::slice::from_ref(&other), options);
    rig.ticks(1);
    assert_eq!(rig.dialled, [private]);
    rig.device.0.get_mut(&other.key()).unwrap().endpoint = Some(public);
    rig.read(&other, Message::Direct(Direct::Pong(None)));
    rig.dialled.clear();
    rig.ticks(5);
    assert_eq!(rig.dialled, [private, public, private]);
    rig.read(&other, Message::Direct(Direct::Pong(None)));
    rig.ticks(100);
    assert_eq!(
        (rig.paths()[&other.node()], rig.dialled.len()),
        (PeerPath::Direct(Some(private)), 3)
    );
}

#[test]
fn host_behind_the_same_router_as_its_relay_announces_the_relays_external_address() {
    let mut rig = Rig::new(&[]);
    rig.relay.observed.push(([203, 0, 113, 9], DEFAULT_PORT).into());
    rig.members(&[]);
    let hairpin = ([192, 168, 1, 254], DEFAULT_PORT).into();
    rig.receive(&rig.relay.clone(), Message::Direct(Direct::Pong(Some(hairpin))));
    rig.ticks(2);
    assert_eq!(rig.peers.own().observed, rig.relay.observed);
    assert!(rig.peers.needs_spare_port());
    assert_eq!(rig.dialled.first(), Some(&(rig.relay.local[0], DEFAULT_PORT).into()));
}

#[test]
fn wireguard_mtu_is_not_limited_by_public_relays_once_none_is_left_in_the_cluster() {
    let mut rig = Rig::new(&[]);
    rig.relay.mtu = 1300;
    rig.members(&[]);
    assert_eq!(rig.peers.mtu_of_relays(), Some(1300));
    rig.relay.is_public = false;
    rig.members(&[]);
    assert_eq!(rig.peers.mtu_of_relays(), Some(super::MAX_MTU));
}

#[test]
fn restarted_host_spreads_traffic_over_several_relays_if_a_peer_announces_that_it_does() {
    let mut other = host(2);
    assert!(!Rig::new(core::slice::from_ref(&other)).peers.own().spreads);
    other.spreads = true;
    assert!(Rig::new(&[other]).peers.own().spreads);
}
