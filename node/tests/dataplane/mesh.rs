//! The routing mesh's links, rules and routes to backends on other nodes: they are created, and restored.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use netnode::dataplane::reconcile::reconcile;
use netnode_kernel::has_v6;
use netnode_plan::{
    host::{
        desired::Desired,
        firewall::{Firewall, HostFirewall, Mesh},
        links::{Kind, Link, Mark, Netns},
        policy::Policy,
        reconcile::Action,
    },
    records::{Family, Mac, NetworkId},
};

use crate::{
    lab::{Lab, by_hand, link, settle_one},
    reconciler::SteppedReconciler,
};

const NETWORK: NetworkId = NetworkId([9; 16]);

/// A host with a link of the mesh, whose other end is in a namespace.
struct Site {
    lab: Lab,
    wanted: Desired,
}

fn mesh(nodes: &[u8], masquerades: bool) -> Firewall {
    let nodes = nodes.iter().map(|n| (Mac([2, 0, 0, 0, 0, *n]), u32::from(*n)));
    let (link, nodes) = (link("mesh0"), nodes.collect());
    let mesh = Mesh { link, addresses: [].into(), nodes, hosts: [].into(), masquerades };
    HostFirewall { mesh: Some(mesh), ..HostFirewall::default() }.into()
}

/// The routing for the nodes with these numbers, which are also the last bytes of their addresses.
pub(crate) fn policy(nodes: &[u8]) -> Policy {
    let families: BTreeSet<Family> =
        [Some(Family::V4), has_v6().then_some(Family::V6)].into_iter().flatten().collect();
    let address = |node: u8, of: Family| match of {
        Family::V4 => format!("10.9.0.{node}").parse().unwrap(),
        Family::V6 => format!("fd09::{node}").parse().unwrap(),
    };
    let nodes = nodes
        .iter()
        .flat_map(|node| families.iter().map(|of| ((u32::from(*node), *of), address(*node, *of))));
    Policy { link: link("mesh0"), nodes: nodes.collect(), families }
}

impl Site {
    /// Prints a message and returns `None` if namespaces are unavailable.
    fn new(test: &str) -> Option<Self> {
        let lab = Lab::new(test, 1)?;
        let end = Netns::Sandbox(lab.namespace("end").to_str().unwrap().to_owned());
        let mark = Mark::network(NETWORK);
        let kind = Kind::Veth { peer_at: end.clone(), peer: link("end0") };
        let mut made = Link::new(mark, kind, 1450);
        made.addresses.insert("10.9.0.1/24".parse().unwrap());
        made.neighbours.extend(policy(&[]).neighbours());
        let mut wanted = Desired::default();
        wanted.links.insert(Netns::Host, [(link("mesh0"), made)].into());
        let other = Link::new(mark, Kind::VethEnd, 1450);
        wanted.links.insert(end, [(link("end0"), other)].into());
        wanted.firewalls.insert(Netns::Host, mesh(&[1, 2], true));
        wanted.policy = Some(policy(&[2]));
        Some(Self { lab, wanted })
    }

    fn host(&self) -> PathBuf {
        self.lab.hosts[0].namespace.clone()
    }

    fn settle(&mut self) -> usize {
        settle_one(&mut self.lab.hosts[0].kernel, &self.wanted).steps
    }
}

/// The ruleset of each family, in an order that doesn't depend on their creation.
fn rules(host: &Path) -> String {
    ["inet", "netdev"].map(|family| by_hand(host, &format!("nft list ruleset {family}"))).concat()
}

#[test]
fn external_changes_to_the_routing_mesh_configuration_are_repaired() {
    let Some(mut site) =
        Site::new("external_changes_to_the_routing_mesh_configuration_are_repaired")
    else {
        return;
    };
    let host = site.host();
    let report = reconcile(&mut site.lab.hosts[0].kernel, &site.wanted).unwrap();
    assert!(report.is_settled() && report.failures.is_empty(), "{report:?}");
    assert_eq!(site.settle(), 0, "a second look finds nothing to do");
    let ours = rules(&host);
    for part in [
        "iifname != \"mesh0\" accept",
        "iifname \"mesh0\" ct state new ct mark set ether saddr map @mesh-marks",
        "ct direction reply ct mark 0x4d000000/8 meta mark set ct mark",
        "iifname \"mesh0\" meta nfproto ipv4 ct direction original meta mark set 0x4e000000",
        "type route hook output priority mangle + 5",
        "oifname \"mesh0\" tcp flags syn tcp option maxseg size set rt mtu",
        "iif 0 oifname \"mesh0\" masquerade",
        "oifname \"mesh0\" ct status dnat masquerade",
        "ether saddr 02:00:00:00:00:02 ct original zone set 2 accept",
        "02:00:00:00:00:02 : 0x4d000002",
        "ether saddr & 00:00:00:00:00:0f == 00:00:00:00:00:02 goto mesh-zone-2",
        "elements = { \"mesh0\" }",
    ] {
        assert!(ours.contains(part), "{part} is not in\n{ours}");
    }
    for harm in [
        "nft flush ruleset",
        "nft delete table inet netnode",
        "nft flush chain inet netnode mesh-zone-1",
        "nft flush chain inet netnode mesh-zone",
        "nft add element inet netnode mesh-marks { 02:00:00:00:00:07 : 0x4d000007 }",
        "nft add table netdev netnode ; add chain netdev netnode mesh-back",
        "ip link delete mesh0",
    ] {
        by_hand(&host, harm);
        assert!(site.settle() > 0, "{harm}");
        assert_eq!(site.settle(), 0, "{harm}");
        assert_eq!(rules(&host), ours, "{harm}");
    }
    // Adding a node to the mesh takes a single step, and unwanted rules are removed.
    site.wanted.firewalls.insert(Netns::Host, mesh(&[1, 2, 3], false));
    assert_eq!(site.settle(), 1);
    by_hand(&host, "nft add table netdev theirs");
    site.wanted.firewalls.insert(Netns::Host, HostFirewall::default().into());
    site.settle();
    assert_eq!(rules(&host), "table netdev theirs {\n}\n");
}

