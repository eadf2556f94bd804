//! The actions that the reconciler applies to the kernel. Each action is safe to repeat.

use alloc::{boxed::Box, collections::BTreeSet, vec::Vec};
use core::{fmt, net::IpAddr};

use ipnet::IpNet;

use super::{ArpForm, Neighbour};
use crate::{
    host::{
        firewall::{ConntrackFlush, Edits},
        lb::Balance,
        links::{Implied, Link, Mark, Netns, Port, Route, Setting},
        policy,
    },
    records::{LinkName, Mac, NetworkId},
};

/// One change to the kernel's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Creates a network's namespace.
    AddNamespace(NetworkId),
    /// Removes a network's namespace with everything in it.
    RemoveNamespace(NetworkId),
    /// Creates a link, still down, with its MAC address and MTU. [`Action::Change`] sets the rest.
    AddLink {
        /// The namespace in which to create the link.
        at: Netns,
        /// The link's name.
        name: LinkName,
        /// The link's type and initial properties.
        link: Box<Link>,
    },
    /// Removes a link.
    RemoveLink {
        /// The link's namespace.
        at: Netns,
        /// The link's name.
        name: LinkName,
    },
    /// Changes one property or entry of a link.
    Change {
        /// The link's namespace.
        at: Netns,
        /// The link's name.
        name: LinkName,
        /// The change to apply.
        change: LinkChange,
    },
    /// Changes our nftables tables in one transaction.
    Filter {
        /// The namespace of the tables.
        at: Netns,
        /// The ruleset generation that the edits were planned for.
        generation: u32,
        /// Edits of each table.
        edits: Edits,
    },
    /// Changes the host's policy routing.
    Policy(policy::PolicyChange),
    /// Flushes the stale conntrack entries of connections to virtual IPs. An entry is stale if it was never translated
    /// to a backend, or if its backend's existing connections must be closed.
    EndFlows {
        /// The namespace whose entries are flushed.
        at: Netns,
        /// The load balancing state of each network.
        balances: Vec<Balance>,
        /// The virtual IPs that have been removed from the load balancer.
        gone: BTreeSet<IpAddr>,
    },
    /// Flushes the conntrack entries whose NAT translation doesn't match the host's current published ports.
    FlushConntrack {
        /// The namespace whose entries are flushed.
        at: Netns,
        /// Decides which entries stay.
        flush: Box<ConntrackFlush>,
    },
}

// Joining a network takes three actions for each remote endpoint, so large fields must be boxed.
const _: () = assert!(size_of::<Action>() <= 160);

impl Action {
    /// The path of the sandbox in which this step changes a link.
    pub fn sandbox(&self) -> Option<&str> {
        match self {
            Self::AddLink { at: Netns::Sandbox(path), .. }
            | Self::RemoveLink { at: Netns::Sandbox(path), .. }
            | Self::Change { at: Netns::Sandbox(path), .. } => Some(path),
            _ => None,
        }
    }

    /// Whether the action removes a forwarding or neighbour entry.
    pub fn is_removal(&self) -> bool {
        let Self::Change { change, .. } = self else { return false };
        matches!(
            change,
            LinkChange::RemoveFdbRemote(_)
                | LinkChange::RemoveFdbLocal(_)
                | LinkChange::RemoveNeighbour(_)
        )
    }

    /// Whether the action changes a forwarding database entry or a neighbour entry, either on this host or, through an
    /// announcement, in the caches of neighbours.
    pub fn is_entry(&self) -> bool {
        let Self::Change { change, .. } = self else { return false };
        matches!(
            change,
            LinkChange::PutFdbRemote(..)
                | LinkChange::RemoveFdbRemote(..)
                | LinkChange::PutFdbLocal(..)
                | LinkChange::RemoveFdbLocal(..)
                | LinkChange::PutNeighbour(..)
                | LinkChange::RemoveNeighbour(..)
                | LinkChange::CorrectNeighbour(..)
                | LinkChange::Announce(..)
        )
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddNamespace(network) => write!(f, "create {}", Netns::Network(*network)),
            Self::RemoveNamespace(network) => write!(f, "remove {}", Netns::Network(*network)),
            Self::AddLink { at, name, .. } => write!(f, "create interface {name} in {at}"),
            Self::RemoveLink { at, name } => write!(f, "remove interface {name} from {at}"),
            Self::Change { at, name, change } => write!(f, "{change} on interface {name} in {at}"),
            // Don't list the edits, because there may be thousands.
            Self::Filter { at, .. } => write!(f, "update the nftables rules in {at}"),
            Self::Policy(_) => f.write_str("update the host's routing rules"),
            Self::EndFlows { at, .. } => {
                write!(f, "flush connections to removed backends in {at}")
            }
            Self::FlushConntrack { at, .. } => {
                write!(f, "flush stale connections to published ports in {at}")
            }
        }
    }
}

