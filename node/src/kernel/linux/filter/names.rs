//! Redirects port 53 of the DNS address to the port that our server listens on, and rewrites responses to
//! come from port 53.
//!
//! This leaves port 53 free for a DNS server in the container, which usually binds all addresses. Ports are
//! rewritten at the hooks closest to our socket, so other rules and connection tracking see port 53. NAT is
//! avoided because it needs connection tracking in each sandbox, which costs 3 to 7 % of TCP throughput.
//!
//! Docker's embedded resolver uses the same address, with NAT rules for port 53. Our rules run first and hide
//! the port from Docker's rules. Only our own queries to that resolver pass, identified by their mark.
//!
//! The table is owned by the socket that created it (Linux 5.12). Other programs can't flush it, and it
//! disappears when the socket is closed.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::host::firewall::{Expr, Header, Meta, Protocol, Register};

use super::{
    batch,
    encode::{expression, payload, register},
    message,
    numbers::{
        BATCH_BEGIN, BATCH_END, GETCHAIN, GETTABLE, IP, IP6, LIST_ELEM, NEWCHAIN, NEWRULE,
        NEWTABLE, chain, expr, rule, table,
    },
};
use crate::kernel::linux::{attributes::Attributes, socket::Socket};

pub(super) const TABLE: &str = "netnode-names";
/// `NF_INET_LOCAL_IN`, after all other chains.
pub(super) const IN: BaseChain = BaseChain { name: "in", hook: 1, priority: 305 };
/// `NF_INET_LOCAL_OUT`, before all other chains.
pub(super) const OUT: BaseChain = BaseChain { name: "out", hook: 3, priority: -305 };
/// The same after address translation, and before the chains that filter.
const AFTER_NAT: BaseChain = BaseChain { name: "after-nat", hook: 3, priority: -90 };
/// The only register that is needed.
pub(super) const FIRST: Register = Register(0);
/// The first byte of IPv4 loopback addresses.
pub(super) const LOOPBACK: u8 = 127;

/// The address of Docker's embedded resolver, before Docker's NAT rules translate it.
pub(in super::super) const ENGINE: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(ENGINE_ADDRESS, 53));
pub(super) const ENGINE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The packet mark of our own queries to Docker's resolver.
pub(in super::super) const ENGINE_MARK: u32 = 0x6e6e_0035;

pub(super) struct BaseChain {
    pub(super) name: &'static str,
    hook: u32,
    priority: i32,
}

/// A field of a header: its offset, and its value.
struct Part(u32, Vec<u8>);

/// A rule that writes one port over by another.
struct Rewrite {
    at: &'static BaseChain,
    address: Part,
    port: Part,
    to: [u8; 2],
    /// Further conditions.
    only: Vec<Expr>,
}

/// Redirects packets for `at` to another port of that address, in the socket's namespace and until the socket is
/// closed.
///
/// # Errors
/// The kernel can't do it, or another process redirects port 53 already (`ResourceBusy`).
pub(in super::super) fn redirect(socket: &mut Socket, at: SocketAddr, port: u16) -> io::Result<()> {
    let family = family(at);
    let own = Attributes::default().text(table::NAME, TABLE).number(table::FLAGS, table::OWNER);
    let new = NLM_F_CREATE | NLM_F_EXCL;
    let mut messages = vec![batch(BATCH_BEGIN, &[]), message(NEWTABLE, new, family, &own.end())];
    let places = [&IN, &OUT, &AFTER_NAT].into_iter().take(if at == ENGINE { 3 } else { 2 });
    messages.extend(places.map(|place| message(NEWCHAIN, new, family, &place.chain().end())));
    let mut add = |place: &BaseChain, expressions| {
        let rule = place.rule(expressions).end();
        messages.push(message(NEWRULE, NLM_F_CREATE | NLM_F_APPEND, family, &rule));
    };
    if at == ENGINE {
        add(&IN, no_engine(at));
    }
    for rewrite in rewrites(at, port) {
        add(rewrite.at, rewrite.of(Protocol::Udp));
        add(rewrite.at, rewrite.of(Protocol::Tcp));
    }
    messages.push(batch(BATCH_END, &[]));
    socket.transact(messages).map_err(|error| {
        let named = Attributes::default().text(table::NAME, TABLE).end();
        let is_anothers = error.kind() == ErrorKind::PermissionDenied
            && socket.ask_raw(message(GETTABLE, 0, family, &named)).is_ok();
        if is_anothers { ErrorKind::ResourceBusy.into() } else { error }
    })
}

impl BaseChain {
    fn chain(&self) -> Attributes {
        let hook = Attributes::default()
            .number(chain::HOOKNUM, self.hook)
            .signed(chain::PRIORITY, self.priority);
        Attributes::default()
            .text(chain::TABLE, TABLE)
            .text(chain::NAME, self.name)
            .nest(chain::HOOK, hook)
            .text(chain::TYPE, "filter")
    }

    fn rule(&self, expressions: Attributes) -> Attributes {
        Attributes::default()
            .text(rule::TABLE, TABLE)
            .text(rule::CHAIN, self.name)
            .nest(rule::EXPRESSIONS, expressions)
    }
}

