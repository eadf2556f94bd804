//! The persistent state of a local endpoint, and the checks for conflicts between local endpoints.

use alloc::{format, string::String, vec::Vec};
use core::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
use serde::{Deserialize, Serialize};

use crate::{
    access::{self, DockerPorts, Workload},
    cow_map::CowMap,
    devices,
    host::{
        firewall::Bandwidth,
        links::{Attached, Exit, HOST, HOST_ACCESS_PREFIX, Identity, is_waiting},
        publish::Published,
        routed::router_name,
    },
    records::{
        Aliases, Backend, EndpointId, EndpointRecord, LinkName, Mac, NetworkId, PolicyLabels,
    },
    tables::catalog::Catalog,
};

/// One endpoint of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub struct Local {
    /// The network that the endpoint is attached to.
    pub network: NetworkId,
    /// The endpoint's name on that network.
    pub name: Name,
    /// Additional DNS names.
    #[serde(flatten)]
    pub aliases: Aliases,
    /// The path of the sandbox's namespace, or [`HOST`].
    #[serde(rename = "sandbox")]
    pub netns: String,
    /// The namespace's identity, because the path may refer to another namespace after a restart. `None` if
    /// the kernel doesn't provide one.
    #[serde(default)]
    pub namespace: Option<Identity>,
    /// The interface name in the sandbox.
    pub interface: LinkName,
    /// The IP addresses, with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// The MAC address.
    pub mac: Mac,
    /// Whether this endpoint provides the sandbox's default route.
    pub default_route: bool,
    /// Among a sandbox's endpoints with external connectivity, the highest priority gets the default route.
    #[serde(default)]
    pub gw_priority: i32,
    /// The number of times that the endpoint has moved between nodes.
    pub moves: u32,
    /// The host ports that forward to this endpoint.
    #[serde(flatten, with = "crate::host::publish::stored")]
    pub published: Vec<Published>,
    /// The interface on the host's gateway network, for an overlay endpoint with the default route.
    #[serde(default, rename = "way_out")]
    pub egress_link: Option<EgressLink>,
    /// The endpoint's service membership, if it is a backend.
    #[serde(default)]
    pub backend: Option<Backend>,
    /// The deadline for draining connections, in seconds since the Unix epoch.
    #[serde(default)]
    pub drained_s: Option<u64>,
    /// The `resolv.conf` written for the sandbox, if one was requested.
    #[serde(default)]
    pub resolv_conf: Option<ResolvConf>,
    /// An identifier chosen by the client that created the endpoint.
    #[serde(default)]
    pub key: Option<String>,
    /// Whether a container runtime moves the interface into the sandbox, names it, and sets its addresses and
    /// routes. Until the move, the sandbox is [`HOST`].
    #[serde(default)]
    pub handed_over: bool,
    /// Whether the sandbox is a Docker container, which may also be on Docker's own networks.
    #[serde(default)]
    pub beside_docker: bool,
    /// The addresses that the user requested explicitly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fixed: Vec<IpAddr>,
    /// Rate limits for the endpoint's traffic.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// The endpoint's identity in network policies, and its own rules.
    #[serde(default, skip_serializing_if = "PolicyLabels::is_empty")]
    pub policy: PolicyLabels,
    /// The host ports that Docker publishes for the container. Ingress rules apply to their clients.
    #[serde(default, skip_serializing_if = "DockerPorts::is_unknown")]
    pub docker_ports: DockerPorts,
    /// The MTU of the container's default routes, if the network had the `mtu` option when the endpoint was attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_mtu: Option<u32>,
    /// Whether a Docker container gets [redirects](crate::host::redirects) for this endpoint. It doesn't if an earlier
    /// release attached the endpoint, so that an upgrade doesn't change a running container.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub has_redirects: bool,
    /// The ports that Docker publishes for the container, and whose outside IPv6 clients must not reach Docker's proxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guarded_ports: Vec<Published>,
    /// The resolvers for the sandbox's external names. If the list is empty, the host's resolvers are used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_servers: Vec<IpAddr>,
    /// If this endpoint is the gateway for devices such as laptops and phones, the address at which it answers their
    /// DNS queries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_resolver: Option<Ipv4Addr>,
}

