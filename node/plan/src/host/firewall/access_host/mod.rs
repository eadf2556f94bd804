//! Network policies in the host's namespace: egress, and the clients of published ports.
//!
//! | module | purpose |
//! | --- | --- |
//! | `ports` | binds the bridge ports of guarded containers to their addresses |
//! | `hold` | blocks new ports of Docker's gateway bridge until their containers are known |
//! | `hooks` | selects the chains for a packet's connection |
//! | `rules` | translates one container's rules into those chains |
//! | `docker_ports` | decides the clients of Docker's ports before Docker's proxy or NAT hides them |
//!
//! Every packet of a guarded container is decided, so removing a permission ends its connections.

mod docker_ports;
mod hold;
mod hooks;
mod ports;
mod rules;

use alloc::{collections::BTreeSet, string::String, vec::Vec};
use core::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

pub use hold::{DOCKER_GATEWAY_BRIDGE, PortHold};
pub use rules::{DOMAIN_SET_PREFIX, EGRESS_CHAIN_PREFIX, domain_set};

use super::{HostFirewall, Layer, SeenFirewall, Tables};
use crate::{
    access::{CoveredPorts, DockerPorts, Rules, Source, Target},
    cow_map::CowMap,
    records::{EndpointId, LinkName, Mac, Protocol},
};

/// The policies that a host enforces on the traffic that it routes for containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostAccess {
    /// The containers that have policy rules, or whose rules are still unknown, keyed by sandbox path. A starting
    /// container is keyed by its endpoint's ID.
    pub containers: CowMap<String, GuardedContainer>,
    /// The bridge ports of containers without policy rules. Rules prevent these ports from spoofing the addresses of
    /// the restricted `containers`.
    pub other_ports: BTreeSet<LinkName>,
    /// The host's addresses with their prefix lengths, which define the zones `host` and `lan`.
    pub host_addresses: BTreeSet<IpNet>,
    /// Further directly connected networks, which belong to the zone `lan`.
    pub lans: Vec<IpNet>,
    /// If set, new ports on Docker's gateway bridge are blocked until their containers are identified. It is set while
    /// Docker may be about to add the port of a container with policy rules.
    pub hold: Option<PortHold>,
    /// Whether denied packets are only counted, because the kernel can't log them.
    pub lacks_log: bool,
}

/// A container that is restricted in either direction, or whose rules are still unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuardedContainer {
    /// The container's ports on the host's bridges.
    pub ports: Vec<HostPort>,
    /// The ID of the endpoint to which denied inbound connections are attributed, and the combined ingress rules of all
    /// the container's endpoints.
    pub ingress: Option<(EndpointId, Rules<Source>)>,
    /// The published ports to which `ingress` applies.
    pub covered: CoveredPorts,
    /// The host ports that Docker publishes for the container.
    pub docker_ports: DockerPorts,
    /// The ID of the endpoint to which denied outbound connections are attributed, and the combined egress rules of all
    /// the container's endpoints.
    pub egress: Option<(EndpointId, Rules<Target>)>,
    /// Whether all of the container's traffic is dropped, because its policy rules are still unknown.
    pub is_pending: bool,
}

/// A container's port on a bridge in the host's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The name of the port.
    pub name: LinkName,
    /// The kind of bridge.
    pub bridge: HostBridge,
    /// The container's MAC address on the bridge.
    pub mac: Mac,
    /// The container's IP addresses on the bridge.
    pub addresses: Vec<IpAddr>,
}

/// The kinds of bridges through which containers reach the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostBridge {
    /// netnode's gateway bridge.
    Gateway,
    /// Docker's gateway bridge.
    Docker,
    /// A bridge network, whose members reach each other without restriction.
    Network,
}

impl GuardedContainer {
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.ports.iter().flat_map(|port| &port.addresses).copied()
    }
}

impl HostAccess {
    /// The ports of all guarded containers.
    pub fn ports(&self) -> impl Iterator<Item = &HostPort> {
        self.containers.values().flat_map(|container| &container.ports)
    }

    /// A container's addresses on Docker's own bridges, each with its subnet. Before Docker 28, any machine with a route to
    /// such a subnet can connect to the container.
    fn on_docker_bridges(
        &self,
        container: &GuardedContainer,
    ) -> impl Iterator<Item = (IpAddr, IpNet)> {
        container.docker_ports.addresses.iter().filter_map(|at| {
            let subnets = self.host_addresses.iter().filter(|net| net.contains(at));
            Some((*at, subnets.max_by_key(|net| net.prefix_len())?.trunc()))
        })
    }

    pub(super) fn render(&self, firewall: &HostFirewall, tables: &mut Tables) {
        ports::render(self, tables.entry(Layer::Bridges).or_default());
        hooks::render(self, firewall, tables.entry(Layer::Packets).or_default());
        docker_ports::render(self, firewall, tables.entry(Layer::Packets).or_default());
        if let Some(hold) = &self.hold {
            hold.render(tables);
        }
    }
}

impl HostFirewall {
    /// Whether ingress rules deny some clients of a published port that leads to `server`.
    pub(super) fn limits_clients(&self, protocol: Protocol, server: SocketAddr) -> bool {
        let all = self.host_access.iter().flat_map(|access| access.containers.values());
        all.filter(|it| it.addresses().any(|at| at == server.ip())).any(|it| {
            let port = (protocol, server.port());
            it.ingress.as_ref().is_some_and(|(_, rules)| !it.covered.is_public(rules, port))
        })
    }

    /// Whether network policies apply to an address behind one of the host's bridges.
    pub(super) fn is_guarded(&self, address: IpAddr) -> bool {
        let mut ports = self.host_access.iter().flat_map(|access| access.ports());
        ports.any(|port| port.addresses.contains(&address))
    }
}

impl SeenFirewall {
    /// Whether the kernel applies network policies to a bridge port.
    pub fn guards_port(&self, port: &LinkName) -> bool {
        ports::is_listed(&self.ours, ports::GUARDED_SET, port) == Some(true)
    }
}
