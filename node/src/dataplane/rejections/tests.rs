//! Reconciles with a kernel that rejects every rule with a counter, which only network policies use.

use netnode_plan::{
    access::Rules,
    host::{
        firewall::{
            Backs, Bind, BridgeTracking, Expr, Front, GuardedContainer, HostAccess, HostBridge,
            HostFirewall, HostPort, Layer, OverlayAccess, OverlayPort, PortMode, Protocol,
        },
        links::{Kind, Link, Mark, Port},
    },
    records::{EndpointId, LinkName, Mac, NetworkId},
};

use super::*;
use crate::fake_kernel::Fake;

const NETWORK: NetworkId = NetworkId([1; 16]);
const OVERLAY: Netns = Netns::Network(NETWORK);

struct Host {
    kernel: Fake,
    comparer: Comparer,
    rejections: Rejections,
}

impl Host {
    fn new(kernel: Fake) -> Self {
        Self { kernel, comparer: Comparer::default(), rejections: Rejections::new(Duration::MAX) }
    }

    fn apply(&mut self, wanted: &Desired) -> Report {
        let parts = (&mut self.kernel, &mut self.comparer);
        self.rejections.reconcile(parts, &Arc::new(wanted.clone()), Comparer::follow).unwrap()
    }

    fn is_attached(&self, at: &Netns, container: u8) -> bool {
        self.kernel.model.seen[at][&port(container)].port_of.is_some()
    }

    fn elements(&self, set: &str) -> usize {
        self.kernel.model.firewalls[&Netns::Host].ours[&Layer::Packets].sets[set].elements.len()
    }
}

fn port(container: u8) -> LinkName {
    format!("port{container}").parse().unwrap()
}

/// Connects containers to a bridge in a namespace.
fn with_ports(at: &Netns, containers: &[u8]) -> Desired {
    let (mut wanted, bridge) = (Desired::default(), LinkName::new("br0").unwrap());
    let link = Link::new(Mark::network(NETWORK), Kind::Bridge, 1500);
    wanted.add_link(at.clone(), bridge.clone(), link.clone());
    for container in containers {
        let kind = Kind::Vxlan {
            vni: (*container).into(),
            port: 4789,
            local: [192, 0, 2, 1].into(),
            low_ports: false,
        };
        wanted.add_link(
            at.clone(),
            port(*container),
            Link { kind, port_of: Some((bridge.clone(), Port::STATIC)), ..link.clone() },
        );
    }
    wanted
}

/// Containers that each publish one port. The `restricted` containers have an egress rule.
fn on_host(containers: &[u8], restricted: &[u8]) -> Desired {
    let (mut wanted, mut host) = (with_ports(&Netns::Host, containers), HostFirewall::default());
    for container in containers {
        let front =
            Front { bind: Bind::Any, protocol: Protocol::Tcp, port: (*container).into(), count: 1 };
        host.published
            .insert(front, Backs { v4: vec!["10.0.0.9:80".parse().unwrap()], ..Backs::default() });
    }
    let guarded = restricted.iter().map(|&it| {
        let addresses = vec![[10, 0, 0, it].into()];
        let ports = vec![HostPort {
            name: port(it),
            bridge: HostBridge::Gateway,
            mac: Mac([2, 0, 0, 0, 0, it]),
            addresses,
        }];
        let egress = Rules::parse(["none"]).map(|rules| (EndpointId([it; 16]), rules));
        (it.to_string(), GuardedContainer { ports, egress, ..GuardedContainer::default() })
    });
    let access = HostAccess { containers: guarded.collect(), ..HostAccess::default() };
    host.host_access = (!restricted.is_empty()).then(|| Arc::new(access));
    wanted.add_host_firewall(host);
    wanted
}

