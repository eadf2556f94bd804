//! The optional features of a kernel's packet filter, each with the rules that test for it.
//!
//! A kernel may know every expression of a feature, and still reject one of them at a certain hook. The test rules are
//! therefore rendered by the same code as a host's real rules.

use alloc::{string::String, vec};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};

use super::{
    Backs, Bandwidth, Bind, Bridge, BridgeTracking, Clients, DirectPort, Edits, Egress, Firewall,
    Front, GroupList, GuardedContainer, HostAccess, HostBridge, HostFirewall, HostPort, Limited,
    OverlayAccess, OverlayPort, PortHold, PortMode, Protocol, SeenFirewall, edits,
};
use crate::{
    access::{CoveredPorts, DockerPorts, Group, Ports, Rule, Rules},
    host::links::{LOOPBACK, Mark, SeenLink},
    records::{EndpointId, LinkName, Mac},
};

const ENDPOINT: EndpointId = EndpointId([1; 16]);
const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const ADDRESS_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);

/// A feature of the packet filter whose support the planner or a command must know in advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// Isolated networks with outbound access and published ports.
    Networks,
    /// The isolation of bridge ports by the packet filter.
    Isolation,
    /// Longer timeouts for half-closed connections.
    HalfClosed,
    /// Limits of the traffic that a container sends.
    EgressLimits,
    /// The rules that every restricted container needs in the host's namespace, including egress rules.
    Policies,
    /// Egress rules with domains.
    Domains,
    /// The logging of denied packets.
    DenialLog,
    /// The translation of IPv6 connections to Docker's ports.
    DirectPorts,
    /// Ingress rules on an overlay.
    Ingress(BridgeTracking),
}

impl Capability {
    /// Builds a transaction with sample rules that use this capability. The kernel supports the capability if it
    /// accepts the transaction in an empty namespace.
    pub fn trial(self) -> Edits {
        // Use `lo`, the only interface of a new namespace, wherever the rules need an interface.
        let Ok(link) = LinkName::new(LOOPBACK) else { return Edits::new() };
        let ours = SeenLink { mark: Some(Mark::UNFINISHED), ..SeenLink::default() };
        edits(&self.firewall(&link), &SeenFirewall::default(), &[(link, ours)].into())
    }

    fn firewall(self, link: &LinkName) -> Firewall {
        let bridge =
            Bridge { subnets: [IpAddr::V4(ADDRESS_V4).into()].into(), egress: Egress::Masqueraded };
        let mut host = HostFirewall::default();
        host.bridges.insert(link.clone(), bridge);
        host.sandbox.lacks_timeouts = true;
        match self {
            Self::Networks => {
                let front = Front { bind: Bind::Any, protocol: Protocol::Tcp, port: 80, count: 1 };
                host.published.insert(
                    front,
                    Backs { v4: vec![SocketAddrV4::new(ADDRESS_V4, 80)], ..Backs::default() },
                );
            }
            Self::Isolation => host.isolated_ports = [link.clone()].into(),
            Self::HalfClosed => host.sandbox.lacks_timeouts = false,
            Self::EgressLimits => {
                let bandwidth = Bandwidth { ingress_bps: None, egress_bps: Some(1_000_000) };
                let limited = Limited { bandwidth, links: vec![link.clone()] };
                host.sandbox.limits.insert(link.clone(), limited);
            }
            Self::Policies => {
                host.host_access = Some(host_access(link, "internet:80-81, lan, host").into());
            }
            Self::Domains => host.host_access = Some(host_access(link, "example.com").into()),
            Self::DenialLog => {
                let access = HostAccess { lacks_log: false, ..host_access(link, "none") };
                host.host_access = Some(access.into());
            }
            Self::DirectPorts => {
                let port = DirectPort { address: None, protocol: Protocol::Tcp, port: 80 };
                host.direct.insert(port, SocketAddrV6::new(ADDRESS_V6, 80, 0, 0));
            }
            Self::Ingress(tracking) => {
                return Firewall::Overlay(Some(overlay_access(link, tracking)));
            }
        }
        host.into()
    }
}

fn host_access(link: &LinkName, egress: &str) -> HostAccess {
    let addresses = vec![ADDRESS_V4.into(), ADDRESS_V6.into()];
    let ingress = Rules::parse(["192.0.2.0/24:80"]);
    let container = GuardedContainer {
        ports: vec![HostPort {
            name: link.clone(),
            bridge: HostBridge::Docker,
            mac: MAC,
            addresses,
        }],
        covered: ingress.as_ref().map_or_default(|it| CoveredPorts::new(it, true)),
        docker_ports: DockerPorts {
            published: "8080:80".parse().into_iter().collect(),
            ..DockerPorts::default()
        },
        ingress: ingress.map(|rules| (ENDPOINT, rules)),
        egress: Rules::parse([egress]).map(|rules| (ENDPOINT, rules)),
        is_pending: false,
    };
    let containers = [(String::new(), container)].into();
    HostAccess {
        containers,
        hold: Some(PortHold::default()),
        lacks_log: true,
        ..HostAccess::default()
    }
}

fn overlay_access(link: &LinkName, tracking: BridgeTracking) -> OverlayAccess {
    let ports = Some(Ports { protocol: Protocol::Tcp, first: 80, last: 81 });
    let mode = PortMode::Restricted(
        [Rule { peer: Clients::Groups(GroupList::new([&Group::Name("web".into())])), ports }]
            .into(),
    );
    let port = OverlayPort {
        name: link.clone(),
        mac: MAC,
        addresses: vec![ADDRESS_V4.into(), ADDRESS_V6.into()],
        mode,
    };
    OverlayAccess {
        binds_addresses: true,
        tracking: Some(tracking),
        ports: [(ENDPOINT, port)].into(),
        lacks_log: true,
        ..OverlayAccess::default()
    }
}
