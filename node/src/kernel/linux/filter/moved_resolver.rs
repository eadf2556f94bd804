//! Intercepts DNS queries that a container's own NAT rules send to the real port of Docker's resolver.
//!
//! Nodes of `kind` (Kubernetes in Docker) rewrite Docker's rules, so that they and their pods query the
//! gateway address. Such a query reaches the resolver's address from a non-loopback source, on a port that
//! only those rules know. We redirect it to our socket, and restore the port in the response. Docker's rules
//! no longer translate our own queries to its resolver, so they are sent to the learnt port.
//!
//! These rules must not use connection tracking, for the reason given in `dns_redirect`.

use std::io;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::host::firewall::{
    Expr, Header, Meta, Protocol, ROUTED_QUERIES, Register, Verdict,
};

use super::{
    batch,
    encode::{expression, register},
    message,
    names::{ENGINE, ENGINE_ADDRESS, FIRST, IN, LOOPBACK, OUT, TABLE, list, marked, write_port},
    numbers::{
        BATCH_BEGIN, BATCH_END, GETCHAIN, IP, NEWCHAIN, NEWRULE, NEWSET, chain, dynset, rule, set,
    },
};
use crate::kernel::linux::{attributes::Attributes, socket::Socket};

/// The chains for packets to the resolver's address, and from it.
const QUERIES: &str = "queries";
const ANSWERS: &str = "answers";
/// Maps a protocol to the port of Docker's resolver.
const ENGINE_PORTS: &str = "engine-ports";
/// Maps a client's protocol, address and port to the original destination port. Beyond the kernel's limit of
/// 65,535 entries, clients are left to Docker's resolver.
const ASKED_PORTS: &str = "asked-ports";
/// Idle timeout of a map entry. It exceeds the query timeout and the idle timeout of TCP connections.
const LIFE_MS: u64 = 15_000;
/// The types by which `nft` prints elements, six bits for each part of a key.
const ADDRESS_TYPE: u32 = 7;
const PROTOCOL_TYPE: u32 = 12;
const PORT_TYPE: u32 = 13;
/// The first of the three registers of a key, and the register of a value.
const KEY: Register = Register(4);
const VALUE: Register = Register(8);

/// Offsets of an address and a port in their headers.
#[derive(Clone, Copy)]
struct End {
    address: u32,
    port: u32,
}

const SOURCE: End = End { address: 12, port: 0 };
const DESTINATION: End = End { address: 16, port: 2 };

/// A part of a rule.
#[derive(Clone)]
enum Step {
    Plain(Expr),
    /// An operation on the element of a map with [`KEY`] and [`VALUE`].
    Change(&'static str, u32),
    /// Writes the first register over a port.
    WritePort(Protocol, End),
}

/// Adds the rules to the table that this socket owns, if they are missing. Our server listens on `port`.
///
/// # Errors
/// The kernel rejected the transaction, and nothing changed.
pub(in super::super) fn follow_moved_resolver(socket: &mut Socket, port: u16) -> io::Result<()> {
    let named = |name| Attributes::default().text(chain::TABLE, TABLE).text(chain::NAME, name);
    if socket.ask_raw(message(GETCHAIN, 0, IP, &named(QUERIES).end())).is_ok() {
        return Ok(());
    }
    let new = |kind, flags, what: Attributes| message(kind, NLM_F_CREATE | flags, IP, &what.end());
    let mut messages = vec![
        batch(BATCH_BEGIN, &[]),
        new(NEWSET, 0, map(ENGINE_PORTS, 1, PROTOCOL_TYPE, 1)),
        new(
            NEWSET,
            0,
            map(ASKED_PORTS, 2, PROTOCOL_TYPE << 12 | ADDRESS_TYPE << 6 | PORT_TYPE, 12),
        ),
    ];
    let both = [Protocol::Udp, Protocol::Tcp];
    for (name, base, end, rules) in [
        (QUERIES, IN.name, DESTINATION, both.map(|of| queries(of, port)).concat()),
        (ANSWERS, OUT.name, SOURCE, both.map(|of| answers(of, port)).concat()),
    ] {
        messages.push(new(NEWCHAIN, NLM_F_EXCL, named(name)));
        messages.extend(rules.iter().map(|steps| new(NEWRULE, NLM_F_APPEND, encoded(name, steps))));
        let mut jump = field(Header::Network, end.address, true, &ENGINE_ADDRESS.octets());
        jump.push(Step::Plain(Expr::Verdict(Verdict::Jump(name.into()))));
        // Not appended: it comes before the rules of `names`.
        messages.push(new(NEWRULE, 0, encoded(base, &jump)));
    }
    messages.push(batch(BATCH_END, &[]));
    socket.transact(messages)
}

fn queries(protocol: Protocol, own: u16) -> Vec<Vec<Step>> {
    let mut client = key(protocol, SOURCE);
    client.push(load(Header::Transport, DESTINATION.port, 2, VALUE));
    let to_53 = |equal| DESTINATION.has_port(equal, ENGINE.port());
    let remember = |map| Step::Change(map, dynset::UPDATE);
    let write = Step::WritePort(protocol, DESTINATION);
    let to_us = Step::Plain(Expr::Immediate(own.to_be_bytes().into(), FIRST));
    let moved = [
        SOURCE.is_loopback(false),
        to_53(false),
        DESTINATION.has_port(false, own),
        client.clone(),
        vec![remember(ENGINE_PORTS), remember(ASKED_PORTS), to_us, write.clone()],
    ];
    // The next user of a client's port may ask at port 53.
    let forget = vec![Step::Change(ASKED_PORTS, dynset::DELETE)];
    let plain = [SOURCE.is_loopback(false), to_53(true), client.clone(), forget];
    let ours = [
        marked(true).into_iter().map(Step::Plain).collect(),
        to_53(true),
        client,
        vec![look_up(ENGINE_PORTS), remember(ASKED_PORTS), write],
    ];
    vec![moved.concat(), plain.concat(), ours.concat()]
}

/// Restores the port in our answers to such clients, and in those of Docker's resolver to us.
fn answers(protocol: Protocol, own: u16) -> Vec<Vec<Step>> {
    let rule = |is_ours: bool| {
        let restore = vec![look_up(ASKED_PORTS), Step::WritePort(protocol, SOURCE)];
        let (from, to) = (SOURCE.has_port(is_ours, own), DESTINATION.is_loopback(!is_ours));
        [from, to, key(protocol, DESTINATION), restore].concat()
    };
    // Connection tracking knows the queries of inner containers by port 53, though they come from the loopback.
    let from_53 = Step::Plain(Expr::Immediate(ENGINE.port().to_be_bytes().into(), FIRST));
    let routed = [
        field(Header::Network, DESTINATION.address, true, &ROUTED_QUERIES.octets()),
        key(protocol, DESTINATION),
        vec![from_53, Step::WritePort(protocol, SOURCE)],
    ];
    vec![rule(true), rule(false), routed.concat()]
}

impl End {
    fn is_loopback(self, equal: bool) -> Vec<Step> {
        field(Header::Network, self.address, equal, &[LOOPBACK])
    }