/// Whether port 53 is redirected as [`redirect`] does it, and not as an earlier release did.
pub(in super::super) fn is_redirected(socket: &mut Socket, at: SocketAddr) -> bool {
    let place = if at == ENGINE { &AFTER_NAT } else { &IN };
    let named = Attributes::default().text(chain::TABLE, TABLE).text(chain::NAME, place.name);
    socket.ask_raw(message(GETCHAIN, 0, family(at), &named.end())).is_ok()
}

fn family(at: SocketAddr) -> u8 {
    if at.is_ipv4() { IP } else { IP6 }
}

/// What becomes of queries to `at` and their answers. At the address of a container engine's resolver, the port is
/// hidden from the engine's rules until those have been passed.
fn rewrites(at: SocketAddr, port: u16) -> Vec<Rewrite> {
    let (address, source, destination) = match at {
        SocketAddr::V4(at) => (at.ip().octets().to_vec(), 12, 16),
        SocketAddr::V6(at) => (at.ip().octets().to_vec(), 8, 24),
    };
    let (outer, inner) = (at.port().to_be_bytes(), port.to_be_bytes());
    let query = |at, from: [u8; 2], to, only| {
        let (address, port) = (Part(destination, address.clone()), Part(2, from.into()));
        Rewrite { at, address, port, to, only }
    };
    let answer = |at, only| {
        let (address, port) = (Part(source, address.clone()), Part(0, inner.into()));
        Rewrite { at, address, port, to: outer, only }
    };
    if at != ENGINE {
        return vec![query(&IN, outer, inner, vec![]), answer(&OUT, vec![])];
    }
    // Connection tracking sees the inner port of both ways. But what was sent to a gateway, and was translated to this
    // address, it knows by the outer one; such answers go to another address than one of the loopback.
    let to_loopback = |equal| {
        let load = load(Header::Network, &Part(destination, vec![LOOPBACK]));
        vec![load, Expr::Compare { from: FIRST, equal, value: vec![LOOPBACK] }]
    };
    vec![
        query(&OUT, outer, inner, marked(false)),
        query(&AFTER_NAT, inner, outer, vec![]),
        query(&IN, outer, inner, vec![]),
        answer(&OUT, to_loopback(false)),
        answer(&AFTER_NAT, to_loopback(true)),
    ]
}

/// Refuses our own question to the engine's resolver if no rule of the engine has led it there. Another server of the
/// container would ask us again.
fn no_engine(at: SocketAddr) -> Attributes {
    let port = Part(2, at.port().to_be_bytes().into());
    let asked = [load(Header::Transport, &port), equals(&port.1)];
    let refuse = Attributes::default()
        .number(expr::REJECT_TYPE, expr::ICMP_UNREACH)
        .bytes(expr::REJECT_CODE, &[expr::ICMP_PORT_UNREACH]);
    let matches = marked(true).into_iter().chain(asked);
    list(matches.collect::<Vec<_>>().iter().map(expression).chain([("reject", refuse)]))
}

/// Matches our own questions to the engine's resolver, or all but them.
pub(super) fn marked(equal: bool) -> Vec<Expr> {
    let value = ENGINE_MARK.to_ne_bytes().into();
    vec![Expr::Meta(Meta::Mark, FIRST), Expr::Compare { from: FIRST, equal, value }]
}

fn load(base: Header, Part(offset, value): &Part) -> Expr {
    let length = u32::try_from(value.len()).unwrap_or_default();
    Expr::Payload { base, offset: *offset, length, into: FIRST }
}

fn equals(value: &[u8]) -> Expr {
    Expr::Compare { from: FIRST, equal: true, value: value.into() }
}

pub(super) fn list<'a>(rule: impl Iterator<Item = (&'a str, Attributes)>) -> Attributes {
    rule.fold(Attributes::default(), |list, (name, inner)| {
        let expression = Attributes::default().text(expr::NAME, name).nest(expr::DATA, inner);
        list.nest(LIST_ELEM, expression)
    })
}

impl Rewrite {
    /// Matches packets by address, protocol and port; replaces the port and corrects the checksum.
    fn of(&self, protocol: Protocol) -> Attributes {
        let Self { address, port, to, only, .. } = self;
        let mut matches = vec![
            load(Header::Network, address),
            equals(&address.1),
            Expr::Meta(Meta::Protocol, FIRST),
            equals(&[protocol.number()]),
            load(Header::Transport, port),
            equals(&port.1),
        ];
        matches.extend(only.iter().cloned());
        matches.push(Expr::Immediate((*to).into(), FIRST));
        list(matches.iter().map(expression).chain([write_port(protocol, port.0)]))
    }
}

/// Writes the first register over the port at this offset, and corrects the checksum.
pub(super) fn write_port(protocol: Protocol, offset: u32) -> (&'static str, Attributes) {
    // DNS has no other protocols.
    let checksum = if protocol == Protocol::Udp { 6 } else { 16 };
    let write = payload(Header::Transport, offset, 2)
        .number(expr::PAYLOAD_SREG, register(FIRST))
        .number(expr::PAYLOAD_CSUM_TYPE, expr::CSUM_INET)
        .number(expr::PAYLOAD_CSUM_OFFSET, checksum);
    ("payload", write)
}
