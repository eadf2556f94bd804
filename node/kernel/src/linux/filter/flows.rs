//! Counts traffic by source and destination on a network's bridge, while a [`FlowCounter`] exists.
//!
//! The table is owned by a socket, so the kernel removes it even if this process is killed. Packets therefore
//! incur no overhead while no client is watching.

use std::{collections::BTreeMap, io, net::IpAddr, path::Path};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::{
        firewall::{Expr, Header, Hook, Kind, Meta, Register, encode_link_name},
        links::Netns,
        overlay::VXLAN,
    },
    records::{NetworkId, from_octets},
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction},
    counting,
    denied::DenialLog,
    encode::register,
    headers::{IpHeader, V4, V6},
    numbers::{BRIDGE, NEWSET, expr},
};
use crate::linux::{
    Namespace,
    attributes::Attributes,
    identity::NamespaceId,
    namespace::{Namespaces, inside},
    open_connections,
    sandboxes::Sandboxes,
    socket::Socket,
};

const TABLE: &str = "netnode-flows";
const TCP: u8 = 6;
/// Offset of the TCP flags. A packet with SYN but without ACK opens a connection.
const TCP_FLAGS_OFFSET: u32 = 13;
const SYN: u8 = 0x02;
const SYN_ACK: u8 = 0x12;

/// The set names and header layout for one IP version.
struct IpVersion {
    ethertype: [u8; 2],
    bytes: &'static str,
    opened: &'static str,
    header: IpHeader,
}

const IP_VERSIONS: [IpVersion; 2] = [
    IpVersion { ethertype: [0x08, 0x00], bytes: "bytes4", opened: "opened4", header: V4 },
    IpVersion { ethertype: [0x86, 0xdd], bytes: "bytes6", opened: "opened6", header: V6 },
];

/// Creates a [`FlowCounter`] for any network on this host.
#[derive(Debug)]
pub struct FlowCounters(Namespaces);

/// Counts the traffic on one network's bridge until dropped.
#[derive(Debug)]
pub struct FlowCounter {
    socket: Socket,
    /// The namespace that contains the table.
    at: NamespaceId,
}

/// The traffic that local endpoints sent from one address to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowCount {
    /// The total size of the IP packets, in bytes.
    pub bytes: u64,
    /// The number of TCP connections opened.
    pub opened: u64,
}

impl FlowCounters {
    /// Uses the network namespaces mounted in `folder`.
    ///
    /// # Errors
    /// The folder's parent doesn't exist, or `/proc` is missing.
    pub fn new(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        Ok(Self(Namespaces::persistent(folder, sandboxes)?))
    }

    /// Reads the packet counts of the chains with which policies deny connections, by chain name.
    ///
    /// # Errors
    /// The namespace doesn't exist, or the kernel can't be read.
    pub fn denied(&self, netns: &Netns) -> io::Result<BTreeMap<String, u64>> {
        let namespace = self.0.open(netns)?;
        super::denied::read(&namespace)
    }

    /// Subscribes to the log of packets that policies deny in a namespace. Reuses the existing subscription `before` if
    /// it belongs to the same namespace.
    ///
    /// # Errors
    /// The namespace doesn't exist, or another program uses netnode's log group.
    pub fn denial_log(&self, netns: &Netns, before: Option<DenialLog>) -> io::Result<DenialLog> {
        let namespace = self.0.open(netns)?;
        let id = NamespaceId::of(&namespace.metadata()?);
        before.filter(|it| it.at == id).map_or_else(|| DenialLog::open(&namespace), Ok)
    }

    /// Makes a network's ingress rules apply to the TCP connections that a container already has at `addresses`.
    ///
    /// # Errors
    /// A namespace no longer exists, or connection tracking can't be read or changed.
    pub fn track_open_connections(
        &self,
        network: NetworkId,
        container: &Namespace,
        addresses: &[IpAddr],
    ) -> io::Result<()> {
        open_connections::track(&self.0.open(&Netns::Network(network))?, container, addresses)
    }

    /// Installs the counting table on a network's bridge.
    ///
    /// # Errors
    /// The network has no bridge on this host, or the kernel is older than Linux 5.12.
    pub fn start(&self, network: NetworkId) -> io::Result<FlowCounter> {
        let netns = self.0.open(&Netns::Network(network))?;
        let mut socket = inside(&netns, Socket::netfilter)??;
        let mut transaction = Transaction::with_owned_table(BRIDGE, TABLE);
        transaction.add_base_chain(counting::CHAIN, Kind::Filter, Hook::Prerouting, 0);
        for version in &IP_VERSIONS {
            for name in [version.bytes, version.opened] {
                let set = counting::set(TABLE, name, &[version.header.field; 2]);
                transaction.push(NEWSET, NLM_F_CREATE, set);
                transaction.append_rule(counting::CHAIN, rule(version, name));
            }
        }
        transaction.commit(&mut socket)?;
        Ok(FlowCounter { socket, at: NamespaceId::of(&netns.metadata()?) })
    }

    /// Whether the counter belongs to the network's current namespace, which may have been recreated.
    pub fn is_of(&self, counter: &FlowCounter, network: NetworkId) -> bool {
        let netns = self.0.open(&Netns::Network(network)).and_then(|netns| netns.metadata());
        netns.is_ok_and(|netns| NamespaceId::of(&netns) == counter.at)
    }
}

impl FlowCounter {
    /// Reads the totals by source and destination.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn read(&mut self) -> io::Result<BTreeMap<(IpAddr, IpAddr), FlowCount>> {
        let mut all: BTreeMap<(IpAddr, IpAddr), FlowCount> = BTreeMap::new();
        for version in &IP_VERSIONS {
            for name in [version.bytes, version.opened] {
                counting::read(&mut self.socket, BRIDGE, (TABLE, name), |key, bytes, packets| {
                    let Some(pair) = decode_address_pair(key) else { return };
                    let count = all.entry(pair).or_default();
                    if name == version.bytes {
                        count.bytes = bytes;
                    } else {
                        count.opened = packets;
                    }
                })?;
            }
        }
        Ok(all)
    }
}

/// Builds the rule for the set `name`, which counts either all packets from local endpoints or only their SYNs.
fn rule(version: &IpVersion, name: &str) -> RuleBuilder {
    let ethertype = Attributes::default().number(expr::META_KEY, expr::PROTOCOL);
    // Skip frames that arrive through the VXLAN tunnel, because the sending host has already counted them.
    let mut rule = RuleBuilder::default()
        .match_meta(Meta::InLink, false, &encode_link_name(VXLAN))
        .raw(("meta", ethertype.number(expr::META_DREG, register(SCRATCH))))
        .compare(true, &version.ethertype);
    if name == version.opened {
        rule = rule
            .match_meta(Meta::Protocol, true, &[TCP])
            .load(Header::Transport, TCP_FLAGS_OFFSET, 1, SCRATCH)
            .expr(&Expr::Mask(SCRATCH, vec![SYN_ACK]))
            .compare(true, &[SYN]);
    }
    let IpHeader { source, destination, length, .. } = version.header;
    // The key is both addresses, in consecutive registers of four bytes each.
    let after_source = Register(SCRATCH.0 + u8::try_from(length / 4).unwrap_or_default());
    rule.load(Header::Network, source, length, SCRATCH)
        .load(Header::Network, destination, length, after_source)
        .raw(counting::count(name, SCRATCH))
}

/// Decodes a set key into its source and destination addresses.
fn decode_address_pair(key: &[u8]) -> Option<(IpAddr, IpAddr)> {
    let (from, to) = key.split_at(key.len() / 2);
    from_octets(from).zip(from_octets(to))
}
