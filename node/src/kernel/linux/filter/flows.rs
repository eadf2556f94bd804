//! Counts who talks to whom on a network's bridge, for as long as somebody holds the [`FlowCounter`].
//!
//! The table belongs to its socket: the kernel removes both together, also if this process is killed. So nothing is
//! counted, and no packet takes longer, when nobody asks.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::{
    host::{links::Netns, overlay::VXLAN},
    records::NetworkId,
};

use super::{
    batch, body, message,
    numbers::{
        BATCH_BEGIN, BATCH_END, BRIDGE, GETSETELEM, LIST_ELEM, NEWCHAIN, NEWRULE, NEWSET, NEWTABLE,
        chain, data, dynset, expr, rule, set, table,
    },
};
use crate::kernel::linux::{
    attributes::{Attributes, Read},
    identity::NamespaceId,
    namespace::{Namespaces, inside},
    sandboxes::Sandboxes,
    socket::Socket,
};

const NAME: &str = "netnode-flows";
/// Pairs of addresses that are counted at a time; further ones are not.
const MAX_PAIRS: u32 = 65_535;
/// How long a pair is remembered without a packet, in milliseconds.
const MEMORY_MS: u64 = 60_000;
const TCP: u8 = 6;
/// Offset of TCP's flags, and the flags SYN and ACK: a packet with the first alone begins a connection.
const TCP_FLAGS: u32 = 13;
const SYN: u8 = 0x02;
const SYN_ACK: u8 = 0x12;

/// A version of IP, and what a rule needs of it.
struct Version {
    /// The type of frames with it.
    ethertype: [u8; 2],
    bytes: &'static str,
    opened: &'static str,
    /// Offset of the source address, which the destination follows.
    source: u32,
    length: u32,
    /// The registers for both.
    registers: [u32; 2],
}

const VERSIONS: [Version; 2] = [
    Version {
        ethertype: [0x08, 0x00],
        bytes: "bytes4",
        opened: "opened4",
        source: 12,
        length: 4,
        registers: [8, 9],
    },
    Version {
        ethertype: [0x86, 0xdd],
        bytes: "bytes6",
        opened: "opened6",
        source: 8,
        length: 16,
        registers: [1, 2],
    },
];

/// Counts on the bridges of networks.
#[derive(Debug)]
pub struct FlowCounters(Namespaces);

/// Counts on one bridge, until it is dropped.
#[derive(Debug)]
pub struct FlowCounter {
    socket: Socket,
    /// The namespace that it counts in.
    at: NamespaceId,
}

/// What endpoints of this host sent from one address to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowCount {
    /// Bytes of IP packets.
    pub bytes: u64,
    /// TCP connections begun.
    pub opened: u64,
}

impl FlowCounters {
    /// The namespaces are in this folder.
    ///
    /// # Errors
    /// The folder's parent doesn't exist, or `/proc` is missing.
    pub fn new(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        let host = File::open("/proc/self/ns/net")?;
        Ok(Self(Namespaces::lasting(host, folder, sandboxes)?))
    }

    /// Begins to count.
    ///
    /// # Errors
    /// The network has no bridge on this host, or the kernel is older than Linux 5.12.
    pub fn start(&self, network: NetworkId) -> io::Result<FlowCounter> {
        let there = self.0.open(&Netns::Network(network))?;
        let mut socket = inside(&there, Socket::netfilter)??;
        let new = |kind, flags, attributes: Attributes| {
            message(kind, NLM_F_CREATE | flags, BRIDGE, &attributes.end())
        };
        let owned =
            Attributes::default().text(table::NAME, NAME).number(table::FLAGS, table::OWNER);
        let hook = Attributes::default().number(chain::HOOKNUM, 0).signed(chain::PRIORITY, 0);
        let chain = Attributes::default()
            .text(chain::TABLE, NAME)
            .text(chain::NAME, "frames")
            .nest(chain::HOOK, hook)
            .text(chain::TYPE, "filter");
        let mut messages = vec![
            batch(BATCH_BEGIN, &[]),
            new(NEWTABLE, NLM_F_EXCL, owned),
            new(NEWCHAIN, 0, chain),
        ];
        for version in &VERSIONS {
            for (id, name) in (1..).zip([version.bytes, version.opened]) {
                messages.push(new(NEWSET, 0, pairs(version, name, id)));
                messages.push(new(NEWRULE, NLM_F_APPEND, counting(version, name)));
            }
        }
        messages.push(batch(BATCH_END, &[]));
        socket.transact(messages)?;
        Ok(FlowCounter { socket, at: NamespaceId::of(&there.metadata()?) })
    }

    /// Whether a counter counts in the namespace that a network has now: it may have been made anew.
    pub fn is_of(&self, counter: &FlowCounter, network: NetworkId) -> bool {
        let there = self.0.open(&Netns::Network(network)).and_then(|there| there.metadata());
        there.is_ok_and(|there| NamespaceId::of(&there) == counter.at)
    }
}