#[test]
fn if_the_kernel_rejects_policy_rules_only_new_containers_with_policies_stay_detached() {
    let mut host = Host::new(Fake::default());
    assert!(host.apply(&on_host(&[1], &[1])).is_settled());
    host.kernel.unsupported = Some(Expr::counter());
    let wanted = on_host(&[1, 2, 3], &[1, 2]);
    for is_restarted in [false, true] {
        if is_restarted {
            host = Host::new(host.kernel);
        }
        let report = host.apply(&wanted);
        assert!(report.rejected.keys().eq([&(Netns::Host, FilterFeature::Policies)]), "{report:?}");
        assert!(report.is_at_its_end() && report.filter_error().is_none(), "{report:?}");
        assert_eq!([1, 2, 3].map(|it| host.is_attached(&Netns::Host, it)), [true, false, true]);
        assert_eq!((host.elements("ports-v4-1"), host.elements("egress-v4")), (3, 1));
    }
    // Removing the policy rules must succeed, even on a kernel that rejects new policy rules.
    let report = host.apply(&on_host(&[1, 2, 3], &[]));
    assert!(report.is_settled() && report.rejected.is_empty(), "{report:?}");
    assert!(host.is_attached(&Netns::Host, 2));
}

#[test]
fn published_ports_work_while_policy_rules_are_rejected_and_the_policies_are_retried() {
    let mut host = Host::new(Fake { unsupported: Some(Expr::counter()), ..Fake::default() });
    let wanted = on_host(&[1, 2], &[1]);
    assert_eq!(host.apply(&wanted).rejected.len(), 1);
    assert_eq!([1, 2].map(|it| host.is_attached(&Netns::Host, it)), [false, true]);
    assert_eq!(host.elements("ports-v4-1"), 2);
    host.kernel.unsupported = None;
    assert_eq!(host.apply(&wanted).rejected.len(), 1, "the retry is not due yet");
    host.rejections.period = Duration::ZERO;
    let report = host.apply(&wanted);
    assert!(report.is_settled() && report.rejected.is_empty(), "{report:?}");
    assert!(host.is_attached(&Netns::Host, 1));
}

#[test]
fn a_rejected_masquerade_rule_is_not_reported_as_a_policy_or_routing_mesh_failure() {
    let mut host = Host::new(Fake { unsupported: Some(Expr::Masquerade), ..Fake::default() });
    let report = host.apply(&on_host(&[1], &[]));
    assert!(report.filter_error().is_some(), "{report:?}");
    let is_rejected = |it| report.rejected.contains_key(&(Netns::Host, it));
    assert!(is_rejected(FilterFeature::PublishedPorts), "{report:?}");
    assert!(
        !is_rejected(FilterFeature::Policies) && !is_rejected(FilterFeature::Mesh),
        "{report:?}"
    );
}

#[test]
fn failed_overlay_policy_update_detaches_only_containers_the_old_rules_leave_unprotected() {
    let on_overlay = |restricted: &[u8]| {
        let ports = [1, 2, 3].map(|it| {
            let mode = if restricted.contains(&it) {
                PortMode::Restricted([].into())
            } else {
                PortMode::Open
            };
            let addresses = vec![[10, 0, 0, it].into()];
            (
                EndpointId([it; 16]),
                OverlayPort { name: port(it), mac: Mac([2, 0, 0, 0, 0, it]), addresses, mode },
            )
        });
        let access = OverlayAccess {
            binds_addresses: true,
            tracking: Some(BridgeTracking::Native),
            ports: ports.into(),
            ..OverlayAccess::default()
        };
        let mut wanted = with_ports(&OVERLAY, &[1, 2, 3]);
        wanted.firewalls.insert(OVERLAY, Firewall::Overlay(Some(access)));
        wanted
    };
    let mut host = Host::new(Fake::default());
    assert!(host.apply(&on_overlay(&[1])).is_settled());
    host.kernel.unsupported = Some(Expr::counter());
    let report = host.apply(&on_overlay(&[1, 2]));
    assert!(report.rejected.keys().eq([&(OVERLAY, FilterFeature::Policies)]), "{report:?}");
    assert_eq!([1, 2, 3].map(|it| host.is_attached(&OVERLAY, it)), [true, false, true]);
}
