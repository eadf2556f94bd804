//! Dumps the links of a namespace, and decodes their attributes on demand.
//!
//! Never decode a whole dump at once. A decoded link is many times larger than its encoding, and a host may
//! have thousands. glibc's allocator would retain that memory in every thread that has read a dump.

use std::io;

use netlink_packet_core::{NLM_F_REQUEST, Parseable};
use netlink_packet_route::link::LinkMessage;
use netnode_plan::{host::links::Mark, records::LinkName};
use nix::libc::{
    IFF_UP, IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_EXT_MASK, IFLA_GROUP, IFLA_IFALIAS, IFLA_IFNAME,
    IFLA_LINK, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU, IFLA_OPERSTATE, RTM_GETLINK,
};

use super::{
    GROUP,
    attributes::{AttributeReader, Attributes},
    socket::{RawMessage, Socket},
};

/// Size of `struct ifinfomsg`.
const HEADER_LEN: usize = 16;
/// Offsets of the index and flags in `struct ifinfomsg`.
const INDEX_OFFSET: usize = 4;
const FLAGS_OFFSET: usize = 8;
/// `RTEXT_FILTER_SKIP_STATS`: the kernel need not sum up the counters of all CPUs.
const SKIP_STATS: u32 = 1 << 3;
/// The attributes that [`RawLink::decode`] decodes.
const DECODED_ATTRIBUTES: [u16; 6] =
    [IFLA_ADDRESS, IFLA_MASTER, IFLA_LINK, IFLA_LINKINFO, IFLA_OPERSTATE, IFLA_AF_SPEC];

/// A link as the kernel encodes it: `struct ifinfomsg` and attributes.
pub(super) struct RawLink(Vec<u8>);

/// All links in the namespace of a socket.
pub(super) fn dump(socket: &mut Socket) -> io::Result<Vec<RawLink>> {
    let filter = Attributes::default().bytes(IFLA_EXT_MASK, &SKIP_STATS.to_ne_bytes());
    let body = [vec![0; HEADER_LEN], filter.end()].concat();
    let found = socket.dump_raw(&RawMessage { kind: RTM_GETLINK, flags: NLM_F_REQUEST, body })?;
    Ok(found.into_iter().map(RawLink).collect())
}

impl RawLink {
    /// Copies a link from the body of a netlink notification.
    pub(super) fn from_bytes(body: &[u8]) -> Self {
        Self(body.to_vec())
    }

    /// Whether the message only reports the state of a bridge port (`AF_BRIDGE`). Changes to the link itself
    /// are reported separately.
    pub(super) fn is_bridge_port_notice(&self) -> bool {
        self.0.first().is_some_and(|family| i32::from(*family) == nix::libc::AF_BRIDGE)
    }

    pub(super) fn index(&self) -> u32 {
        read_u32(self.0.get(INDEX_OFFSET..))
    }

    pub(super) fn is_up(&self) -> bool {
        read_u32(self.0.get(FLAGS_OFFSET..)) & IFF_UP.cast_unsigned() != 0
    }

    pub(super) fn name(&self) -> Option<LinkName> {
        LinkName::new(self.attributes().text(IFLA_IFNAME)?).ok()
    }

    pub(super) fn mtu(&self) -> u32 {
        read_u32(self.attributes().get(IFLA_MTU))
    }

    pub(super) fn group(&self) -> u32 {
        read_u32(self.attributes().get(IFLA_GROUP))
    }

    /// The ownership mark in the link's alias.
    pub(super) fn alias_mark(&self) -> Option<Mark> {
        self.attributes().text(IFLA_IFALIAS)?.parse().ok()
    }

    /// Returns the ownership mark if netnode created the link. If netnode was killed while creating it, the link has
    /// netnode's link group but no alias yet.
    pub(super) fn mark(&self) -> Option<Mark> {
        self.alias_mark().or_else(|| (self.group() == GROUP).then_some(Mark::UNFINISHED))
    }

    /// Decodes the attributes in [`DECODED_ATTRIBUTES`].
    pub(super) fn decode(&self) -> Option<LinkMessage> {
        let wanted = self.attributes().all().filter(|(kind, _)| DECODED_ATTRIBUTES.contains(kind));
        let wanted =
            wanted.fold(Attributes::default(), |all, (kind, value)| all.bytes(kind, value));
        LinkMessage::parse([self.0.get(..HEADER_LEN)?, &wanted.end()].concat().as_slice()).ok()
    }

    /// The value of a 32-bit attribute.
    pub(super) fn number(&self, kind: u16) -> Option<u32> {
        self.attributes().get(kind).map(|bytes| read_u32(Some(bytes)))
    }

    pub(super) fn attributes(&self) -> AttributeReader<'_> {
        AttributeReader(self.0.get(HEADER_LEN..).unwrap_or_default())
    }
}

/// Reads a native-endian `u32`, or returns 0 if the bytes are missing or too short.
fn read_u32(bytes: Option<&[u8]>) -> u32 {
    bytes.and_then(<[u8]>::first_chunk).copied().map_or(0, u32::from_ne_bytes)
}