    fn has_port(self, equal: bool, port: u16) -> Vec<Step> {
        field(Header::Transport, self.port, equal, &port.to_be_bytes())
    }
}

/// Matches a protocol, and loads the key of a client.
fn key(protocol: Protocol, client: End) -> Vec<Step> {
    vec![
        Step::Plain(Expr::Meta(Meta::Protocol, KEY)),
        Step::Plain(Expr::Compare { from: KEY, equal: true, value: vec![protocol.number()] }),
        load(Header::Network, client.address, 4, Register(KEY.0 + 1)),
        load(Header::Transport, client.port, 2, Register(KEY.0 + 2)),
    ]
}

fn field(base: Header, offset: u32, equal: bool, value: &[u8]) -> Vec<Step> {
    let length = u32::try_from(value.len()).unwrap_or_default();
    let compare = Expr::Compare { from: FIRST, equal, value: value.into() };
    vec![load(base, offset, length, FIRST), Step::Plain(compare)]
}

fn load(base: Header, offset: u32, length: u32, into: Register) -> Step {
    Step::Plain(Expr::Payload { base, offset, length, into })
}

fn look_up(map: &str) -> Step {
    Step::Plain(Expr::Lookup { set: map.into(), key: KEY, into: Some(FIRST) })
}

/// A map to ports that rules fill.
fn map(name: &str, id: u32, key_type: u32, key_bytes: u32) -> Attributes {
    Attributes::default()
        .text(set::TABLE, TABLE)
        .text(set::NAME, name)
        .number(set::ID, id)
        .number(set::FLAGS, set::MAP | set::TIMED | set::DYNAMIC)
        .number(set::KEY_TYPE, key_type)
        .number(set::KEY_LEN, key_bytes)
        .number(set::DATA_TYPE, PORT_TYPE)
        .number(set::DATA_LEN, 2)
        .bytes(set::TIMEOUT, &LIFE_MS.to_be_bytes())
}

fn encoded(chain: &str, steps: &[Step]) -> Attributes {
    let expressions = steps.iter().map(|step| match step {
        Step::Plain(plain) => expression(plain),
        Step::Change(map, operation) => {
            let change = Attributes::default()
                .text(dynset::SET, map)
                .number(dynset::OPERATION, *operation)
                .number(dynset::KEY, register(KEY))
                .number(dynset::DATA, register(VALUE));
            ("dynset", change)
        }
        Step::WritePort(protocol, end) => write_port(*protocol, end.port),
    });
    Attributes::default()
        .text(rule::TABLE, TABLE)
        .text(rule::CHAIN, chain)
        .nest(rule::EXPRESSIONS, list(expressions))
}
