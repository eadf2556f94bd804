//! Peer tables that exchange datagrams in memory.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::peer::MAX_QUEUED_PACKETS;

const COOKIE_LEN: usize = 64;
const RESPONSE_LEN: usize = 92;

#[derive(Default)]
struct Sent(Vec<(Vec<u8>, Path)>);

impl Transmit for Sent {
    fn default_source(&self, _: SocketAddr) -> Option<IpAddr> {
        None
    }

    fn transmit(&mut self, datagram: &[u8], path: Path) {
        self.0.push((datagram.to_vec(), path));
    }
}

struct Host {
    number: u8,
    peers: Peers,
    sent: Sent,
    delivered: Vec<Vec<u8>>,
}

fn endpoint(number: u8) -> SocketAddr {
    ([192, 0, 2, number], 7941).into()
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(244, 0, 0, number)
}

fn packet(from: u8, to: u8, content: u8) -> Vec<u8> {
    vec![0x45, 0, 0, 21, 0, 0, 0, 0, 64, 99, 0, 0, 244, 0, 0, from, 244, 0, 0, to, content]
}

impl Host {
    fn new(number: u8) -> Self {
        Self {
            number,
            peers: Peers::new([number; 32]),
            sent: Sent::default(),
            delivered: Vec::new(),
        }
    }

    fn set(&mut self, other: u8, endpoint: Option<SocketAddr>, keepalive: u16) {
        let (key, allowed) = (Peers::new([other; 32]).public(), vec![address(other)]);
        let change = PeerChange { key, endpoint, keepalive, allowed, replaces_allowed: false };
        self.peers.set(&change, &mut self.sent);
    }

    fn send(&mut self, packet: &[u8]) {
        self.peers.send(packet.into(), &mut self.sent);
    }

    fn receive(&mut self, datagram: &[u8], remote: SocketAddr) {
        let received = (datagram, Path { remote, local: None });
        self.peers
            .receive(received, &mut self.sent, |packet, _| self.delivered.push(packet.to_vec()));
    }

    fn take_sent(&mut self) -> Vec<Vec<u8>> {
        self.sent.0.drain(..).map(|(datagram, _)| datagram).collect()
    }

    fn peer(&self) -> control::Peer {
        self.peers.states().remove(0)
    }

    fn restart(&mut self) {
        let state = self.peer();
        *self = Self::new(self.number);
        self.peers.restore(&state, &mut self.sent);
    }
}

/// Delivers datagrams until both hosts are silent. Datagrams that are sent at the same time cross each other.
fn exchange(a: &mut Host, b: &mut Host) {
    while !(a.sent.0.is_empty() && b.sent.0.is_empty()) {
        let (from_a, from_b) = (a.take_sent(), b.take_sent());
        for (to, from, datagrams) in [(&mut *b, 1, from_a), (&mut *a, 2, from_b)] {
            for datagram in datagrams {
                to.receive(&datagram, endpoint(from));
            }
        }
    }
}

/// The first host has started a handshake, which has not been delivered yet.
fn dialling() -> (Host, Host) {
    let (mut a, mut b) = (Host::new(1), Host::new(2));
    a.set(2, Some(endpoint(2)), 25);
    b.set(1, None, 0);
    (a, b)
}

fn connected() -> (Host, Host) {
    let (mut a, mut b) = dialling();
    exchange(&mut a, &mut b);
    (a, b)
}

fn assert_connected(a: &mut Host, b: &mut Host) {
    a.send(&packet(1, 2, 7));
    b.send(&packet(2, 1, 8));
    exchange(a, b);
    assert_eq!(
        (b.delivered.pop(), a.delivered.pop()),
        (Some(packet(1, 2, 7)), Some(packet(2, 1, 8)))
    );
}

