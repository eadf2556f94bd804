//! Tests of path fault detection, with simulated hosts on an underlay that drops or corrupts packets.

use alloc::{
    string::{String, ToString},
    vec,
};

use super::*;
use crate::host::firewall::Opening;

const NETWORK: NetworkId = NetworkId([1; 16]);
const OVERHEAD: u16 = 50;
const MTU: u16 = 1450;

/// Decides what the simulated underlay does with a packet, given its sender, receiver and size.
type Underlay = fn(usize, usize, u16) -> Fate;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Arrives,
    Lost,
    Damaged,
}

/// Simulated hosts on one network, with latency for packets and requests.
struct Net {
    hosts: Vec<Paths>,
    now: Time,
    underlay: Underlay,
    /// Hosts whose release doesn't support path tests.
    old: BTreeSet<usize>,
    /// The number of packets and requests that each host sent.
    sent: Vec<(usize, usize)>,
}

fn id(host: usize) -> NodeId {
    let mut id = [3; 16];
    id[..8].copy_from_slice(&host.to_be_bytes());
    NodeId(id)
}

fn place(of: NodeId) -> usize {
    usize::from_be_bytes(*of.0.first_chunk().unwrap())
}

fn path(host: usize) -> Path {
    Path { node: id(host), encrypted: false }
}

impl Net {
    fn new(count: usize, underlay: Underlay) -> Self {
        let tunnel = IpAddr::from([192, 0, 2, 1]);
        let params = PathParams { network: NETWORK, tunnel, mtu: MTU, overhead: OVERHEAD };
        let mut net = Self {
            hosts: (0..count).map(|host| Paths::new(id(host))).collect(),
            now: Time::default(),
            underlay,
            old: BTreeSet::new(),
            sent: vec![(0, 0); count],
        };
        for (own, host) in net.hosts.iter_mut().enumerate() {
            let others = (0..count).filter(|other| *other != own);
            let paths = others.map(|other| (path(other), params)).collect();
            host.handle_paths(Time::default(), &paths);
        }
        net
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let next = self.hosts.iter().filter_map(Paths::poll_timeout).min().unwrap_or(end);
            if next > end {
                self.now = end;
                return;
            }
            self.now = next.max(self.now);
            for host in 0..self.hosts.len() {
                self.hosts[host].handle_timeout(self.now, 0x1234 + self.now.0);
                self.drain(host);
            }
        }
    }

    fn drain(&mut self, host: usize) {
        while let Some(output) = self.hosts[host].poll_output() {
            match output {
                Output::Send(network, frame) => {
                    self.sent[host].0 += 1;
                    let frame = frame.bytes;
                    let (packet, _) = Packet::decode(&frame).unwrap();
                    let to = (0..self.hosts.len()).find(|to| frame.starts_with(&mac_of(id(*to)).0));
                    let to = to.unwrap();
                    let fate = (self.underlay)(host, to, packet.size + OVERHEAD);
                    if fate != Fate::Lost && !self.old.contains(&to) {
                        let is_intact = fate == Fate::Arrives;
                        self.hosts[to].handle_packet(self.now, network, packet, is_intact);
                        self.drain(to);
                    }
                }
                Output::Ask(path, question) => {
                    self.sent[host].1 += 1;
                    let to = place(path.node);
                    if self.old.contains(&to) {
                        self.hosts[host].handle_answer(self.now, path, None);
                        continue;
                    }
                    let other = &mut self.hosts[to];
                    let asked = other.handle_question(self.now, id(host), &question);
                    let (_, is_missing) = asked.unwrap();
                    let end = behind(is_missing.then_some(Barrier::Ufw).as_slice());
                    let answer = other.answer(id(host), &question, &end);
                    self.drain(to);
                    self.hosts[host].handle_answer(self.now, path, Some(&answer));
                }
            }
        }
    }

    fn found(&self, host: usize) -> Vec<(usize, Troubles)> {
        self.hosts[host].faults().map(|(path, fault)| (place(path.node), fault.troubles)).collect()
    }
}

