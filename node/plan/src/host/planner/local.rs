//! An endpoint of this host, as its disk keeps it.

use alloc::{format, string::String, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
use serde::{Deserialize, Serialize};

use crate::{
    cow_map::CowMap,
    host::{
        firewall::Bandwidth,
        links::{Attached, Identity, is_waiting},
        publish::Published,
    },
    records::{Aliases, Backend, EndpointId, EndpointRecord, LinkName, Mac, NetworkId},
};

/// One endpoint of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Local {
    /// The network that it is on.
    pub network: NetworkId,
    /// Its name there.
    pub name: Name,
    /// Further names.
    #[serde(flatten)]
    pub aliases: Aliases,
    /// The path that leads to the sandbox's namespace, or [`HOST`](crate::host::links::HOST).
    #[serde(rename = "sandbox")]
    pub netns: String,
    /// Which namespace that is: after a start the path may lead to another one. None if the kernel can't tell.
    #[serde(default)]
    pub namespace: Option<Identity>,
    /// The name of its interface in the sandbox.
    pub interface: LinkName,
    /// Its addresses, each with the length of its subnet's prefix.
    pub addresses: Vec<IpNet>,
    /// Its hardware address.
    pub mac: Mac,
    /// The sandbox's default route leads over it.
    pub default_route: bool,
    /// Of a sandbox's endpoints that lead out, the one with the highest priority has the default route.
    #[serde(default)]
    pub gw_priority: i32,
    /// How often it moved from one node to another.
    pub moves: u32,
    /// Ports of the host that lead to it.
    #[serde(flatten, with = "crate::host::publish::stored")]
    pub published: Vec<Published>,
    /// On an overlay with the default route: its interface on the host's gateway.
    #[serde(default, rename = "way_out")]
    pub egress_link: Option<EgressLink>,
    /// The service that it serves, and how.
    #[serde(default)]
    pub backend: Option<Backend>,
    /// Until when connections may end while it is draining: seconds since the Unix epoch.
    #[serde(default)]
    pub drained_s: Option<u64>,
    /// The resolver file of its sandbox, if it was asked for.
    #[serde(default)]
    pub resolv_conf: Option<ResolvConf>,
    /// The id that its creator has for it.
    #[serde(default)]
    pub key: Option<String>,
    /// A container runtime moves its interface into the sandbox, names it, and sets addresses and routes. Until then the
    /// sandbox is [`HOST`](crate::host::links::HOST).
    #[serde(default)]
    pub handed_over: bool,
    /// Its sandbox is a Docker container, which may be on networks of Docker's own as well.
    #[serde(default)]
    pub beside_docker: bool,
    /// Those of its addresses that the user requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fixed: Vec<IpAddr>,
    /// Limits for what its sandbox sends and receives by it.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
}

/// A sandbox's interface on the host's gateway, by which it gets out of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressLink {
    /// The gateway's network.
    pub network: NetworkId,
    /// The name of the interface in the sandbox.
    pub interface: LinkName,
    /// Its addresses.
    pub addresses: Vec<IpNet>,
    /// Its hardware address.
    pub mac: Mac,
    /// The id by which its links are called, if it was first another endpoint's: that of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<EndpointId>,
}

/// A `resolv.conf` that was written for a sandbox, and what is needed to undo that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvConf {
    /// Its path on the host.
    pub path: String,
    /// Its text before; `None`: there was no file.
    pub before: Option<String>,
    /// The inode of that file: another one at the path is somebody else's, whatever is in it. The device has another
    /// number after each boot.
    #[serde(default)]
    pub inode: Option<u64>,
    /// Its text from then on.
    pub after: String,
}

/// Another endpoint of this host has what one more would claim.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Taken {
    /// A port.
    #[error("cannot publish {port}: endpoint {to} on this host already publishes {by}")]
    Published {
        /// The port.
        port: Published,
        /// The endpoint that has it.
        to: Name,
        /// How that is published.
        by: Published,
    },
    /// The name of an interface in the sandbox.
    #[error(
        "interface name {interface} is already used by endpoint {with} in that network namespace"
    )]
    Interface {
        /// The interface.
        interface: LinkName,
        /// The endpoint that has it.
        with: Name,
    },
    /// The name on the network.
    #[error("endpoint {name} already exists on this host in that network (ID {id})")]
    Name {
        /// The name.
        name: Name,
        /// The endpoint that has it.
        id: EndpointId,
    },
    /// The id of its creator.
    #[error("key {key} is already used by endpoint {with}")]
    Key {
        /// The id.
        key: String,
        /// The endpoint that has it.
        with: Name,
    },
}

/// All endpoints of this host, by id.
pub type Locals = CowMap<EndpointId, Local>;

impl EgressLink {
    /// Its addresses, each with the gateway's network.
    pub fn all_addresses(&self) -> impl Iterator<Item = (NetworkId, IpNet)> {
        self.addresses.iter().map(|net| (self.network, *net))
    }
}

impl Local {
    /// An endpoint without any option.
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
        }
    }

    /// Whether its interface waits on the host for a container runtime.
    pub fn is_waiting(&self) -> bool {
        is_waiting(self.handed_over, &self.netns)
    }

    /// The networks that it is on: its own, and the gateway's.
    pub fn networks(&self) -> impl Iterator<Item = NetworkId> {
        [self.network].into_iter().chain(self.egress_link.iter().map(|out| out.network))
    }

    /// Whether it is on a network, be it the gateway's.
    pub fn is_on(&self, network: NetworkId) -> bool {
        self.networks().any(|on| on == network)
    }

    /// Whether it has an address on its own network.
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|net| net.addr() == address)
    }

    /// The interfaces that it has in its sandbox.
    pub fn interfaces(&self) -> impl Iterator<Item = &LinkName> {
        [&self.interface].into_iter().chain(self.egress_link.iter().map(|out| &out.interface))
    }

    /// All its addresses, each with its network.
    pub fn all_addresses(&self) -> impl Iterator<Item = (NetworkId, IpNet)> {
        let own = self.addresses.iter().map(|net| (self.network, *net));
        own.chain(self.egress_link.iter().flat_map(EgressLink::all_addresses))
    }

    /// Whether it can be beside another one, which has also been `given` ports of services.
    pub(super) fn check_beside(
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

    /// How the user gives it a new address on the network of this name. `is_attached`: it has to be detached first.
    pub fn how_to_reattach(&self, network: &Name, is_attached: bool) -> String {
        let name = &self.name;
        if self.handed_over {
            return format!("Run `docker restart {name}` on the container's host");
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

    /// Its place on its own network.
    pub fn attached(&self) -> Attached {
        Attached {
            netns: self.netns.clone(),
            interface: self.interface.clone(),
            default_route: self.default_route,
            handed_over: self.handed_over,
            beside_docker: self.beside_docker,
        }
    }

    /// Whether ports of the host may lead to it.
    pub(super) fn may_have_ports(&self) -> bool {
        self.backend.is_some() || !self.published.is_empty()
    }

    /// Its row for the other nodes: this host takes tunnelled packets at `tunnels`, of up to `mtu`
    /// bytes.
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