#[test]
fn the_newest_packets_wait_for_an_endpoint_and_a_handshake() {
    let (mut a, mut b) = (Host::new(1), Host::new(2));
    a.set(2, None, 25);
    b.set(1, None, 0);
    let packets: Vec<_> = (0..=u8::MAX).map(|content| packet(1, 2, content)).collect();
    for packet in &packets {
        a.send(packet);
    }
    a.peers.tick(&mut a.sent);
    assert_eq!((a.sent.0.len(), a.peer().sent), (0, 0));
    a.set(2, Some(endpoint(2)), 25);
    exchange(&mut a, &mut b);
    assert_eq!(b.delivered, packets[packets.len() - MAX_QUEUED_PACKETS..]);
}

#[test]
fn enabling_the_keepalive_sends_32_bytes_once() {
    let (mut a, mut b) = connected();
    let before = a.peer().received;
    b.set(1, None, 25);
    b.set(1, None, 25);
    b.peers.tick(&mut b.sent);
    exchange(&mut a, &mut b);
    assert_eq!(a.peer().received, before + 32);
}

#[test]
fn a_responder_sends_nothing_before_the_session_is_confirmed() {
    let (mut a, mut b) = dialling();
    b.receive(&a.take_sent()[0], endpoint(1));
    b.send(&packet(2, 1, 7));
    assert_eq!((b.sent.0.len(), b.peer().handshake_s), (1, None));
    exchange(&mut a, &mut b);
    assert_eq!(a.delivered, [packet(2, 1, 7)]);
}

#[test]
fn only_an_authentic_new_datagram_moves_the_endpoint() {
    let (mut a, mut b) = connected();
    a.send(&packet(1, 2, 7));
    let datagram = a.take_sent().remove(0);
    let mut damaged = datagram.clone();
    damaged[20] ^= 1;
    for (datagram, from, expected) in [(&damaged, 7, 1), (&datagram, 8, 8), (&datagram, 9, 8)] {
        b.receive(datagram, endpoint(from));
        assert_eq!(b.peer().endpoint, Some(endpoint(expected)));
    }
    assert_eq!(b.delivered.len(), 1);
}

#[test]
fn an_endpoint_inside_the_tunnel_is_ignored() {
    let (mut a, _) = connected();
    a.set(2, Some((address(2), 7941).into()), 25);
    assert_eq!(a.peer().endpoint, Some(endpoint(2)));
}

#[test]
fn a_packet_from_the_address_of_another_peer_is_dropped() {
    let (mut a, mut b) = connected();
    b.set(3, None, 0);
    a.send(&packet(3, 2, 7));
    exchange(&mut a, &mut b);
    assert!(b.delivered.is_empty());
}

#[test]
fn a_removed_peer_loses_its_session_and_indices() {
    let (mut a, mut b) = connected();
    b.peers.remove(&a.peers.public());
    b.set(1, None, 0);
    a.send(&packet(1, 2, 7));
    exchange(&mut a, &mut b);
    b.peers.tick(&mut b.sent);
    assert!(b.delivered.is_empty() && b.peers.by_index.is_empty());
    assert_eq!((b.peer().received, b.peers.slots.len()), (0, 1));
}

#[test]
fn crossing_handshakes_after_two_restarts_give_a_working_session() {
    let (mut a, mut b) = connected();
    a.restart();
    b.restart();
    exchange(&mut a, &mut b);
    assert_connected(&mut a, &mut b);
}

#[test]
fn a_lost_handshake_after_a_restart_is_repeated_within_two_ticks() {
    let (mut a, mut b) = connected();
    b.restart();
    b.take_sent();
    b.peers.tick(&mut b.sent);
    b.peers.tick(&mut b.sent);
    exchange(&mut a, &mut b);
    assert_connected(&mut a, &mut b);
}

#[test]
fn handshakes_whose_responses_are_lost_leave_no_useless_session_in_use() {
    let (mut a, mut b) = connected();
    for _ in 0..10 {
        a.restart();
        b.receive(&a.take_sent()[0], endpoint(1));
        b.take_sent();
    }
    b.send(&packet(2, 1, 7));
    for _ in 0..4 {
        b.peers.tick(&mut b.sent);
    }
    exchange(&mut a, &mut b);
    assert_eq!(a.delivered, [packet(2, 1, 7)]);
}

