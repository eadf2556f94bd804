//! Tests that the subnets and interfaces in rules are found, however the real tools encode them.

use std::process::Command;

use netdb_tests::namespaces::inside;
use netnode_kernel::host_rules;

use crate::lab::Lab;

const RULES: &str = "set -e
    iptables-nft -A INPUT -s 172.30.1.0/24 -j DROP
    iptables-nft -A OUTPUT ! -d 172.30.2.128/25 -o br-mail -j DROP
    ip6tables-nft -A INPUT -s fd00:30:3::/64 -j DROP
    iptables-nft -A INPUT -s 172.16.0.0/12 -i br-+ -j ACCEPT
    iptables-nft -t nat -A POSTROUTING -s 172.30.9.0/24 ! -o br-docker -j MASQUERADE
    ip rule add from 172.30.4.0/24 lookup 51 pref 100
    ip rule add iif br-vpn lookup 51 pref 101
    nft 'add table inet own; add chain inet own in
         add set inet own vpn { type ipv4_addr; flags interval; elements = { 172.30.5.0/24, 172.30.6.0/24 } }
         add rule inet own in ip saddr @vpn drop
         add rule inet own in ip daddr { 172.30.7.2, 192.0.2.1 } iifname { br-one, br-two } drop'";

#[test]
fn subnets_and_interfaces_are_found_in_rules_and_their_sets() {
    let Some(lab) = Lab::new("subnets_and_interfaces_are_found_in_rules_and_their_sets", 1) else {
        return;
    };
    let read = || {
        assert!(Command::new("sh").args(["-c", RULES]).status().unwrap().success());
        host_rules().unwrap()
    };
    let rules = inside(&lab.hosts[0].namespace, read).unwrap();
    let place = |subnet: String| {
        let rule = rules.iter().find(|it| it.names_subnet(subnet.parse().unwrap()));
        rule.map(|it| it.location.to_string())
    };
    let named = (0..10).filter(|n| place(format!("172.30.{n}.0/24")).is_some());
    assert_eq!(Vec::from_iter(named), [1, 2, 4, 5, 6, 7]);
    assert_eq!(place("172.30.4.0/24".into()).unwrap(), "the routing rule with priority 100");
    assert_eq!(
        place("fd00:30:3::/64".into()).unwrap(),
        "a firewall rule in chain INPUT of table filter"
    );
    let links = ["br-mail", "br-vpn", "br-two", "br-docker", "br-"];
    let named = links.map(|link| rules.iter().any(|it| it.names_link(link, false)));
    assert_eq!(named, [true, true, true, false, false]);
}