/// A change to a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// Sets the interface alias (`ifalias`), in which netnode records that it manages the link.
    Mark(Mark),
    /// Sets a sysctl. Skipped if the kernel does not support it.
    Setting(Setting, u32),
    /// Sets the MTU in bytes.
    Mtu(u32),
    /// Sets the MAC address.
    Mac(Mac),
    /// Sets the master bridge, or detaches the link if `None`.
    PortOf(Option<LinkName>),
    /// Sets the bridge port flags.
    Port(Port),
    /// Sets the link up.
    Up,
    /// Adds an address.
    AddAddress(IpNet),
    /// Removes an address.
    RemoveAddress(IpNet),
    /// Restores a kernel-generated route or address.
    Restore(Implied),
    /// Adds a route.
    PutRoute(Route),
    /// Removes a route.
    RemoveRoute(Route),
    /// Adds a route to the table with this number.
    PutTableRoute(u32, Route),
    /// Removes a route from the table with this number.
    RemoveTableRoute(u32, Route),
    /// Adds an `ip rule` that sends packets from this source address to the routing table for replies. With `None`, the
    /// rule instead catches IPv6 datagrams that have no other route, because a UDP server that listens on all addresses
    /// replies without setting a source address.
    ///
    /// The rules outlive the link, but have no effect once the table is empty.
    AddReplyRule(Option<IpAddr>),
    /// Sets the VXLAN forwarding entry of a MAC address: the remote host to tunnel to.
    PutFdbRemote(Mac, IpAddr),
    /// Removes the VXLAN forwarding entry of a MAC address.
    RemoveFdbRemote(Mac),
    /// Points the bridge's forwarding entry for a MAC address to this port, moving it from another port if
    /// necessary.
    PutFdbLocal(Mac),
    /// Removes the bridge's forwarding entry of a MAC address.
    RemoveFdbLocal(Mac),
    /// Sets the neighbour entry of an IP address.
    PutNeighbour(IpAddr, Mac),
    /// Removes the neighbour entry of an IP address.
    RemoveNeighbour(IpAddr),
    /// Corrects the neighbour entry that the host learnt for an address, if there is one.
    CorrectNeighbour(IpAddr, Mac),
    /// Announces these addresses on the link, by ARP and neighbour advertisements.
    Announce(Vec<Neighbour>, ArpForm),
}

impl fmt::Display for LinkChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mark(_) => f.write_str("set the alias"),
            Self::Setting(setting, value) => write!(f, "set {setting:?} to {value}"),
            Self::Mtu(mtu) => write!(f, "set MTU {mtu}"),
            Self::Mac(mac) => write!(f, "set MAC address {mac}"),
            Self::PortOf(Some(bridge)) => write!(f, "set master bridge {bridge}"),
            Self::PortOf(None) => f.write_str("clear the master bridge"),
            Self::Port(_) => f.write_str("set the bridge port flags"),
            Self::Up => f.write_str("bring up the link"),
            Self::AddAddress(net) => write!(f, "add address {net}"),
            Self::RemoveAddress(net) => write!(f, "remove address {net}"),
            Self::Restore(lost) => write!(f, "restore {lost}"),
            Self::PutRoute(route) => write!(f, "add the route to {}", route.to),
            Self::RemoveRoute(route) => write!(f, "remove the route to {}", route.to),
            Self::PutTableRoute(table, _) => write!(f, "add a route to table {table}"),
            Self::RemoveTableRoute(table, _) => write!(f, "remove a route from table {table}"),
            Self::AddReplyRule(_) => f.write_str("add the routing rule for replies"),
            Self::PutFdbRemote(mac, to) => write!(f, "point forwarding entry {mac} to {to}"),
            Self::PutFdbLocal(mac) => write!(f, "add forwarding entry {mac}"),
            Self::RemoveFdbRemote(mac) | Self::RemoveFdbLocal(mac) => {
                write!(f, "remove forwarding entry {mac}")
            }
            Self::PutNeighbour(address, _) => write!(f, "add neighbour entry {address}"),
            Self::RemoveNeighbour(address) => write!(f, "remove neighbour entry {address}"),
            Self::CorrectNeighbour(address, _) => write!(f, "update neighbour entry {address}"),
            Self::Announce(..) => f.write_str("announce addresses to neighbours"),
        }
    }
}