#[test]
fn repeated_handshakes_keep_a_bounded_number_of_sessions() {
    let (mut a, mut b) = connected();
    for _ in 0..30 {
        a.restart();
        exchange(&mut a, &mut b);
    }
    b.peers.tick(&mut b.sent);
    assert!(b.peers.by_index.len() <= 8);
    assert_connected(&mut a, &mut b);
}

#[test]
fn after_too_many_failed_handshakes_a_peer_needs_a_cookie() {
    let (mut a, mut b) = dialling();
    let (initiation, mut stranger) = (a.take_sent().remove(0), Host::new(3));
    stranger.set(2, Some(endpoint(2)), 25);
    let unknown = stranger.take_sent().remove(0);
    for from in 0..=MAX_FAILED_HANDSHAKES {
        b.receive(&unknown, endpoint(from.try_into().unwrap()));
    }
    b.receive(&initiation, endpoint(1));
    let cookie = b.take_sent().remove(0);
    assert_eq!(cookie.len(), COOKIE_LEN);
    a.receive(&cookie, endpoint(2));
    let state = a.peer();
    a.peers.with_peer(0, &mut a.sent, |peer, context| {
        peer.restore(&state, context);
        peer.tick(context);
        peer.tick(context);
    });
    b.receive(&a.take_sent()[0], endpoint(1));
    assert_eq!(b.take_sent()[0].len(), RESPONSE_LEN);
}

#[test]
fn one_address_gets_cookies_above_its_limit() {
    let (mut a, mut b) = dialling();
    let initiation = a.take_sent().remove(0);
    for _ in 0..=MAX_HANDSHAKES_PER_ADDRESS {
        b.receive(&initiation, endpoint(1));
    }
    assert!(b.take_sent().iter().map(Vec::len).eq([RESPONSE_LEN, COOKIE_LEN]));
}

proptest! {
    #[test]
    fn garbage_changes_nothing(
        kind in 0..6_u8,
        length in prop::sample::select(vec![0, 3, 4, 31, 32, 64, 92, 148, 200]),
        noise in prop::collection::vec(any::<u8>(), 200),
    ) {
        let (mut a, mut b) = connected();
        let before = b.peer();
        let index = b.peers.by_index.keys().next().unwrap().to_le_bytes();
        b.receive(&[&[kind, 0, 0, 0], &index[..], &noise].concat()[..length], endpoint(9));
        b.send(&noise[..length]);
        prop_assert_eq!(b.peer(), before);
        assert_connected(&mut a, &mut b);
    }

    #[test]
    fn each_allowed_ip_belongs_to_the_peer_that_got_it_last(
        steps in prop::collection::vec((1..4_u8, 0..5_u8, prop::collection::vec(0..6_u8, 0..3)), 1..20),
    ) {
        let (mut host, mut model) = (Host::new(9), BTreeMap::new());
        for (peer, action, numbers) in steps {
            let (key, allowed): (_, Vec<_>) = ([peer; 32], numbers.into_iter().map(address).collect());
            model.retain(|_, owner| action > 1 || *owner != key);
            if action == 0 {
                host.peers.remove(&key);
            } else {
                model.extend(allowed.iter().map(|address| (*address, key)));
                let change = PeerChange { key, allowed, replaces_allowed: action == 1, ..PeerChange::default() };
                host.peers.set(&change, &mut host.sent);
            }
            let states = host.peers.states();
            let reported = states.iter().flat_map(|peer| peer.allowed.iter().map(|at| (*at, peer.key)));
            prop_assert_eq!(reported.collect::<BTreeSet<_>>(), model.clone().into_iter().collect());
            let routes = model.iter().map(|(address, key)| (*address, host.peers.by_key[key]));
            prop_assert_eq!(&host.peers.by_address, &routes.collect());
        }
    }
}
