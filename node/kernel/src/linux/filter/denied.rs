//! Reads the counters and the log of connection attempts that network policies have denied.
//!
//! The kernel sends logged packets to a netlink socket (`nfnetlink_log`), and discards them if there is none.

use std::{collections::BTreeMap, fs::File, io, net::IpAddr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use netnode_plan::{
    host::firewall::{DeniedPath, TABLE},
    records::{EndpointId, Protocol},
};
use nix::errno::Errno;
use tokio::io::{Interest, unix::AsyncFd};

use super::{
    body, dump,
    numbers::{BRIDGE, GETRULE, INET, UNSPEC, expr, rule},
};
use crate::linux::{
    attributes::{AttributeReader, Attributes},
    identity::NamespaceId,
    namespace::inside,
    socket::{RawMessage, Socket},
};

/// The `nfnetlink_log` group number to which our rules log denied packets: "nn" in ASCII.
const GROUP: [u8; 2] = *b"nn";
/// The number of packets that one rule may log per second, and in a burst.
const PACKETS_PER_SECOND: u64 = 20;
const BURST: u32 = 200;
/// The number of bytes copied from each logged packet, which is enough for the largest IPv4 header and both ports.
const HEADERS_LEN: u32 = 64;
/// The message that configures a group (`NFNL_SUBSYS_ULOG`, `NFULNL_MSG_CONFIG`), and its attributes.
const CONFIGURE: u16 = 4 << 8 | 1;
const COMMAND: u16 = 1;
const MODE: u16 = 2;
const QUEUE_THRESHOLD: u16 = 5;
const BIND: u8 = 1;
const COPY_PACKET: u8 = 2;
/// The attributes of a logged packet.
const PAYLOAD: u16 = 9;
const PREFIX: u16 = 10;

/// Receives the log of packets that network policies deny in one namespace. Its socket keeps that namespace alive.
#[derive(Debug)]
pub struct DenialLog {
    socket: AsyncFd<Socket>,
    pub(super) at: NamespaceId,
}

/// The first packet of a denied connection, or its retransmission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeniedPacket {
    /// The endpoint whose rules denied the packet.
    pub endpoint: EndpointId,
    /// The path of the denied connection: over an overlay, through a published port, or outbound.
    pub path: DeniedPath,
    /// The client's address.
    pub from: IpAddr,
    /// The server's address.
    pub to: IpAddr,
    /// The server's port, or `None` for protocols such as ICMP.
    pub port: Option<(Protocol, u16)>,
}

impl DenialLog {
    pub(super) fn open(namespace: &File) -> io::Result<Self> {
        let mut socket = inside(namespace, Socket::netfilter)??;
        let mode = [&HEADERS_LEN.to_be_bytes()[..], &[COPY_PACKET, 0]].concat();
        let settings = Attributes::default().bytes(COMMAND, &[BIND]).bytes(MODE, &mode);
        let body = [&[UNSPEC, 0][..], &GROUP, &settings.number(QUEUE_THRESHOLD, 1).end()].concat();
        socket.request_raw(RawMessage {
            kind: CONFIGURE,
            flags: NLM_F_REQUEST | NLM_F_ACK,
            body,
        })?;
        #[allow(deprecated, reason = "the socket stays open, and the successor is unsafe to call")]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(Self { socket, at: NamespaceId::of(&namespace.metadata()?) })
    }

    /// Waits for denied packets. Cancel-safe.
    ///
    /// # Errors
    /// The socket can't be read.
    pub async fn receive(&self) -> io::Result<Vec<DeniedPacket>> {
        loop {
            let mut ready = self.socket.readable().await?;
            match self.socket.get_ref().drain_notifications() {
                Ok(all) if all.is_empty() => ready.clear_ready(),
                Ok(all) => {
                    return Ok(all.iter().filter_map(|it| decode_packet(body(it)?)).collect());
                }
                // The socket buffer overflowed. Ignore the lost packets, because the rate limit omits packets from the
                // log anyway.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn decode_packet(read: AttributeReader<'_>) -> Option<DeniedPacket> {
    let ((endpoint, path), packet) = (DeniedPath::parse(read.text(PREFIX)?)?, read.get(PAYLOAD)?);
    let first = *packet.first()?;
    let (from, to, protocol, length) = if first >> 4 == 4 {
        let at = |offset| packet.get(offset..)?.first_chunk::<4>().copied().map(IpAddr::from);
        (at(12)?, at(16)?, *packet.get(9)?, usize::from(first & 0xf) * 4)
    } else {
        let at = |offset| packet.get(offset..)?.first_chunk::<16>().copied().map(IpAddr::from);
        (at(8)?, at(24)?, *packet.get(6)?, 40)
    };
    let port = packet.get(length + 2..).and_then(|it| it.first_chunk().copied());
    let port = Protocol::from_number(protocol).zip(port.map(u16::from_be_bytes));
    Some(DeniedPacket { endpoint, path, from, to, port })
}

pub(super) fn rate_limit() -> Attributes {
    Attributes::default()
        .bytes(expr::LIMIT_RATE, &PACKETS_PER_SECOND.to_be_bytes())
        .bytes(expr::LIMIT_UNIT, &1_u64.to_be_bytes())
        .number(expr::LIMIT_BURST, BURST)
}

pub(super) fn is_rate_limit(read: AttributeReader<'_>) -> bool {
    let is_plain = [expr::LIMIT_TYPE, expr::LIMIT_FLAGS].map(|it| read.number(it)) == [Some(0); 2];
    is_plain && AttributeReader(&rate_limit().end()).all().all(|(at, it)| read.get(at) == Some(it))
}

pub(super) fn log(prefix: &str) -> Attributes {
    Attributes::default().bytes(expr::LOG_GROUP, &GROUP).text(expr::LOG_PREFIX, prefix)
}

pub(super) fn is_log(read: AttributeReader<'_>) -> bool {
    read.get(expr::LOG_GROUP) == Some(&GROUP)
}

/// Sums the packet counters of each chain in a namespace's `netnode` tables.
pub(super) fn read(namespace: &File) -> io::Result<BTreeMap<String, u64>> {
    let mut socket = inside(namespace, Socket::netfilter)??;
    let mut counts = BTreeMap::new();
    for family in [INET, BRIDGE] {
        let ours = Attributes::default().text(rule::TABLE, TABLE);
        for bytes in dump(&mut socket, family, GETRULE, ours)? {
            if let Some((chain, packets)) = body(&bytes).and_then(counter) {
                *counts.entry(chain).or_default() += packets;
            }
        }
    }
    Ok(counts)
}

/// The chain and packet count of a rule that has a counter.
fn counter(read: AttributeReader<'_>) -> Option<(String, u64)> {
    let mut list = read.nested(rule::EXPRESSIONS)?.all().map(|(_, bytes)| AttributeReader(bytes));
    let counter = list.find(|it| it.text(expr::NAME) == Some("counter"))?.nested(expr::DATA)?;
    let packets = counter.get(expr::COUNTER_PACKETS)?.try_into().ok()?;
    Some((read.text(rule::CHAIN)?.to_owned(), u64::from_be_bytes(packets)))
}
