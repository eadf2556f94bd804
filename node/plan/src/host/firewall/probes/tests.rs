//! Tests of trace interpretation and packet selection. `node/tests/dataplane/firewall_tests.rs` uses a real
//! kernel.

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use alloc::string::ToString;

use super::*;
use crate::{
    host::{
        checksum::checksum,
        firewall::{Bridge, Egress, HostFirewall, Opening, Rule, Scope},
    },
    records::{Family, LinkName},
};

/// Returns the outcome of a packet trace that is written as lines of `FAMILY TABLE CHAIN [TARGET]`, such as `ip filter
/// FORWARD ufw-user-forward`. The target `drop` means that the rule dropped the packet.
fn outcome(lines: &[&str], legacy: &LegacyTables) -> Outcome {
    let event = |line: &&str| {
        let words: Vec<&str> = line.split(' ').collect();
        let scope = if words[0] == "ip" { Scope::Ip } else { Scope::Inet };
        let (table, chain, target) = (words[1].into(), words[2].into(), words.get(3).copied());
        let drops = target == Some("drop");
        TraceEvent { scope, table, chain, handle: None, target: target.map(String::from), drops }
    };
    Outcome::of(&lines.iter().map(event).collect::<Vec<_>>(), Family::V4, legacy, &mut |_| {
        Vec::new()
    })
}

fn dropper(lines: &[&str]) -> Dropper {
    outcome(lines, &LegacyTables::default()).foreign_dropper().unwrap().clone()
}

fn link(name: &str) -> LinkName {
    LinkName::new(name).unwrap()
}

const INPUT: &str = "inet netnode-test input";
const FORWARD: &str = "inet netnode-test forward";

#[test]
fn suggested_command_matches_the_firewall_that_dropped_the_packet() {
    let command =
        |lines: &[&str]| dropper(lines).open_port(Opening::Udp(4789), false).unwrap().to_string();
    let policy = "ip filter INPUT drop";
    let ufw = [INPUT, "ip filter ufw-before-input ufw-user-input", policy];
    assert_eq!(command(&ufw), "ufw allow 4789/udp");
    let disabled_ufw = [INPUT, "ip filter INPUT ufw-before-input", policy];
    assert_eq!(command(&disabled_ufw), "iptables -A INPUT -p udp --dport 4789 -j ACCEPT");
    assert!(
        command(&["inet netnode-test start", "ip raw PREROUTING drop"])
            .starts_with("iptables -t raw -A PREROUTING")
    );
    assert!(command(&[INPUT, "ip filter input drop"]).starts_with("nft add rule ip filter input"));
    let unknown_zone = dropper(&[INPUT, "inet firewalld filter_INPUT drop"]);
    assert_eq!(unknown_zone.open_port(Opening::Esp, false), None);
    assert_eq!(dropper(&[INPUT, "inet filter $(id) drop"]).open_port(Opening::Esp, false), None);
}

#[test]
fn suggested_firewall_commands_for_traffic_inside_wireguard_open_only_that_interface() {
    for (drop, command) in [
        ("ip filter ufw-reject-input drop", "ufw allow in on nn-wg proto udp to any port 4789"),
        ("ip filter INPUT drop", "iptables -A INPUT -i nn-wg -p udp --dport 4789 -j ACCEPT"),
        (
            "inet filter input drop",
            "nft add rule inet filter input iifname nn-wg udp dport 4789 accept",
        ),
    ] {
        let fix = dropper(&[INPUT, drop]).open_port(Opening::Udp(4789), true);
        assert_eq!(fix.unwrap().to_string(), command);
    }
}

#[test]
fn no_command_overrides_a_rule_that_was_added_with_a_firewall_manager() {
    for [jump, drop] in [
        ["ip filter ufw-before-input ufw-user-input", "ip filter ufw-user-input drop"],
        [
            "inet firewalld filter_IN_home filter_IN_home_deny",
            "inet firewalld filter_IN_home_deny drop",
        ],
    ] {
        assert_eq!(dropper(&[INPUT, jump, drop]).open_port(Opening::Esp, false), None, "{drop}");
    }
}

#[test]
fn a_packet_that_vanishes_from_the_trace_is_blamed_on_iptables_legacy_if_that_is_in_use() {
    let mut legacy = LegacyTables::default();
    assert_eq!(outcome(&[FORWARD], &legacy), Outcome::Unknown);
    legacy.tables.insert((Family::V4, "filter".into()));
    let name =
        |legacy: &LegacyTables| outcome(&[FORWARD], legacy).foreign_dropper().unwrap().name();
    assert_eq!(name(&legacy), "iptables-legacy");
    assert_eq!(outcome(&["inet netnode-test routing"], &legacy), Outcome::Unrouted);
    legacy.has_ufw = true;
    assert_eq!(name(&legacy), "ufw");

    // If ufw's rules are in nftables, the legacy table belongs to another tool.
    let (table, chain) = (TEST_TABLE.into(), "forward".into());
    let mark =
        TraceEvent { scope: Scope::Inet, table, chain, handle: None, target: None, drops: false };
    let found = Outcome::of(&[mark], Family::V4, &legacy, &mut |_| [(1, Rule::default())].into());
    assert_eq!(found.foreign_dropper().unwrap().name(), "iptables-legacy");
}

