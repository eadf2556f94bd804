//! Tests that a frozen feature (one whose new rules the kernel has rejected) keeps its installed rules, and that all
//! other rules are updated.

use alloc::{collections::BTreeMap, sync::Arc, vec};

use super::*;
use crate::{
    access::Rules,
    host::{
        firewall::{
            Backs, Bandwidth, Bind, Bridge, DirectPort, Egress, Firewall, Front, GuardedContainer,
            HostAccess, HostBridge, HostFirewall, HostPort, Layer, Limited, Mesh, PortHold,
            Protocol, SandboxFirewall, SeenFirewall, Uplinks, edits,
        },
        lb::{Balance, Spread},
        links::{Mark, SeenLink},
    },
    records::{EndpointId, LinkName, Mac, NetworkId},
};

#[test]
fn the_rules_for_dockers_ipv6_ports_stay_installed_while_those_ports_are_unknown() {
    let links = BTreeMap::new();
    let there = SeenFirewall {
        ours: Firewall::from(firewall(1)).tables(&links),
        ..SeenFirewall::default()
    };
    let without =
        |lacks_direct| HostFirewall { direct: BTreeMap::new(), lacks_direct, ..firewall(1) };
    assert_eq!(edits(&without(true).into(), &there, &links), BTreeMap::new());
    assert!(edits(&without(false).into(), &there, &links).contains_key(&Layer::Ipv6));
}

/// A firewall with every feature. The rules of most features depend on `version`.
fn firewall(version: u8) -> HostFirewall {
    let link: LinkName = "eth0".parse().unwrap();
    let (address, port) = ([10, 0, 0, version].into(), u16::from(version));
    let mac = Mac([2, 0, 0, 0, 0, version]);
    let container = GuardedContainer {
        ports: vec![HostPort {
            name: link.clone(),
            bridge: HostBridge::Docker,
            mac,
            addresses: vec![address],
        }],
        egress: Rules::parse(["lan, example.com"]).map(|it| (EndpointId([version; 16]), it)),
        ..GuardedContainer::default()
    };
    let containers = [(String::new(), container)].into();
    let mut balance = Balance::default();
    balance.put(address, Some(Spread::new(&[], &[(address, 1)].into(), BTreeMap::new())));
    let limit = Some(8 * u64::from(version));
    let backs = Backs { v4: vec!["10.0.0.9:80".parse().unwrap()], ..Backs::default() };
    let sandbox = SandboxFirewall {
        balances: [(NetworkId([1; 16]), balance)].into(),
        away: [address].into(),
        names: [(address, "127.0.0.11:53".parse().unwrap())].into(),
        own_addresses: [address.into()].into(),
        limits: [(
            link.clone(),
            Limited {
                bandwidth: Bandwidth { ingress_bps: limit, egress_bps: limit },
                links: vec![link.clone()],
            },
        )]
        .into(),
        ..SandboxFirewall::default()
    };
    let direct = DirectPort { address: None, protocol: Protocol::Tcp, port };
    HostFirewall {
        sandbox,
        guarded: [direct].into(),
        direct: [(direct, "[fd00::2]:80".parse().unwrap())].into(),
        host_access: Some(Arc::new(HostAccess {
            containers,
            hold: Some(PortHold::default()),
            ..HostAccess::default()
        })),
        bridges: [(
            link.clone(),
            Bridge { subnets: [address.into()].into(), egress: Egress::Masqueraded },
        )]
        .into(),
        isolated_ports: [link.clone()].into(),
        uplinks: Uplinks { marks: [(address, 1)].into(), ..Uplinks::default() },
        published: [(Front { bind: Bind::Any, protocol: Protocol::Tcp, port, count: 1 }, backs)]
            .into(),
        localhost_via: Some([port; 8].into()),
        sealed: [port].into(),
        mesh: Some(Mesh {
            link,
            addresses: [].into(),
            nodes: [(mac, version.into())].into(),
            hosts: [].into(),
            masquerades: false,
        }),
        wireguard: Some([(Protocol::Tcp, 7940)].into()),
        ..HostFirewall::default()
    }
}

fn with_frozen(mut firewall: HostFirewall, frozen: &[FilterFeature]) -> HostFirewall {
    firewall.sandbox.frozen.extend(frozen);
    firewall
}

/// Applies a firewall, and checks that the result is stable and has no dangling reference.
fn apply(firewall: &HostFirewall, there: &SeenFirewall) -> SeenFirewall {
    let firewall = &Firewall::from(firewall.clone());
    let links = [(
        "eth0".parse().unwrap(),
        SeenLink { mark: Some(Mark::UNFINISHED), ..SeenLink::default() },
    )]
    .into();
    let after = there.edited(there.generation, &edits(firewall, there, &links)).unwrap();
    assert_eq!(edits(firewall, &after, &links), [].into());
    for table in after.ours.values() {
        for object in reachable(table, |_, _| true, |_| true) {
            match object {
                Object::Chain(name) => assert!(table.chains.contains_key(&name), "{name}"),
                Object::Set(name) => assert!(table.sets.contains_key(&name), "{name}"),
            }
        }
    }
    after
}

fn chains(there: &SeenFirewall, of: Option<FilterFeature>) -> Vec<(&String, &Chain)> {
    let all = there.ours.values().flat_map(|table| &table.chains);
    all.filter(|(name, chain)| {
        FilterFeature::of_chain(name) == of && (of.is_some() || chain.base.is_some())
    })
    .collect()
}

#[test]
fn a_feature_whose_update_the_kernel_rejects_keeps_its_old_rules_while_others_are_updated() {
    let old = apply(&firewall(1), &SeenFirewall::default());
    let new = apply(&firewall(2), &old);
    for &frozen in FilterFeature::ALL {
        let mixed = apply(&with_frozen(firewall(2), &[frozen]), &old);
        assert_ne!(chains(&old, Some(frozen)), [], "{frozen}");
        for feature in FilterFeature::ALL.iter().copied().map(Some).chain([None]) {
            let expected = if feature == Some(frozen) { &old } else { &new };
            assert_eq!(chains(&mixed, feature), chains(expected, feature), "{frozen}");
        }
        assert_eq!(apply(&firewall(2), &mixed).ours, new.ours, "{frozen}");
    }
}

#[test]
fn installed_policy_sets_are_kept_if_the_kernel_rejects_the_removal_of_all_policies() {
    let old = apply(&firewall(1), &SeenFirewall::default());
    let wanted =
        with_frozen(HostFirewall { host_access: None, ..firewall(2) }, &[FilterFeature::Policies]);
    let kept = apply(&wanted, &old);
    let egress = |there: &SeenFirewall| there.ours[&Layer::Packets].sets["egress-v4"].clone();
    assert_eq!(egress(&kept), egress(&old));
    assert!(kept.guards_port(&"eth0".parse().unwrap()));
}

#[test]
fn a_feature_whose_rules_the_kernel_never_accepted_installs_no_rules() {
    let wanted = with_frozen(firewall(1), FilterFeature::ALL);
    let there = apply(&wanted, &SeenFirewall::default());
    assert!(there.ours.keys().eq([&Layer::Packets]));
    let names: Vec<&String> = there.ours[&Layer::Packets].chains.keys().collect();
    let expected = [
        "forward",
        "guard",
        "leaving",
        "localhost-out",
        "output",
        "postrouting",
        "prerouting",
        "publish",
        "resets",
        "user",
    ];
    assert_eq!(names, expected);
}
