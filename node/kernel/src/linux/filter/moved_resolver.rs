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
    Expr, Field, Header, Meta, Protocol, ROUTED_QUERIES, Register, Verdict,
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction, has_chain},
    dns_redirect::{
        CLOSED_SET, ENGINE, ENGINE_ADDRESS, INPUT_CHAIN, LOOPBACK_PREFIX, NAT_CHAIN, OUTPUT_CHAIN,
        is_closed, match_own_query, table_name,
    },
    encode::{add_chain, change_set, register},
    headers::{DESTINATION_PORT, SOURCE_PORT, V4},
    numbers::{IP, NEWCHAIN, NEWRULE, dynset},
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
    if has_chain(socket, IP, table, QUERY_CHAIN) || has_chain(socket, IP, table, NAT_CHAIN) {
        return Ok(());
    }
    let can_close = is_closed(socket, ENGINE, table).is_some();
    let while_open = |offset| {
        let (rule, open) =
            (RuleBuilder::default(), Expr::NotIn { set: CLOSED_SET.into(), key: SCRATCH });
        if can_close { rule.load(Header::Network, offset, 4, SCRATCH).expr(&open) } else { rule }
    };
    let mut transaction = Transaction::new(IP, table);
    let client = [Field::Protocol, Field::V4, Field::Port];
    transaction.add_timed_set(ENGINE_PORTS, &[Field::Protocol], &[Field::Port], ENTRY_TIMEOUT_MS);
    transaction.add_timed_set(ORIGINAL_PORTS, &client, &[Field::Port], ENTRY_TIMEOUT_MS);
    let protocols = [Protocol::Udp, Protocol::Tcp];
    for (name, base, offset, rules) in [
        (QUERY_CHAIN, INPUT_CHAIN, V4.destination, protocols.map(|it| query_rules(it, port))),
        (RESPONSE_CHAIN, OUTPUT_CHAIN, V4.source, protocols.map(|it| response_rules(it, port))),
    ] {
        transaction.push(NEWCHAIN, NLM_F_CREATE | NLM_F_EXCL, add_chain(table, name, None));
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
    let client = load_client_key(protocol, V4.source, SOURCE_PORT);
    let client = client.load(Header::Transport, DESTINATION_PORT, 2, VALUE);
    let non_loopback =
        || RuleBuilder::default().match_address(V4.source, false, &[LOOPBACK_PREFIX]);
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
    let client = load_client_key(protocol, V4.destination, DESTINATION_PORT);
    let restore = |is_ours: bool| {
        RuleBuilder::default()
            .match_port(SOURCE_PORT, is_ours, own_port)
            .match_address(V4.destination, !is_ours, &[LOOPBACK_PREFIX])
            .then(&client)
            .expr(&look_up(ORIGINAL_PORTS))
            .write_port(protocol, SOURCE_PORT)
    };
    // Give responses to nested containers the source port 53. Their queries reach us from a loopback address, but
    // conntrack has recorded them with port 53.
    let routed = RuleBuilder::default()
        .match_address(V4.destination, true, &ROUTED_QUERIES.octets())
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
    ("dynset", change_set(map, operation, KEY).number(dynset::DATA, register(VALUE)))
}
