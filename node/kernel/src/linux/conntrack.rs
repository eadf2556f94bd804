//! Deletes conntrack entries that contradict the current rules, adds entries for firewall tests, and lists
//! connections, through ctnetlink.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    net::{IpAddr, SocketAddr},
};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST};
use netlink_packet_route::address::AddressAttribute;
use netnode_plan::{
    host::{
        firewall::{
            Flow,
            probes::{PacketKind, TestPacket, Transport},
            status,
        },
        links::Netns,
    },
    learned::Tracked,
    records::{Family, Protocol, from_octets, octets},
};
use nix::errno::Errno;

use super::{
    Linux,
    attributes::{AttributeReader, Attributes},
    namespace::inside,
    query,
    socket::{MAX_BATCH, RawMessage, Socket},
};

/// The ctnetlink subsystem ID, which is the high byte of a message type (`NFNL_SUBSYS_CTNETLINK`).
const CTNETLINK: u16 = 1;
const NEW: u16 = 0;
const GET: u16 = 1;
const DELETE: u16 = 2;
const GET_STATS: u16 = 5;
/// The attribute with the number of entries (`CTA_STATS_GLOBAL_ENTRIES`).
const ENTRIES: u16 = 1;
/// Size of `struct nfgenmsg`.
const HEADER_LEN: usize = 4;

/// The conntrack attribute types that netnode uses (`enum ctattr_type` and others).
const TUPLE_ORIG: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOINFO: u16 = 4;
const NAT_SOURCE: u16 = 6;
const TIMEOUT: u16 = 7;
const ID: u16 = 12;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTO: u16 = 2;
const IP_V4_SRC: u16 = 1;
const IP_V4_DST: u16 = 2;
const IP_V6_SRC: u16 = 3;
const IP_V6_DST: u16 = 4;
const PROTO_NUMBER: u16 = 1;
const PROTO_SRC_PORT: u16 = 2;
const PROTO_DST_PORT: u16 = 3;
const PROTO_ICMP_ID: u16 = 4;
const PROTO_ICMP_V6_ID: u16 = 7;
const NAT_V4_ADDRESS: u16 = 1;
const NAT_V6_ADDRESS: u16 = 4;
const PROTOINFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_FLAGS_ORIGINAL: u16 = 4;
const TCP_FLAGS_REPLY: u16 = 5;
/// `TCP_CONNTRACK_ESTABLISHED`.
const ESTABLISHED: u8 = 3;
/// The conntrack flag of a TCP connection that was already open when tracking began (`IP_CT_TCP_FLAG_BE_LIBERAL`).
const PICKED_UP: u8 = 1 << 3;
/// The status bit of a connection that has completed its handshake (`IPS_ASSURED`).
const ASSURED: u32 = 1 << 2;
/// The status bit of a connection that has seen a reply (`IPS_SEEN_REPLY`).
const SEEN_REPLY: u32 = 1 << 1;
/// Timeout, in seconds, of a conntrack entry that is added for a firewall test packet.
const TEST_TIMEOUT_S: u32 = 5;
/// The kernel's default timeout of an established TCP connection, in seconds.
const ESTABLISHED_TIMEOUT_S: u32 = 5 * 24 * 60 * 60;
/// Maximum number of entries deleted per dump, which bounds memory use.
const MAX_DELETES_PER_DUMP: usize = 100_000;

impl Linux {
    /// Returns the original and the translated destination of a namespace's TCP connections with DNAT.
    ///
    /// # Errors
    /// The namespace no longer exists, or the kernel can't be read.
    pub fn translations(&self, at: &Netns) -> io::Result<BTreeSet<(IpAddr, IpAddr)>> {
        let (netns, mut all) = (self.namespaces.open(at)?, BTreeSet::new());
        for_each_connection(
            &mut inside(&netns, Socket::netfilter)??,
            |_, Tracked { flow, .. }| {
                if flow.protocol == Protocol::Tcp.number() && flow.front.ip() != flow.to.ip() {
                    all.insert((flow.front.ip(), flow.to.ip()));
                }
            },
        )?;
        Ok(all)
    }
}