#[test]
fn tunnel_that_fails_in_one_direction_is_reported_on_both_hosts() {
    let cases: [(Underlay, Trouble); 4] = [
        (
            |from, to, _| if (from, to) == (0, 1) { Fate::Lost } else { Fate::Arrives },
            Trouble::Silent,
        ),
        (
            |from, to, size| {
                if (from, to) == (0, 1) && size > 1400 { Fate::Lost } else { Fate::Arrives }
            },
            Trouble::Narrow(1400),
        ),
        (
            |from, to, _| if (from, to) == (0, 1) { Fate::Damaged } else { Fate::Arrives },
            Trouble::Damaged,
        ),
        // The receiver's kernel drops packets with bad checksums.
        (
            |from, to, size| {
                let is_offloaded = size > packet::MIN_SIZE + OVERHEAD;
                if (from, to) == (0, 1) && is_offloaded { Fate::Lost } else { Fate::Arrives }
            },
            Trouble::Damaged,
        ),
    ];
    for (underlay, trouble) in cases {
        let mut net = Net::new(3, underlay);
        net.run(Duration::from_secs(30));
        assert_eq!(net.found(0), [(1, Troubles { from: None, to: Some(trouble) })]);
        assert_eq!(net.found(1), [(0, Troubles { from: Some(trouble), to: None })]);
        assert_eq!(net.found(2), []);
        let (_, fault) = net.hosts[0].faults().next().unwrap();
        assert_eq!(fault.there.barriers, [Barrier::Ufw]);
        net.underlay = |_, _, _| Fate::Arrives;
        net.run(Duration::from_secs(30));
        assert!(net.found(0).is_empty() && net.found(1).is_empty());
    }
}

#[test]
fn broken_path_is_detected_within_one_test_period() {
    let mut net = Net::new(2, |_, _, _| Fate::Arrives);
    net.run(Duration::from_mins(1));
    assert_eq!(net.found(1), []);
    net.underlay = |_, to, _| if to == 1 { Fate::Lost } else { Fate::Arrives };
    net.run(PERIOD + Duration::from_secs(3));
    assert_eq!(net.found(1), [(0, Troubles { from: Some(Trouble::Silent), to: None })]);
    assert_eq!(net.found(0), [(1, Troubles { from: None, to: Some(Trouble::Silent) })]);
}

const NARROW: Underlay = |_, _, size| if size > 1400 { Fate::Lost } else { Fate::Arrives };

#[test]
fn routine_tests_send_one_small_packet_but_eventually_find_a_small_mtu() {
    let mut net = Net::new(2, |_, _, _| Fate::Arrives);
    net.run(PERIOD / 2);
    net.sent.fill((0, 0));
    net.underlay = NARROW;
    net.run(PERIOD * BRIEF_TESTS);
    let packets_and_echoes = 2 * usize::try_from(BRIEF_TESTS).unwrap();
    assert_eq!(net.sent, [(packets_and_echoes, 0); 2]);
    net.run(PERIOD);
    assert!(net.found(0)[0].1.has_mtu_fault());
}

#[test]
fn all_sizes_are_tested_after_a_loss_a_change_or_a_request() {
    let triggers: [fn(&mut Paths, Time, Packet); 3] = [
        |_, _, _lost| {},
        |host, now, echo| {
            host.test_all(now);
            host.handle_packet(now, NETWORK, echo, true);
        },
        |host, now, echo| {
            host.handle_packet(now, NETWORK, echo, true);
            let params = PathParams { mtu: MTU - 1, ..host.tested[&path(1)].params };
            host.handle_paths(now, &[(path(1), params)].into());
        },
    ];
    for trigger in triggers {
        let mut net = Net::new(2, |_, _, _| Fate::Arrives);
        net.run(PERIOD / 2);
        net.underlay = NARROW;
        let host = &mut net.hosts[0];
        net.now = host.poll_timeout().unwrap();
        host.handle_timeout(net.now, 7);
        assert_eq!(core::iter::from_fn(|| host.poll_output()).count(), 1);
        let echo = Packet { is_back: true, from: id(1), nonce: 7, size: packet::MIN_SIZE + 1 };
        trigger(host, net.now, echo);
        net.run(PERIOD / 2);
        assert!(net.found(0)[0].1.has_mtu_fault());
    }
}

#[test]
fn peer_that_does_not_support_path_tests_is_not_reported() {
    let mut net = Net::new(2, |_, _, _| Fate::Arrives);
    net.old.insert(1);
    net.run(Duration::from_mins(5));
    assert_eq!(net.found(0), []);
}

/// Checks the documented guarantee that the cost per host is independent of the cluster size.
#[test]
fn path_test_traffic_per_host_is_independent_of_cluster_size() {
    let cost = |count: usize| {
        let mut net = Net::new(count, |_, _, _| Fate::Arrives);
        // Let the initial tests of all paths finish.
        net.run(Duration::from_secs(5) + TEST_SPACING * u32::try_from(count).unwrap());
        net.sent.fill((0, 0));
        net.run(Duration::from_mins(10));
        assert!(net.sent.iter().all(|(_, questions)| *questions == 0));
        let packets: usize = net.sent.iter().map(|(packets, _)| packets).sum();
        packets / count
    };
    let [few, many] = [cost(10), cost(100)];
    assert!(many <= few + few / 4, "{few} packets of each of 10 hosts, {many} of each of 100");
}