#[test]
fn no_routes_are_added_to_another_programs_link_that_is_also_named_mesh0() {
    let Some(mut site) =
        Site::new("no_routes_are_added_to_another_programs_link_that_is_also_named_mesh0")
    else {
        return;
    };
    let host = site.host();
    by_hand(&host, "ip link add mesh0 type bridge");
    let kernel = &mut site.lab.hosts[0].kernel;
    let report = reconcile(kernel, &site.wanted).unwrap();
    assert_eq!(report.obstacles.len(), 1);
    let filters = |action: &Action| matches!(action, Action::Filter { .. });
    assert!(!report.pending.iter().any(filters), "{report:?}");
    assert!(!routing(&host).contains("proto 110"));
    by_hand(&host, "ip link delete mesh0");
    site.settle();
    assert!(routing(&host).contains("dev mesh0"));
}

/// Routing rules and our routing tables, for IPv4 and IPv6.
fn routing(host: &Path) -> String {
    let shown = ["-4 rule", "-6 rule", "-4 route show table all", "-6 route show table all"];
    let shown = shown.map(|what| by_hand(host, &format!("ip {what}"))).concat();
    let is_relevant = |line: &&str| {
        line.contains("lookup")
            || line.contains("goto")
            || line.contains(" table 28270")
            || line.contains("proto 110")
    };
    // Rules of the same priority are listed in the order of their creation.
    let mut lines: Vec<&str> = shown.lines().filter(is_relevant).collect();
    lines.sort_unstable();
    lines.join("\n")
}

#[test]
fn external_changes_to_routing_mesh_ip_rules_and_routes_are_repaired() {
    let Some(mut site) =
        Site::new("external_changes_to_routing_mesh_ip_rules_and_routes_are_repaired")
    else {
        return;
    };
    // Use 17 nodes, because netnode adds its `goto` routing rule only in a large cluster.
    site.wanted.policy = Some(policy(&(2..=18).collect::<Vec<_>>()));
    let host = site.host();
    by_hand(&host, "ip rule add pref 99 fwmark 1 lookup 28270");
    by_hand(&host, "ip route add 192.0.2.77 dev eth0 table 28270");
    site.settle();
    assert_eq!(site.settle(), 0, "a second look finds nothing to do");
    let ours = routing(&host);
    for part in [
        "30077:\tnot from all fwmark 0x4d000000/0xff000000 goto 30078 proto 110",
        "30077:\tfrom all fwmark 0x4d000002 lookup 1291845634 proto 110",
        "default via 10.9.0.2 dev mesh0 table 1291845634 proto 110 onlink",
        "30078:\tfrom all fwmark 0x4d000000/0xff000000 lookup 28270 proto 110",
        "30078:\tfrom all fwmark 0x4e000000/0xff000000 iif mesh0 lookup main proto 110",
        "30079:\tfrom all fwmark 0x4e000000/0xff000000 lookup 28270 proto 110",
        "default via 169.254.77.1 dev mesh0 table 28270 proto 110 onlink",
    ] {
        assert!(ours.contains(part), "{part} is not in\n{ours}");
    }
    if has_v6() {
        let part = "default via fe80::4d:1 dev mesh0 table 28270 proto 110 metric 1024 onlink";
        assert!(ours.contains(part), "{part} is not in\n{ours}");
    }
    for harm in [
        "ip rule del fwmark 0x4d000000/0xff000000",
        "ip rule del fwmark 0x4d000002",
        "ip route del default table 1291845634",
        "ip rule del pref 30078",
        "ip rule del pref 30079",
        "ip rule add pref 7 fwmark 0x4d000000/0xff000000 lookup 7 protocol 110",
        "ip route del default table 28270",
        "ip route add 10.8.0.0/16 dev mesh0 table 28270 protocol 110",
        "ip link set mesh0 down",
        "ip link delete mesh0",
    ] {
        by_hand(&host, harm);
        assert!(site.settle() > 0, "{harm}");
        assert_eq!(site.settle(), 0, "{harm}");
        assert_eq!(routing(&host), ours, "{harm}");
    }
    site.wanted.policy = None;
    site.settle();
    let left = routing(&host);
    assert!(left.contains("99:\tfrom all fwmark 0x1 lookup 28270"), "{left}");
    assert!(left.contains("192.0.2.77 dev eth0"), "{left}");
    assert!(!left.contains("110"), "{left}");
}

#[test]
fn deleted_routing_rule_is_restored_immediately() {
    let Some(mut site) = Site::new("deleted_routing_rule_is_restored_immediately") else { return };
    site.settle();
    let host = site.host();
    let before = routing(&host);
    let reconciler = SteppedReconciler::start(site.lab.hosts.remove(0).kernel, site.wanted.clone());
    assert_eq!(reconciler.next_comparison(), Some(0));
    for family in ["-4", "-6"].into_iter().take(if has_v6() { 2 } else { 1 }) {
        by_hand(&host, &format!("ip {family} rule del fwmark 0x4d000000/0xff000000"));
        assert_eq!(reconciler.next_comparison(), Some(1));
        assert_eq!(routing(&host), before);
    }
    // Neither netnode's own routing changes nor another program's unrelated changes may trigger a further
    // reconciliation.
    by_hand(&host, "ip rule add fwmark 7 lookup main");
    assert_eq!(reconciler.next_comparison(), None);
    reconciler.stop();
}