/// Deletes the entries that match `should_delete`, up to [`MAX_DELETES_PER_DUMP`] per dump.
pub(super) fn delete_matching(
    socket: &mut Socket,
    should_delete: impl Fn(&Flow) -> bool,
) -> io::Result<()> {
    // Skip the dump if this namespace has no entries. A dump walks the conntrack hash table that all namespaces share,
    // which takes milliseconds even then.
    if count_entries(socket) == Some(0) {
        return Ok(());
    }
    loop {
        let mut all: Vec<RawMessage> = Vec::new();
        socket.stream_raw(message(GET, &[0, 0, 0, 0]), |bytes| {
            if all.len() < MAX_DELETES_PER_DUMP {
                all.extend(delete_request(bytes, &should_delete));
            }
        })?;
        let is_last_dump = all.len() < MAX_DELETES_PER_DUMP;
        while !all.is_empty() {
            let later = all.split_off(MAX_BATCH.min(all.len()));
            for (_, error) in socket.batch_raw(all.into_iter())? {
                // The entry may already have expired.
                if error.raw_os_error() != Some(Errno::ENOENT as i32) {
                    return Err(error);
                }
            }
            all = later;
        }
        if is_last_dump {
            return Ok(());
        }
    }
}

/// Calls `take` with each connection of the namespace and its conntrack ID. Skips TCP and SCTP connections that have
/// not completed their handshake.
pub(super) fn for_each_connection(
    socket: &mut Socket,
    mut take: impl FnMut(u32, Tracked),
) -> io::Result<()> {
    if count_entries(socket) == Some(0) {
        return Ok(());
    }
    let decode = |bytes: &[u8]| {
        let read = AttributeReader(bytes.get(HEADER_LEN..)?);
        let flow = decode_flow(read)?;
        let tcp = read.nested(PROTOINFO).and_then(|it| it.nested(PROTOINFO_TCP));
        let flags = tcp.and_then(|it| it.get(TCP_FLAGS_ORIGINAL)?.first().copied());
        let source_port = decode_source_port(read)?;
        let is_picked_up = flags.is_some_and(|it| it & PICKED_UP != 0);
        let has_handshake =
            [Protocol::Tcp, Protocol::Sctp].map(Protocol::number).contains(&flow.protocol);
        // A connection that predates tracking has no tracked handshake, so count it as open once it has a reply. A
        // single exchange, such as a keepalive, doesn't set `ASSURED`.
        let is_open = read.number(STATUS)? & ASSURED != 0 || (is_picked_up && flow.is_answered);
        (is_open || !has_handshake)
            .then_some((read.number(ID)?, Tracked { flow, source_port, is_picked_up }))
    };
    socket.stream_raw(message(GET, &[0, 0, 0, 0]), |bytes| {
        if let Some((id, connection)) = decode(bytes) {
            take(id, connection);
        }
    })
}

/// Lists the namespace's connections for which `is_match`, which also receives the source port, returns true.
pub(super) fn find(
    socket: &mut Socket,
    is_match: impl Fn(&Flow, u16) -> bool,
) -> io::Result<Vec<Flow>> {
    let mut found = Vec::new();
    let decode = |bytes: &[u8]| {
        let read = AttributeReader(bytes.get(HEADER_LEN..)?);
        let source_port = decode_source_port(read)?;
        decode_flow(read).filter(|it| is_match(it, source_port))
    };
    socket.stream_raw(message(GET, &[0, 0, 0, 0]), |bytes| found.extend(decode(bytes)))?;
    Ok(found)
}

