//! Tests of the probes and of the continuous ping: they must notice every packet that gets through, and every loss.

use std::{net::IpAddr, path::Path};

use netdb_tests::{ping::lost_during_paced, progress::Progress};
use socket2::Protocol;

use super::{Fate, Observer, PAYLOAD, Probe, SYN, is_blocked, is_refused, is_silent};
use crate::{
    access_commands::attach,
    daemon::{addresses, until},
    lab::{Lab, by_hand},
    outbound::Site,
    ping::answers,
    talk::{Flow, serve},
};

/// The addresses of the second host, and its TCP port 80.
const TARGETS: [(&str, &str); 2] =
    [("192.0.2.2", "192.0.2.2:80"), ("2001:db8::2", "[2001:db8::2]:80")];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Adds a table `test` with one rule.
fn filter(namespace: &Path, family: &str, hook: &str, rule: &str) {
    let chain = format!("chain test {{ type filter hook {hook} priority 0; {rule}; }}");
    by_hand(namespace, &format!("nft table {family} test {{ {chain}; }}"));
}

/// The fates of a ping, a connection and a datagram.
fn fates(from: &Path, (address, port): (&str, &str)) -> [Fate; 3] {
    [
        Probe::ping(from, ip(address), PAYLOAD).fate(),
        Probe::connect(from, port).fate(),
        Probe::datagram(from, &Flow::to(from, port.parse().unwrap())).fate(),
    ]
}

#[test]
fn a_packet_probe_distinguishes_a_blocked_request_a_lost_reply_and_an_answered_request() {
    let Some(lab) = Lab::new(
        "a_packet_probe_distinguishes_a_blocked_request_a_lost_reply_and_an_answered_request",
        2,
    ) else {
        return;
    };
    let [from, to] = [0, 1].map(|host| lab.hosts[host].namespace.as_path());
    let delivered = || Fate::Delivered(vec![to.to_owned()]);
    for (_, port) in TARGETS {
        assert!(is_refused(from, port), "nothing listens at {port}");
    }
    serve(to, "[::]:80");
    for target in TARGETS {
        assert_eq!(fates(from, target), [Fate::Answered, Fate::Answered, delivered()]);
    }
    // These rules match conntrack states, so they don't block IPv6 neighbour discovery, which is untracked.
    for (at, hook, rule, expected) in [
        (from, "input", "ct direction reply drop", delivered()),
        (to, "input", "ct state new drop", Fate::Blocked),
        (to, "input", "ct state new reject", Fate::Blocked),
        (from, "output", "ct state new drop", Fate::Blocked),
    ] {
        filter(at, "inet", hook, rule);
        for target in TARGETS {
            assert_eq!(
                fates(from, target),
                [(); 3].map(|()| expected.clone()),
                "{rule} {target:?}"
            );
        }
        by_hand(at, "nft delete table inet test");
    }
    assert!(is_silent(from, ip("192.0.2.77")), "no host has the address");
    assert!(is_blocked(from, "198.51.100.1:80"), "there is no route");
    assert!(is_silent(from, ip("198.51.100.1")), "there is no route");
}

#[test]
fn probe_forwarded_to_a_closed_remote_port_counts_as_delivered() {
    let test = "probe_forwarded_to_a_closed_remote_port_counts_as_delivered";
    let Some(lab) = Lab::new(test, 2) else { return };
    let [from, to] = [0, 1].map(|host| lab.hosts[host].namespace.as_path());
    let chain = "chain out { type nat hook output priority 0; tcp dport 80 dnat to 192.0.2.2:81; }";
    by_hand(from, &format!("nft table ip test {{ {chain}; }}"));
    assert_eq!(Probe::connect(from, "192.0.2.1:80").fate(), Fate::Delivered(vec![to.to_owned()]));
}

#[test]
fn a_probe_ignores_the_syns_with_which_a_daemon_checks_the_containers_of_an_absent_host() {
    let test =
        "a_probe_ignores_the_syns_with_which_a_daemon_checks_the_containers_of_an_absent_host";
    let Some(mut site) = Site::new(test, 2) else { return };
    let client = attach(&site, 1, "client", "-n web");
    let open = attach(&site, 0, "open", "-n web");
    attach(&site, 0, "closed", "-n web --allow none");
    let [allowed, denied] = ["open", "closed"].map(|name| {
        let daemon = &site.daemons[0];
        addresses(&daemon.ask(daemon.client.endpoint(name)).unwrap())[0]
    });
    until("the client reaches the first host", || answers(&client, allowed, PAYLOAD));
    site.daemons[0].stop();
    let probe = Probe::connect(&client, &format!("{denied}:80"));
    let observer = Observer::open(open, allowed, Protocol::TCP).unwrap();
    until("the second host checks a container", || {
        observer.received(allowed).iter().any(|packet| packet[13] == SYN)
    });
    assert_eq!(probe.fate(), Fate::Blocked);
}

#[test]
fn probe_delayed_by_neighbour_resolution_counts_as_answered() {
    let Some(lab) = Lab::new("probe_delayed_by_neighbour_resolution_counts_as_answered", 2) else {
        return;
    };
    let [from, to] = [0, 1].map(|host| lab.hosts[host].namespace.as_path());
    // The first two solicitations are dropped, so the probe arrives two retransmission intervals late.
    filter(to, "arp", "input", "arp operation request numgen inc mod 1000 < 2 drop");
    let solicitation = "ip6 saddr 2001:db8::1 icmpv6 type nd-neighbor-solicit";
    filter(to, "ip6", "input", &format!("{solicitation} numgen inc mod 1000 < 2 drop"));
    for (address, _) in TARGETS {
        assert_eq!(Probe::ping(from, ip(address), PAYLOAD).fate(), Fate::Answered, "{address}");
    }
}

#[test]
fn a_continuous_ping_counts_lost_replies_but_not_late_ones() {
    let test = "a_continuous_ping_counts_lost_replies_but_not_late_ones";
    let Some(lab) = Lab::new(test, 2) else { return };
    let [from, to] = [0, 1].map(|host| lab.hosts[host].namespace.as_path());
    // Drop the first ARP request. The pings then wait a second for the next one, so their replies arrive after the
    // (empty) work has ended.
    filter(to, "arp", "input", "arp operation request numgen inc mod 1000 < 1 drop");
    let (loss, ()) = lost_during_paced(from, ip("192.0.2.2"), |_| ()).unwrap();
    assert_eq!(loss.lost, 0, "{loss:?}");
    // A concurrent ping to an unused address must not count the continuous ping's replies, and must still time out.
    let other = |_: &Progress| answers(from, ip("192.0.2.77"), PAYLOAD);
    assert!(!lost_during_paced(from, ip("192.0.2.2"), other).unwrap().1);
    filter(to, "ip", "input", "icmp sequence { 2, 5 } drop");
    let ten_pings = |pings: &Progress| pings.wait_for(10).unwrap();
    let (loss, ()) = lost_during_paced(from, ip("192.0.2.2"), ten_pings).unwrap();
    assert_eq!(loss.lost, 2, "{loss:?}");
}
