//! Counts traffic by source and destination on a network's bridge, or at a container's published ports, while a
//! [`FlowCounter`] exists.
//!
//! The table is owned by a socket, so the kernel removes it even if this process is killed. Packets therefore
//! incur no overhead while no client is watching.

use std::{collections::BTreeMap, io, net::IpAddr, ops::RangeInclusive, path::Path};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::{
        firewall::{
            Expr, Header, Hook, Kind, Meta, PROBE_PORTS, Register, Verdict, encode_link_name,
        },
        links::Netns,
        overlay::VXLAN,
        publish::Published,
    },
    records::{NetworkId, from_octets},
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction},
    counting,
    denied::DenialLog,
    encode::register,
    headers::{DESTINATION_PORT, IpHeader, SOURCE_PORT, V4, V6},
    numbers::{BRIDGE, INET, NEWSET, expr},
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
/// The chain that counts a container's replies from its published ports.
const REPLIES_CHAIN: &str = "replies";
const ICMP: u8 = 1;
const TCP: u8 = 6;
const ICMPV6: u8 = 58;
/// Offsets of the sequence and acknowledgement numbers in a TCP header.
const TCP_SEQUENCE_OFFSET: u32 = 4;
const TCP_ACK_OFFSET: u32 = 8;
/// Offsets of the identifier and the sequence number in a ping.
const PING_ID_OFFSET: u32 = 4;
const PING_SEQUENCE_OFFSET: u32 = 6;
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

/// Counts the traffic on one network's bridge, or at one container's published ports, until dropped.
#[derive(Debug)]
pub struct FlowCounter {
    socket: Socket,
    /// The family of the table.
    family: u8,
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
        add_sets(&mut transaction);
        for rule in probe_rules() {
            transaction.append_rule(counting::CHAIN, rule);
        }
        for version in &IP_VERSIONS {
            for name in [version.bytes, version.opened] {
                transaction.append_rule(counting::CHAIN, bridge_rule(version, name));
            }
        }
        transaction.commit(&mut socket)?;
        Ok(FlowCounter { socket, family: BRIDGE, at: NamespaceId::of(&netns.metadata()?) })
    }

    /// Whether the counter belongs to the network's current namespace, which may have been recreated.
    pub fn is_of(&self, counter: &FlowCounter, network: NetworkId) -> bool {
        let netns = self.0.open(&Netns::Network(network)).and_then(|netns| netns.metadata());
        netns.is_ok_and(|netns| NamespaceId::of(&netns) == counter.at)
    }
}

impl FlowCounter {
    /// Installs a table in a container that counts the traffic of the container's side of `ports`. All clients count as
    /// the unspecified address, so that any number of them fits into the sets.
    ///
    /// # Errors
    /// The container already has such a table, or the kernel is older than Linux 5.12.
    pub fn start_published(container: &Namespace, ports: &[Published]) -> io::Result<Self> {
        let mut socket = inside(&container.file, Socket::netfilter)??;
        let mut transaction = Transaction::with_owned_table(INET, TABLE);
        transaction.add_base_chain(counting::CHAIN, Kind::Filter, Hook::Input, 0);
        transaction.add_base_chain(REPLIES_CHAIN, Kind::Filter, Hook::Output, 0);
        add_sets(&mut transaction);
        for version in &IP_VERSIONS {
            for port in ports {
                transaction
                    .append_rule(counting::CHAIN, request_rule(version, version.opened, port));
                transaction
                    .append_rule(counting::CHAIN, request_rule(version, version.bytes, port));
                transaction.append_rule(REPLIES_CHAIN, reply_rule(version, port));
            }
        }
        transaction.commit(&mut socket)?;
        Ok(Self { socket, family: INET, at: container.id() })
    }

    /// Whether the counter's table is in this namespace.
    pub fn is_in(&self, container: &Namespace) -> bool {
        self.at == container.id()
    }

    /// Reads the totals by source and destination.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn read(&mut self) -> io::Result<BTreeMap<(IpAddr, IpAddr), FlowCount>> {
        let mut all: BTreeMap<(IpAddr, IpAddr), FlowCount> = BTreeMap::new();
        for version in &IP_VERSIONS {
            for name in [version.bytes, version.opened] {
                counting::read(
                    &mut self.socket,
                    self.family,
                    (TABLE, name),
                    |key, bytes, packets| {
                        let Some(pair) = decode_address_pair(key) else { return };
                        let count = all.entry(pair).or_default();
                        if name == version.bytes {
                            count.bytes = bytes;
                        } else {
                            count.opened = packets;
                        }
                    },
                )?;
            }
        }
        Ok(all)
    }
}

fn add_sets(transaction: &mut Transaction) {
    for version in &IP_VERSIONS {
        for name in [version.bytes, version.opened] {
            let set = counting::set(TABLE, name, &[version.header.field; 2]);
            transaction.push(NEWSET, NLM_F_CREATE, set);
        }
    }
}