/// Adds a conntrack entry for an established connection, so that firewalls treat the test packet `reply` as a reply on
/// that connection.
pub(super) fn add(socket: &mut Socket, reply: &TestPacket, from: SocketAddr) -> io::Result<()> {
    let (by, to) = (reply.transport, reply.server);
    let tuples = Attributes::default().nest(TUPLE_ORIG, encode_tuple(by, from, to));
    let mut connection =
        tuples.nest(TUPLE_REPLY, encode_tuple(by, to, from)).number(TIMEOUT, TEST_TIMEOUT_S);
    if let PacketKind::MasqueradedReply(own) = reply.kind {
        let kind = if own.is_ipv4() { NAT_V4_ADDRESS } else { NAT_V6_ADDRESS };
        connection = connection.nest(NAT_SOURCE, Attributes::default().bytes(kind, &octets(own)));
    }
    if by == Transport::Tcp {
        let state = Attributes::default().bytes(TCP_STATE, &[ESTABLISHED]);
        let state = state.bytes(TCP_FLAGS_REPLY, &[PICKED_UP, PICKED_UP]);
        connection = connection.nest(PROTOINFO, Attributes::default().nest(PROTOINFO_TCP, state));
    }
    socket.request_raw(change_request(NEW, NLM_F_CREATE, from, connection)).map(drop)
}

/// Adds the entry of a TCP connection that is already open. Fails if either direction has an entry.
pub(super) fn add_established(
    socket: &mut Socket,
    client: SocketAddr,
    server: SocketAddr,
) -> io::Result<()> {
    let state = Attributes::default().bytes(TCP_STATE, &[ESTABLISHED]);
    let state =
        state.bytes(TCP_FLAGS_ORIGINAL, &[PICKED_UP; 2]).bytes(TCP_FLAGS_REPLY, &[PICKED_UP; 2]);
    let connection = Attributes::default()
        .nest(TUPLE_ORIG, encode_tuple(Transport::Tcp, client, server))
        .nest(TUPLE_REPLY, encode_tuple(Transport::Tcp, server, client))
        .number(TIMEOUT, ESTABLISHED_TIMEOUT_S)
        .number(STATUS, SEEN_REPLY | ASSURED | status::CONFIRMED)
        .nest(PROTOINFO, Attributes::default().nest(PROTOINFO_TCP, state));
    socket.request_raw(change_request(NEW, NLM_F_CREATE | NLM_F_EXCL, client, connection)).map(drop)
}

/// Removes the entry that has these ends in either direction. Errors are ignored, because an entry also expires.
pub(super) fn remove(socket: &mut Socket, by: Transport, from: SocketAddr, to: SocketAddr) {
    let which = Attributes::default().nest(TUPLE_ORIG, encode_tuple(by, from, to));
    let _ = socket.request_raw(change_request(DELETE, 0, from, which));
}

fn change_request(kind: u16, flags: u16, of: SocketAddr, attributes: Attributes) -> RawMessage {
    let body = [vec![Family::of(of.ip()).number(), 0, 0, 0], attributes.end()].concat();
    RawMessage { flags: NLM_F_REQUEST | NLM_F_ACK | flags, ..message(kind, &body) }
}

fn encode_tuple(by: Transport, from: SocketAddr, to: SocketAddr) -> Attributes {
    let add = |all: Attributes, address: IpAddr, [v4, v6]: [u16; 2]| {
        all.bytes(if address.is_ipv4() { v4 } else { v6 }, &octets(address))
    };
    let addresses = add(Attributes::default(), from.ip(), [IP_V4_SRC, IP_V6_SRC]);
    let ports = Attributes::default()
        .bytes(PROTO_NUMBER, &[by as u8])
        .bytes(PROTO_SRC_PORT, &from.port().to_be_bytes())
        .bytes(PROTO_DST_PORT, &to.port().to_be_bytes());
    let addresses = add(addresses, to.ip(), [IP_V4_DST, IP_V6_DST]);
    Attributes::default().nest(TUPLE_IP, addresses).nest(TUPLE_PROTO, ports)
}

