//! Intercepts DNS queries that a container's own NAT rules send to the real port of Docker's resolver.
//!
//! Nodes of `kind` (Kubernetes in Docker) rewrite Docker's rules, so that they and their pods query the
//! gateway address. Such a query reaches the resolver's address from a non-loopback source, on a port that
//! only those rules know. We redirect it to our socket, and restore the port in the response. Docker's rules
//! no longer translate our own queries to its resolver, so they are sent to the learnt port.
//!
//! These rules must not use connection tracking, for the reason given in `dns_redirect`.

use std::io;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::host::firewall::{
    Expr, Header, Meta, Protocol, ROUTED_QUERIES, Register, Verdict,
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction},
    dns_redirect::{
        ADDRESS_TYPE, CLOSED_SET, DESTINATION_OFFSET, DESTINATION_PORT, ENGINE, ENGINE_ADDRESS,
        INPUT_CHAIN, LOOPBACK_PREFIX, NAT_CHAIN, OUTPUT_CHAIN, SOURCE_OFFSET, SOURCE_PORT,
        has_chain, is_closed, match_own_query, table_name,
    },
    encode::register,
    numbers::{IP, NEWCHAIN, NEWRULE, NEWSET, chain, dynset, set},
};
use crate::linux::{attributes::Attributes, socket::Socket};

/// The chains for packets to the resolver's address, and from it.
const QUERY_CHAIN: &str = "queries";
const RESPONSE_CHAIN: &str = "answers";
/// Maps a protocol to the port of Docker's resolver.
const ENGINE_PORTS: &str = "engine-ports";
/// The map from a client's protocol, address and port to the port that its query was originally sent to. Once the map
/// reaches the kernel's limit of 65,535 entries, queries from further clients go to Docker's resolver unchanged.
const ORIGINAL_PORTS: &str = "asked-ports";
/// Idle timeout of a map entry. It exceeds the query timeout and the idle timeout of TCP connections.
const ENTRY_TIMEOUT_MS: u64 = 15_000;
/// The data type numbers that tell `nft` how to print set elements. A concatenated key's type has six bits per field.
const PROTOCOL_TYPE: u32 = 12;
pub(super) const PORT_TYPE: u32 = 13;
/// `KEY` is the first of the three registers that hold a map key, and `VALUE` is the register that holds the map value.
const KEY: Register = Register(4);
const VALUE: Register = Register(8);

/// Adds the rules to the table of `dns_redirect`, if they are missing and the table can rewrite packets. Our server
/// listens on `port`.
///
/// # Errors
/// The kernel rejected the transaction, and nothing changed.
pub(in super::super) fn follow_moved_resolver(socket: &mut Socket, port: u16) -> io::Result<()> {
    let table = table_name(socket, ENGINE);
    let named = |name| Attributes::default().text(chain::TABLE, table).text(chain::NAME, name);
    if has_chain(socket, ENGINE, table, QUERY_CHAIN) || has_chain(socket, ENGINE, table, NAT_CHAIN)
    {
        return Ok(());
    }
    let can_close = is_closed(socket, ENGINE, table).is_some();
    let while_open = |offset| {
        let (rule, open) =
            (RuleBuilder::default(), Expr::NotIn { set: CLOSED_SET.into(), key: SCRATCH });
        if can_close { rule.load(Header::Network, offset, 4, SCRATCH).expr(&open) } else { rule }
    };
    let mut transaction = Transaction::new(IP, table);
    let client_type = PROTOCOL_TYPE << 12 | ADDRESS_TYPE << 6 | PORT_TYPE;
    transaction.push(NEWSET, NLM_F_CREATE, map(table, ENGINE_PORTS, 1, PROTOCOL_TYPE, 1));
    transaction.push(NEWSET, NLM_F_CREATE, map(table, ORIGINAL_PORTS, 2, client_type, 12));
    let protocols = [Protocol::Udp, Protocol::Tcp];
    for (name, base, offset, rules) in [
        (
            QUERY_CHAIN,
            INPUT_CHAIN,
            DESTINATION_OFFSET,
            protocols.map(|protocol| query_rules(protocol, port)),
        ),
        (
            RESPONSE_CHAIN,
            OUTPUT_CHAIN,
            SOURCE_OFFSET,
            protocols.map(|protocol| response_rules(protocol, port)),
        ),
    ] {
        transaction.push(NEWCHAIN, NLM_F_CREATE | NLM_F_EXCL, named(name));
        for rule in rules.into_iter().flatten() {
            transaction.append_rule(name, rule);
        }
        let jump = RuleBuilder::default()
            .match_address(offset, true, &ENGINE_ADDRESS.octets())
            .then(&while_open(offset))
            .expr(&Expr::Verdict(Verdict::Jump(name.into())));
        // Without `NLM_F_APPEND`, the jump is inserted before the rules of `dns_redirect`.
        transaction.push(NEWRULE, NLM_F_CREATE, jump.build(table, base));
    }
    transaction.commit(socket)
}