/// Builds the rules that leave out the probes that netnode sends from containers, and their answers. A user's
/// connection may have the same port, so the rules also match the probes' fixed sequence numbers.
fn probe_rules() -> [RuleBuilder; 5] {
    let probe = |protocol, port_offset, number_offset, number: &[u8]| {
        let rule = RuleBuilder::default().match_meta(Meta::Protocol, true, &[protocol]);
        match_ports(rule, port_offset, PROBE_PORTS.start..=PROBE_PORTS.end - 1)
            .match_transport(number_offset, number)
            .expr(&Expr::Verdict(Verdict::Accept))
    };
    [
        // The SYN, its answer, and the reset that ends the handshake.
        probe(TCP, SOURCE_PORT, TCP_SEQUENCE_OFFSET, &0_u32.to_be_bytes()),
        probe(TCP, DESTINATION_PORT, TCP_ACK_OFFSET, &1_u32.to_be_bytes()),
        probe(TCP, SOURCE_PORT, TCP_SEQUENCE_OFFSET, &1_u32.to_be_bytes()),
        probe(ICMP, PING_ID_OFFSET, PING_SEQUENCE_OFFSET, &1_u16.to_be_bytes()),
        probe(ICMPV6, PING_ID_OFFSET, PING_SEQUENCE_OFFSET, &1_u16.to_be_bytes()),
    ]
}

/// Builds the rule that counts the packets from local endpoints in the set `name`.
fn bridge_rule(version: &IpVersion, name: &str) -> RuleBuilder {
    // Skip frames that arrive through the VXLAN tunnel, because the sending host has already counted them.
    let rule = version.select(name).match_meta(Meta::InLink, false, &encode_link_name(VXLAN));
    let IpHeader { source, destination, length, .. } = version.header;
    rule.load(Header::Network, source, length, SCRATCH)
        .load(Header::Network, destination, length, version.destination_register())
        .raw(counting::count(name, SCRATCH))
}

/// Builds the rule that counts the packets to a published port in the set `name`.
fn request_rule(version: &IpVersion, name: &str, port: &Published) -> RuleBuilder {
    let IpHeader { destination, length, .. } = version.header;
    match_published(version.select(name), DESTINATION_PORT, port)
        .expr(&version.load_unspecified(SCRATCH))
        .load(Header::Network, destination, length, version.destination_register())
        .raw(counting::count(name, SCRATCH))
}

/// Builds the rule that counts the packets from a published port.
fn reply_rule(version: &IpVersion, port: &Published) -> RuleBuilder {
    let IpHeader { source, length, .. } = version.header;
    match_published(version.select(version.bytes), SOURCE_PORT, port)
        .load(Header::Network, source, length, SCRATCH)
        .expr(&version.load_unspecified(version.destination_register()))
        .raw(counting::count(version.bytes, SCRATCH))
}

fn match_published(rule: RuleBuilder, offset: u32, port: &Published) -> RuleBuilder {
    let last = port.to.saturating_add(port.front.count.saturating_sub(1));
    let rule = rule.match_meta(Meta::Protocol, true, &[port.front.protocol.number()]);
    match_ports(rule, offset, port.to..=last)
}

fn match_ports(rule: RuleBuilder, offset: u32, ports: RangeInclusive<u16>) -> RuleBuilder {
    let (first, last) = ports.into_inner();
    rule.load(Header::Transport, offset, 2, SCRATCH).expr(&Expr::Between {
        from: SCRATCH,
        first,
        last,
    })
}

impl IpVersion {
    /// Starts a rule for the set `name`, which counts either all packets of this version or only their SYNs.
    fn select(&self, name: &str) -> RuleBuilder {
        let ethertype = Attributes::default().number(expr::META_KEY, expr::PROTOCOL);
        let rule = RuleBuilder::default()
            .raw(("meta", ethertype.number(expr::META_DREG, register(SCRATCH))))
            .compare(true, &self.ethertype);
        if name != self.opened {
            return rule;
        }
        rule.match_meta(Meta::Protocol, true, &[TCP])
            .load(Header::Transport, TCP_FLAGS_OFFSET, 1, SCRATCH)
            .expr(&Expr::Mask(SCRATCH, vec![SYN_ACK]))
            .compare(true, &[SYN])
    }

    /// A set's key is both addresses, in consecutive registers of four bytes each.
    fn destination_register(&self) -> Register {
        Register(SCRATCH.0 + u8::try_from(self.header.length / 4).unwrap_or_default())
    }

    fn load_unspecified(&self, into: Register) -> Expr {
        Expr::Immediate((0..self.header.length).map(|_| 0).collect(), into)
    }
}

/// Decodes a set key into its source and destination addresses.
fn decode_address_pair(key: &[u8]) -> Option<(IpAddr, IpAddr)> {
    let (from, to) = key.split_at(key.len() / 2);
    from_octets(from).zip(from_octets(to))
}