/// A sandbox's interface on the host's gateway network, which carries traffic out of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressLink {
    /// The gateway's network.
    pub network: NetworkId,
    /// The name of the interface in the sandbox.
    pub interface: LinkName,
    /// The IP addresses on the gateway network.
    pub addresses: Vec<IpNet>,
    /// The MAC address.
    pub mac: Mac,
    /// The ID of the endpoint that the link was created for, if another endpoint has inherited the link. Link names are
    /// still derived from that ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<EndpointId>,
    /// The outbound traffic that the link carries.
    #[serde(default, skip_serializing_if = "Exit::is_all")]
    pub exit: Exit,
    /// Whether the container has disabled IPv6, so that the link's IPv6 address is unused.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub lacks_v6: bool,
    /// The container namespace that already has this gateway link. Set only while the container runtime has yet to move
    /// the endpoint's own interface there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early_sandbox: Option<String>,
}

/// A `resolv.conf` that was written for a sandbox, and what is needed to undo that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvConf {
    /// The file's path on the host.
    pub path: String,
    /// The original contents, or `None` if the file didn't exist.
    pub before: Option<String>,
    /// The file's inode. A different inode at the path is not our file, regardless of its contents. The
    /// device number is not stored, because it changes with each boot.
    #[serde(default)]
    pub inode: Option<u64>,
    /// The contents that netnode wrote.
    pub after: String,
}

/// A resource that a new endpoint needs is used by another local endpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Taken {
    /// A host port is already published.
    #[error("cannot publish {port}: endpoint {to} on this host already publishes {by}")]
    Published {
        /// The requested port mapping.
        port: Published,
        /// The endpoint that publishes the port.
        to: Name,
        /// The existing port mapping.
        by: Published,
    },
    /// The interface name is in use in the sandbox.
    #[error(
        "interface name {interface} is already used by endpoint {with} in that network namespace"
    )]
    Interface {
        /// The requested interface name.
        interface: LinkName,
        /// The endpoint that uses the interface name.
        with: Name,
    },
    /// The endpoint name is in use on the network.
    #[error("endpoint {name} already exists on this host in that network (ID {id})")]
    Name {
        /// The requested name.
        name: Name,
        /// The endpoint that uses the name.
        id: EndpointId,
    },
    /// Another endpoint already has this caller-defined key.
    #[error("key {key} is already used by endpoint {with}")]
    Key {
        /// The requested key.
        key: String,
        /// The endpoint that has the key.
        with: Name,
    },
}

/// All endpoints of this host, by ID.
pub type Locals = CowMap<EndpointId, Local>;

impl EgressLink {
    /// Creates a link that carries all outbound traffic.
    pub fn new(network: NetworkId, interface: LinkName, addresses: Vec<IpNet>, mac: Mac) -> Self {
        let (id, exit, lacks_v6, early_sandbox) = (None, Exit::All, false, None);
        Self { network, interface, addresses, mac, id, exit, lacks_v6, early_sandbox }
    }

    /// The addresses at which the container is reachable.
    pub fn usable_addresses(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().copied().filter(|net| net.addr().is_ipv4() || !self.lacks_v6)
    }

    /// The link's addresses, each paired with the gateway network's ID.
    pub fn all_addresses(&self) -> impl Iterator<Item = (NetworkId, IpNet)> {
        self.addresses.iter().map(|net| (self.network, *net))
    }
}