#[test]
fn host_with_all_inbound_traffic_blocked_reports_every_path() {
    let mut net = Net::new(20, |_, _, _| Fate::Arrives);
    net.run(Duration::from_mins(1));
    net.underlay = |_, to, _| if to == 0 { Fate::Lost } else { Fate::Arrives };
    net.run(PERIOD * 3);
    assert_eq!(net.found(0).len(), 19);
    assert!((1..20).all(|host| net.found(host).len() == 1));
}

#[test]
fn incoming_test_packets_cause_only_bounded_memory_use_and_replies() {
    let mut paths = Paths::new(id(0));
    let tunnel = IpAddr::from([192, 0, 2, 1]);
    let params = PathParams { network: NETWORK, tunnel, mtu: MTU, overhead: OVERHEAD };
    paths.handle_paths(Time::default(), &[(path(1), params)].into());
    let stranger = Packet { is_back: false, from: id(2), nonce: 1, size: 1400 };
    paths.handle_packet(Time::default(), NETWORK, stranger, true);
    assert!(paths.peer_tests.is_empty() && paths.poll_output().is_none());
    for nonce in 0..5000 {
        let packet = Packet { is_back: false, from: id(1), nonce, size: 1400 };
        paths.handle_packet(Time::default(), NETWORK, packet, true);
    }
    assert_eq!(paths.peer_tests.len(), MAX_PEER_TESTS);
    assert_eq!(paths.peer_test_order.len(), MAX_PEER_TESTS);
    let returned = core::iter::from_fn(|| paths.poll_output()).count();
    assert_eq!(returned, usize::try_from(MAX_ECHOES_PER_SECOND).unwrap());
    let question =
        ReportRequest { network: NETWORK, nonce: 1, encrypted: false, sizes: vec![1; 100] };
    let question = records::encode(&question);
    assert_eq!(paths.handle_question(Time::default(), id(1), &question), None);
    assert_eq!(paths.handle_question(Time::default(), id(1), b"?"), None);
    assert!(paths.poll_output().is_none());
}

fn behind(barriers: &[Barrier]) -> End {
    End { barriers: barriers.to_vec(), ..End::default() }
}

fn describe(troubles: [Option<Trouble>; 2], by: &[Opening], here: &End, there: &End) -> String {
    let [from, to] = troubles;
    let advice = Troubles { from, to }.advice("host b", by, here, there);
    advice.iter().map(Advice::to_string).collect::<Vec<_>>().join(" | ")
}

#[test]
fn path_fault_message_gives_the_cause_and_the_fix() {
    let (plain, sealed) = ([Opening::Udp(4789)], [Opening::Esp, Opening::Udp(4790)]);
    let (silent, open) = (Some(Trouble::Silent), End::default());
    let nft = Barrier::Nft { table: "inet fw".into(), chain: "input".into() };
    assert_eq!(
        describe([silent, None], &plain, &behind(&[nft, Barrier::Ufw]), &open),
        "traffic from host b over UDP port 4789 is blocked by inet fw/input and ufw on this host; run \
         `netdbctl doctor`"
    );
    assert_eq!(
        describe([None, silent], &sealed, &open, &behind(&[Barrier::Ufw])),
        "traffic to host b over IPsec (IP protocol 50) is blocked by ufw on host b; on that host, run \
         `netdbctl doctor`"
    );
    assert!(describe([silent, None], &plain, &open, &open).contains("between the hosts"));
    assert_eq!(describe([None, None], &plain, &open, &open), "");
    let [here, there] = [4789, 4799].map(|port| End { port: Some(port), ..End::default() });
    assert!(
        describe([silent, silent], &plain, &here, &there)
            .starts_with("vxlan_port is 4799 on host b but 4789 on this host")
    );
}

#[test]
fn suggested_fix_commands_use_each_hosts_own_interface_name() {
    let on = |link: &str| End { link: link.parse().ok(), ..End::default() };
    let narrow =
        |here, there| describe([Some(Trouble::Narrow(1400)), None], &[], &on(here), &on(there));
    assert_eq!(
        narrow("eth0", "eth0"),
        "packets from host b are dropped if they are larger than 1400 bytes; on both hosts, run `ip link set dev eth0 mtu \
         1400`"
    );
    let both = narrow("eth0", "ens3");
    assert!(
        both.contains("; run `ip link set dev eth0 ")
            && both.contains("on that host, run `ip link set dev ens3 ")
    );
    assert!(narrow("eth0", "$(reboot)").contains("on that host, run `ip link set dev LINK "));
    let damaged = describe([Some(Trouble::Damaged), None], &[], &on("eth0"), &on("ens3"));
    assert!(damaged.ends_with("on that host, run `ethtool --offload ens3 tx off`"), "{damaged}");
}