#[test]
fn suggested_forwarding_rules_match_our_link_prefix_and_list_older_links_that_lack_it() {
    let links = BTreeSet::from(["br-0123456789ab", "nn-br0123456789", "nn-ingress"].map(link));
    let command =
        dropper(&[FORWARD, "ip filter ufw-reject-forward drop"]).open_forwarding(&links).unwrap();
    let rules = command.to_string().replace("ufw route allow ", "").replace(" comment netnode", "");
    let wanted = "in on nn-+ && out on nn-+ && in on br-0123456789ab && out on br-0123456789ab";
    assert_eq!(rules, wanted);
}

#[test]
fn traffic_is_reported_as_blocked_only_if_the_firewall_drops_all_of_its_test_packets() {
    let subnets = ["10.1.0.0/24", "fd00::/64"].map(|text| text.parse().unwrap()).into();
    let firewall = HostFirewall {
        bridges: [(link("nn-br1"), Bridge { subnets, egress: Egress::Masqueraded })].into(),
        attached: ["10.1.0.2", "fd00::2"].map(|text| text.parse().unwrap()).into(),
        ..HostFirewall::default()
    };
    let peer =
        Peer { address: [192, 0, 2, 9].into(), link: link("eth0"), own: [192, 0, 2, 1].into() };
    let tests = ForwardingTests::new(&firewall, &[peer]);
    let packets = tests.packets();
    assert!(packets.iter().all(|packet| packet.client.is_ipv4()), "the host has no IPv6 route");
    let blocked = |chain: &str, is_dropped: fn(&TestPacket) -> bool| {
        let dropped = Outcome::Dropped(dropper(&[FORWARD, chain]));
        let of = |packet| if is_dropped(packet) { dropped.clone() } else { Outcome::Forwarded };
        tests.blocked(&packets.iter().map(of).collect::<Vec<_>>()).len()
    };
    assert_eq!(blocked("inet fw f drop", |packet| packet.transport == Transport::Tcp), 0);
    assert_eq!(blocked("inet fw f drop", |packet| packet.kind == PacketKind::Reply), 1);
    assert_eq!(blocked("inet fw f drop", |_| true), 1);
    assert_eq!(blocked("inet netnode user drop", |_| true), 0);
}

#[test]
fn firewall_that_blocks_only_ipv6_is_reported_as_ipv6_only() {
    let subnets = ["10.1.0.0/24", "fd00::/64"].map(|text| text.parse().unwrap()).into();
    let firewall = HostFirewall {
        bridges: [(link("nn-br1"), Bridge { subnets, egress: Egress::Masqueraded })].into(),
        attached: ["10.1.0.2", "fd00::2"].map(|text| text.parse().unwrap()).into(),
        ..HostFirewall::default()
    };
    let peers = [["192.0.2.9", "192.0.2.1"], ["2001:db8::9", "2001:db8::1"]].map(|ends| {
        let [address, own] = ends.map(|text| text.parse().unwrap());
        Peer { address, link: link("eth0"), own }
    });
    let is_ipv6_only = |peers: &[Peer], blocks_v4: bool| {
        let tests = ForwardingTests::new(&firewall, peers);
        let dropped = Outcome::Dropped(dropper(&[FORWARD, "inet fw f drop"]));
        let of = |it: &TestPacket| {
            if blocks_v4 || it.client.is_ipv6() { dropped.clone() } else { Outcome::Forwarded }
        };
        let blocked = tests.blocked(&tests.packets().iter().map(of).collect::<Vec<_>>());
        blocked.iter().map(|it| it.is_ipv6_only).collect::<Vec<_>>()
    };
    assert_eq!(is_ipv6_only(&peers, false), [true]);
    assert_eq!(is_ipv6_only(&peers, true), [false]);
    assert_eq!(is_ipv6_only(&peers[1..], false), [false], "the host has no IPv4 route");
}

#[test]
fn test_packet_encodes_its_number_and_a_valid_checksum() {
    for (client, server) in [("10.1.0.2", "192.0.2.9:53"), ("fd00::2", "[2001:db8::9]:53")] {
        let (client, server) = (client.parse().unwrap(), server.parse().unwrap());
        let (transport, kind) = (Transport::Tcp, PacketKind::First);
        let bytes =
            TestPacket { link: link("eth0"), client, server, transport, kind }.encode(300, [7; 8]);
        assert_eq!(TestPacket::number_in(&bytes), Some(300));
        assert!(bytes.ends_with(&[7; 8]));
        assert!(client.is_ipv6() || checksum(&bytes[..20]) == [0; 2]);
    }
}