impl Local {
    /// Creates an endpoint with default options.
    pub fn new(
        network: NetworkId,
        name: Name,
        sandbox: String,
        interface: LinkName,
        addresses: Vec<IpNet>,
        mac: Mac,
    ) -> Self {
        Self {
            network,
            name,
            aliases: Aliases::default(),
            netns: sandbox,
            namespace: None,
            interface,
            addresses,
            mac,
            default_route: false,
            gw_priority: 0,
            moves: 0,
            published: Vec::new(),
            egress_link: None,
            backend: None,
            drained_s: None,
            resolv_conf: None,
            key: None,
            handed_over: false,
            beside_docker: false,
            fixed: Vec::new(),
            bandwidth: Bandwidth::default(),
            policy: PolicyLabels::default(),
            docker_ports: DockerPorts::default(),
            exit_mtu: None,
            has_redirects: false,
            guarded_ports: Vec::new(),
            dns_servers: Vec::new(),
            device_resolver: None,
        }
    }

    /// Whether the interface is still in the host namespace, waiting for a container runtime.
    pub fn is_waiting(&self) -> bool {
        is_waiting(self.handed_over, &self.netns)
    }

    /// The sandbox that contains the endpoint's gateway link. The link may be in the container before the runtime has
    /// moved the endpoint's own interface there.
    pub fn link_sandbox(&self) -> &str {
        let early = self.egress_link.as_ref().and_then(|link| link.early_sandbox.as_deref());
        early.filter(|_| self.is_waiting()).unwrap_or(&self.netns)
    }

    /// Whether this is the endpoint that attaches the host itself to a routed overlay, on which the host routes its
    /// containers' traffic.
    pub fn is_router(&self) -> bool {
        self.netns == HOST && router_name(self.network).as_ref() == Some(&self.interface)
    }

    /// Whether this is an endpoint that attaches the host itself to a network because of the `host_access` setting.
    pub fn is_host_access(&self) -> bool {
        self.netns == HOST && self.interface.as_str().starts_with(HOST_ACCESS_PREFIX)
    }

    /// Whether this is the endpoint through which [devices] reach the network.
    pub fn is_device_gateway(&self) -> bool {
        self.interface.as_str().starts_with(devices::OVERLAY_LINK)
            && self.policy.services.contains(devices::POLICY_NAME)
            && !self.handed_over
            && self.netns != HOST
    }

    /// Whether netnode has created the endpoint automatically. Such an endpoint doesn't keep its network from being removed.
    pub fn is_automatic(&self) -> bool {
        self.is_router() || self.is_host_access() || self.is_device_gateway()
    }

    /// The endpoint's identity and the policy rules that apply to it.
    pub fn workload(&self, catalog: &Catalog) -> Workload {
        let identity = access::Identity::new(&self.name, self.backend.as_ref(), Some(&self.policy));
        let mut workload = Workload::new(identity, Some(&self.policy), self.network, catalog);
        // Drop the egress rules of `host_access` endpoints and of gateways for devices (laptops and phones). The host
        // and the devices don't reach the internet through these endpoints, so the rules would only break their DNS.
        workload.egress.take_if(|_| self.is_device_gateway() || self.is_host_access());
        workload
    }

    /// Whether the endpoint's gateway link gives its container the IPv6 that Docker's gateway lacks.
    pub fn has_ipv6_exit(&self) -> bool {
        self.egress_link.as_ref().is_some_and(|link| link.exit == Exit::Ipv6)
    }

    /// Whether Docker's proxy would hide the addresses of the container's IPv6 clients, although the container has IPv6.
    pub fn hides_ipv6_clients(&self) -> bool {
        self.has_ipv6_exit() || !self.guarded_ports.is_empty()
    }

    /// The endpoint's own network, and the gateway network if it has a link there.
    pub fn networks(&self) -> impl Iterator<Item = NetworkId> {
        [self.network].into_iter().chain(self.egress_link.iter().map(|out| out.network))
    }

    /// Whether `network` is one of [`Self::networks`].
    pub fn is_on(&self, network: NetworkId) -> bool {
        self.networks().any(|on| on == network)
    }