/// Builds the rules that redirect queries for the real port of Docker's resolver to our server, and record that real
/// port. Our own queries to Docker's resolver are sent to the recorded port.
fn query_rules(protocol: Protocol, own_port: u16) -> [RuleBuilder; 3] {
    let client = load_client_key(protocol, SOURCE_OFFSET, SOURCE_PORT);
    let client = client.load(Header::Transport, DESTINATION_PORT, 2, VALUE);
    let non_loopback =
        || RuleBuilder::default().match_address(SOURCE_OFFSET, false, &[LOOPBACK_PREFIX]);
    let moved = non_loopback()
        .match_port(DESTINATION_PORT, false, ENGINE.port())
        .match_port(DESTINATION_PORT, false, own_port)
        .then(&client)
        .raw(modify_map(ENGINE_PORTS, dynset::UPDATE))
        .raw(modify_map(ORIGINAL_PORTS, dynset::UPDATE))
        .set_port(protocol, DESTINATION_PORT, own_port);
    // Delete the client's entry in `ORIGINAL_PORTS` when it queries port 53 directly. If the client has reused a source
    // port, the stale entry would give the response the wrong source port.
    let plain = non_loopback()
        .match_port(DESTINATION_PORT, true, ENGINE.port())
        .then(&client)
        .raw(modify_map(ORIGINAL_PORTS, dynset::DELETE));
    let ours = match_own_query(true)
        .match_port(DESTINATION_PORT, true, ENGINE.port())
        .then(&client)
        .expr(&look_up(ENGINE_PORTS))
        .raw(modify_map(ORIGINAL_PORTS, dynset::UPDATE))
        .write_port(protocol, DESTINATION_PORT);
    [moved, plain, ours]
}

/// Restores the source port in our responses to redirected queries, and in Docker's responses to us.
fn response_rules(protocol: Protocol, own_port: u16) -> [RuleBuilder; 3] {
    let client = load_client_key(protocol, DESTINATION_OFFSET, DESTINATION_PORT);
    let restore = |is_ours: bool| {
        RuleBuilder::default()
            .match_port(SOURCE_PORT, is_ours, own_port)
            .match_address(DESTINATION_OFFSET, !is_ours, &[LOOPBACK_PREFIX])
            .then(&client)
            .expr(&look_up(ORIGINAL_PORTS))
            .write_port(protocol, SOURCE_PORT)
    };
    // Give responses to nested containers the source port 53. Their queries reach us from a loopback address, but
    // conntrack has recorded them with port 53.
    let routed = RuleBuilder::default()
        .match_address(DESTINATION_OFFSET, true, &ROUTED_QUERIES.octets())
        .then(&client)
        .set_port(protocol, SOURCE_PORT, ENGINE.port());
    [restore(true), restore(false), routed]
}

/// Matches a protocol, and loads the client's protocol, address and port into [`KEY`].
fn load_client_key(protocol: Protocol, address_offset: u32, port_offset: u32) -> RuleBuilder {
    RuleBuilder::default()
        .expr(&Expr::Meta(Meta::Protocol, KEY))
        .expr(&Expr::Compare { from: KEY, equal: true, value: vec![protocol.number()] })
        .load(Header::Network, address_offset, 4, Register(KEY.0 + 1))
        .load(Header::Transport, port_offset, 2, Register(KEY.0 + 2))
}

fn look_up(map: &str) -> Expr {
    Expr::Lookup { set: map.into(), key: KEY, into: Some(SCRATCH) }
}

/// Updates or deletes the map element given by [`KEY`] and [`VALUE`].
fn modify_map(map: &str, operation: u32) -> (&'static str, Attributes) {
    let data = Attributes::default()
        .text(dynset::SET, map)
        .number(dynset::OPERATION, operation)
        .number(dynset::KEY, register(KEY))
        .number(dynset::DATA, register(VALUE));
    ("dynset", data)
}

/// Defines a dynamic map whose values are ports.
fn map(table: &str, name: &str, id: u32, key_type: u32, key_bytes: u32) -> Attributes {
    Attributes::default()
        .text(set::TABLE, table)
        .text(set::NAME, name)
        .number(set::ID, id)
        .number(set::FLAGS, set::MAP | set::TIMED | set::DYNAMIC)
        .number(set::KEY_TYPE, key_type)
        .number(set::KEY_LEN, key_bytes)
        .number(set::DATA_TYPE, PORT_TYPE)
        .number(set::DATA_LEN, 2)
        .bytes(set::TIMEOUT, &ENTRY_TIMEOUT_MS.to_be_bytes())
}