impl FlowCounter {
    /// What was counted so far, by source and destination.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn read(&mut self) -> io::Result<BTreeMap<(IpAddr, IpAddr), FlowCount>> {
        let mut all: BTreeMap<(IpAddr, IpAddr), FlowCount> = BTreeMap::new();
        for version in &VERSIONS {
            for name in [version.bytes, version.opened] {
                let which =
                    Attributes::default().text(set::LIST_TABLE, NAME).text(set::LIST_SET, name);
                self.socket.stream_raw(message(GETSETELEM, 0, BRIDGE, &which.end()), |part| {
                    let list = body(part).and_then(|read| read.nested(set::LIST_ELEMENTS));
                    for (_, element) in list.into_iter().flat_map(Read::all) {
                        let Some((pair, bytes, packets)) = counted(Read(element)) else { continue };
                        let count = all.entry(pair).or_default();
                        if name == version.bytes {
                            count.bytes = bytes;
                        } else {
                            count.opened = packets;
                        }
                    }
                })?;
            }
        }
        Ok(all)
    }
}

/// A set of pairs of addresses.
fn pairs(version: &Version, name: &str, id: u32) -> Attributes {
    Attributes::default()
        .text(set::TABLE, NAME)
        .text(set::NAME, name)
        .number(set::FLAGS, set::TIMED | set::DYNAMIC)
        .number(set::KEY_TYPE, 0)
        .number(set::KEY_LEN, version.length * 2)
        .number(set::ID, id)
        .nest(set::DESCRIPTION, Attributes::default().number(set::SIZE, MAX_PAIRS))
        .bytes(set::TIMEOUT, &MEMORY_MS.to_be_bytes())
}

/// The rule that counts in a set: every packet that comes from an endpoint, or those that open a connection.
fn counting(version: &Version, name: &str) -> Attributes {
    let new = Attributes::default;
    let meta = |key| ("meta", new().number(expr::META_KEY, key).number(expr::META_DREG, 1));
    let is = |operation, value: &[u8]| {
        let what = new().number(expr::CMP_SREG, 1).number(expr::CMP_OP, operation);
        ("cmp", what.nest(expr::CMP_DATA, new().bytes(data::VALUE, value)))
    };
    let load = |base, offset, length, into| {
        let what = new().number(expr::PAYLOAD_DREG, into).number(expr::PAYLOAD_BASE, base);
        ("payload", what.number(expr::PAYLOAD_OFFSET, offset).number(expr::PAYLOAD_LEN, length))
    };
    // Frames of other hosts come by the tunnel, and are counted there.
    let mut tunnel = VXLAN.as_bytes().to_vec();
    tunnel.resize(16, 0);
    let mut all = vec![
        meta(expr::IIFNAME),
        is(expr::NEQ, &tunnel),
        meta(expr::PROTOCOL),
        is(expr::EQ, &version.ethertype),
    ];
    if name == version.opened {
        let mask = new()
            .number(expr::BITWISE_SREG, 1)
            .number(expr::BITWISE_DREG, 1)
            .number(expr::BITWISE_LEN, 1)
            .nest(expr::BITWISE_MASK, new().bytes(data::VALUE, &[SYN_ACK]))
            .nest(expr::BITWISE_XOR, new().bytes(data::VALUE, &[0]));
        all.extend([
            meta(expr::L4PROTO),
            is(expr::EQ, &[TCP]),
            load(expr::TRANSPORT_HEADER, TCP_FLAGS, 1, 1),
            ("bitwise", mask),
            is(expr::EQ, &[SYN]),
        ]);
    }
    let [source, destination] = version.registers;
    let counter = new().text(expr::NAME, "counter").nest(expr::DATA, new());
    let update = new()
        .text(dynset::SET, name)
        .number(dynset::OPERATION, dynset::UPDATE)
        .number(dynset::KEY, source)
        .nest(dynset::EXPRESSION, counter);
    all.extend([
        load(expr::NETWORK_HEADER, version.source, version.length, source),
        load(expr::NETWORK_HEADER, version.source + version.length, version.length, destination),
        ("dynset", update),
    ]);
    let list = all.into_iter().fold(new(), |list, (name, inner)| {
        list.nest(LIST_ELEM, new().text(expr::NAME, name).nest(expr::DATA, inner))
    });
    new().text(rule::TABLE, NAME).text(rule::CHAIN, "frames").nest(rule::EXPRESSIONS, list)
}

/// The addresses of an element, and its bytes and packets.
fn counted(element: Read<'_>) -> Option<((IpAddr, IpAddr), u64, u64)> {
    let key = element.nested(set::ELEM_KEY)?.get(data::VALUE)?;
    let pair = match key.len() {
        8 => {
            let (from, to) = (key.first_chunk::<4>()?, key.last_chunk::<4>()?);
            (Ipv4Addr::from(*from).into(), Ipv4Addr::from(*to).into())
        }
        32 => {
            let (from, to) = (key.first_chunk::<16>()?, key.last_chunk::<16>()?);
            (Ipv6Addr::from(*from).into(), Ipv6Addr::from(*to).into())
        }
        _ => return None,
    };
    let counter = element.nested(set::ELEM_EXPRESSION)?.nested(expr::DATA)?;
    let number = |kind| counter.get(kind)?.try_into().ok().map(u64::from_be_bytes);
    Some((pair, number(expr::COUNTER_BYTES)?, number(expr::COUNTER_PACKETS)?))
}