    /// Whether the endpoint has `address` on its own network.
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|net| net.addr() == address)
    }

    /// The endpoint's interfaces in the sandbox, including the gateway link.
    pub fn interfaces(&self) -> impl Iterator<Item = &LinkName> {
        [&self.interface].into_iter().chain(self.egress_link.iter().map(|out| &out.interface))
    }

    /// All addresses of the endpoint and its gateway link, each with its network.
    pub fn all_addresses(&self) -> impl Iterator<Item = (NetworkId, IpNet)> {
        let own = self.addresses.iter().map(|net| (self.network, *net));
        own.chain(self.egress_link.iter().flat_map(EgressLink::all_addresses))
    }

    /// Checks that this endpoint doesn't conflict with `other` over a key, name, interface or host port. `given` lists
    /// the host ports that `other` has been assigned as a service backend.
    pub(super) fn check_conflicts(
        &self,
        (id, other): (EndpointId, &Self),
        given: &[Published],
        is_renamed: bool,
    ) -> Result<(), Taken> {
        if let Some(key) = self.key.as_ref().filter(|key| other.key.as_ref() == Some(key)) {
            return Err(Taken::Key { key: key.clone(), with: other.name.clone() });
        }
        if is_renamed && (other.network, &other.name) == (self.network, &self.name) {
            return Err(Taken::Name { name: self.name.clone(), id });
        }
        for port in &self.published {
            let mut there = other.published.iter().chain(given);
            if let Some(by) = there.find(|there| there.clashes(port)) {
                let (port, to, by) = (port.clone(), other.name.clone(), by.clone());
                return Err(Taken::Published { port, to, by });
            }
        }
        let mut taken = other.interfaces().filter(|_| other.netns == self.netns);
        if let Some(taken) = taken.find(|taken| self.interfaces().any(|own| own == *taken)) {
            let (interface, with) = (taken.clone(), other.name.clone());
            return Err(Taken::Interface { interface, with });
        }
        Ok(())
    }

    /// Builds the message that tells the user how to reattach this endpoint to `network`, so that it gets a new
    /// address. If `is_attached`, the suggested command first detaches the endpoint.
    pub fn how_to_reattach(&self, network: &Name, is_attached: bool) -> String {
        let name = &self.name;
        if self.handed_over {
            return format!(
                "Run `docker restart {name}` on the container's host, and then restart any containers that join it with `network_mode`"
            );
        }
        if self.key.is_some() {
            return "Restart the container".into();
        }
        let endpoint = format!("--network {network} --name {name}");
        let detach = is_attached.then(|| format!("netdbctl endpoint detach {endpoint} && "));
        let (detach, netns) = (detach.unwrap_or_default(), self.netns.replace('\'', r"'\''"));
        format!(
            "Run `{detach}netdbctl endpoint attach {endpoint} --netns '{netns}'` on the endpoint's host, adding any \
             other options that you originally used"
        )
    }

    /// Builds the advice for an endpoint that was attached again although it had moved to another host. With a new
    /// address, its name would resolve to both containers.
    pub fn how_to_remove_copy(&self, network: &Name) -> String {
        let name = &self.name;
        let step = if self.key.is_some() || self.handed_over {
            "Stop the copy's container".into()
        } else {
            format!(
                "Run `netdbctl endpoint detach --network {network} --name {name}` on the copy's host"
            )
        };
        format!(
            "That endpoint was moved there, so this endpoint is probably an outdated copy. {step}"
        )
    }

    /// Describes how the endpoint is attached to its sandbox.
    pub fn attached(&self) -> Attached {
        Attached {
            netns: self.netns.clone(),
            interface: self.interface.clone(),
            default_route: self.default_route,
            handed_over: self.handed_over,
            beside_docker: self.beside_docker,
        }
    }

    /// Builds the row to publish for this endpoint, given this host's tunnel addresses and tunnel MTU.
    pub fn record(&self, tunnels: &[IpAddr], mtu: u32) -> EndpointRecord {
        EndpointRecord {
            network: self.network,
            name: self.name.clone(),
            aliases: self.aliases.short().to_vec(),
            addresses: self.addresses.clone(),
            mac: self.mac,
            netns: self.netns.clone(),
            tunnels: tunnels.to_vec(),
            moves: self.moves,
            mtu,
            backend: self.backend.clone(),
        }
    }
}