/// The number of connections in the socket's namespace.
fn count_entries(socket: &mut Socket) -> Option<u32> {
    let answer = socket.request_raw(message(GET_STATS, &[0, 0, 0, 0])).ok()?;
    AttributeReader(answer.get(HEADER_LEN..)?).number(ENTRIES)
}

/// The addresses of a namespace's links.
pub(super) fn own_addresses(namespace: &File) -> io::Result<BTreeSet<IpAddr>> {
    let mut socket = inside(namespace, Socket::route)??;
    let attributes = query::addresses(&mut socket)?.into_iter().flat_map(|found| found.attributes);
    // An IPv6 address is in `Address`. If it has a peer, it is in `Local`, and `Address` is the peer.
    let own = attributes.filter_map(|attribute| match attribute {
        AddressAttribute::Local(address) | AddressAttribute::Address(address) => Some(address),
        _ => None,
    });
    Ok(own.collect())
}

/// Builds the request that deletes an entry, if the entry matches `should_delete`.
fn delete_request(bytes: &[u8], should_delete: impl Fn(&Flow) -> bool) -> Option<RawMessage> {
    let read = AttributeReader(bytes.get(HEADER_LEN..)?);
    if !should_delete(&decode_flow(read)?) {
        return None;
    }
    // Include the entry's ID in the request, so that a newer connection with the same addresses and ports is not
    // deleted.
    let which = Attributes::default().bytes_nested(TUPLE_ORIG, read.get(TUPLE_ORIG)?);
    let which = which.bytes(ID, read.get(ID)?).end();
    let family = *bytes.first()?;
    Some(message(DELETE, &[&[family, 0, 0, 0], which.as_slice()].concat()))
}

fn decode_flow(read: AttributeReader<'_>) -> Option<Flow> {
    let (original, back) = (read.nested(TUPLE_ORIG)?, read.nested(TUPLE_REPLY)?);
    let front = decode_address(original, IP_V4_DST, IP_V6_DST)?;
    let to = decode_address(back, IP_V4_SRC, IP_V6_SRC)?;
    let protocol = *original.nested(TUPLE_PROTO)?.get(PROTO_NUMBER)?.first()?;
    let front = SocketAddr::new(front, decode_port(original, PROTO_DST_PORT));
    Some(Flow {
        protocol,
        from: decode_address(original, IP_V4_SRC, IP_V6_SRC)?,
        front,
        to: SocketAddr::new(to, decode_port(back, PROTO_SRC_PORT)),
        back: decode_address(back, IP_V4_DST, IP_V6_DST)?,
        is_answered: read.number(STATUS).is_some_and(|status| status & SEEN_REPLY != 0),
    })
}

/// The client's port, or the ID of a ping.
fn decode_source_port(read: AttributeReader<'_>) -> Option<u16> {
    let original = read.nested(TUPLE_ORIG)?;
    [PROTO_SRC_PORT, PROTO_ICMP_ID, PROTO_ICMP_V6_ID]
        .map(|it| decode_port(original, it))
        .into_iter()
        .max()
}

fn decode_address(tuple: AttributeReader<'_>, v4: u16, v6: u16) -> Option<IpAddr> {
    let ip = tuple.nested(TUPLE_IP)?;
    from_octets(ip.get(v4).or_else(|| ip.get(v6))?)
}

/// Reads a port from a conntrack tuple. Returns 0 for protocols without ports, such as ICMP.
fn decode_port(tuple: AttributeReader<'_>, kind: u16) -> u16 {
    let bytes = tuple.nested(TUPLE_PROTO).and_then(|proto| proto.get(kind));
    bytes.and_then(|bytes| <[u8; 2]>::try_from(bytes).ok()).map_or(0, u16::from_be_bytes)
}

fn message(kind: u16, body: &[u8]) -> RawMessage {
    RawMessage { kind: CTNETLINK << 8 | kind, flags: NLM_F_REQUEST, body: body.to_vec() }
}
