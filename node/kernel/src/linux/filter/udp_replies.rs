//! Gives a container's UDP replies the address at which their request arrived.
//!
//! A server that listens on all addresses lets the kernel choose the source of a reply. If the default route uses
//! another link than the request did, the host can't match the reply to the request, and the client ignores it.
//!
//! The rules remember each client instead of matching the server's port, because an application may also use that
//! port for its own traffic, which has to follow the default route.

use std::{io, net::Ipv4Addr};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::host::firewall::{Expr, Header, Meta, Protocol, Register};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction},
    dns_redirect::{
        ADDRESS_TYPE, DESTINATION_OFFSET, DESTINATION_PORT, ENGINE, LOCAL_IN, LOCAL_OUT,
        SOURCE_OFFSET, SOURCE_PORT, has_chain,
    },
    encode::register,
    moved_resolver::PORT_TYPE,
    numbers::{IP, NEWSET, dynset, set},
};
use crate::linux::{attributes::Attributes, socket::Socket};

const TABLE: &str = "netnode-replies";
/// Holds the address and port of each client, and the server's port. The kernel limits it to 65,535 entries.
const CLIENTS: &str = "clients";
const OUTPUT_CHAIN: &str = "out";
/// How long a client is remembered after its last request. Conntrack's timeout for UDP streams is shorter.
const CLIENT_TIMEOUT_MS: u64 = 180_000;
/// A priority before connection tracking, which must see the corrected address.
const PRIORITY: i32 = -310;
/// The first of the three registers of a key.
const KEY: Register = Register(4);

/// Installs the rules for requests to `address`, unless the socket's namespace has them.
pub(in super::super) fn install(socket: &mut Socket, address: Ipv4Addr) -> io::Result<()> {
    let input_chain = format!("to-{address}");
    if has_chain(socket, ENGINE, TABLE, &input_chain) {
        return Ok(());
    }
    let mut transaction = Transaction::replacing_table(IP, TABLE);
    let clients = Attributes::default()
        .text(set::TABLE, TABLE)
        .text(set::NAME, CLIENTS)
        .number(set::ID, 1)
        .number(set::FLAGS, set::TIMED | set::DYNAMIC)
        .number(set::KEY_TYPE, ADDRESS_TYPE << 12 | PORT_TYPE << 6 | PORT_TYPE)
        .number(set::KEY_LEN, 12)
        .bytes(set::TIMEOUT, &CLIENT_TIMEOUT_MS.to_be_bytes());
    transaction.push(NEWSET, NLM_F_CREATE, clients);
    transaction.add_base_chain(&input_chain, LOCAL_IN, PRIORITY, NLM_F_CREATE);
    // This type of chain routes a packet again after its source has changed.
    transaction.add_chain("route", OUTPUT_CHAIN, LOCAL_OUT, PRIORITY, NLM_F_CREATE);
    let remember = Attributes::default()
        .text(dynset::SET, CLIENTS)
        .number(dynset::OPERATION, dynset::UPDATE)
        .number(dynset::KEY, register(KEY));
    let request = RuleBuilder::default()
        .match_address(DESTINATION_OFFSET, true, &address.octets())
        .then(&load_key(SOURCE_OFFSET, SOURCE_PORT, DESTINATION_PORT))
        .raw(("dynset", remember));
    let reply = load_key(DESTINATION_OFFSET, DESTINATION_PORT, SOURCE_PORT)
        .expr(&Expr::Lookup { set: CLIENTS.into(), key: KEY, into: None })
        .expr(&Expr::Immediate(address.octets().into(), SCRATCH))
        .expr(&Expr::WriteV4 { offset: SOURCE_OFFSET, from: SCRATCH });
    transaction.append_rule(&input_chain, request);
    transaction.append_rule(OUTPUT_CHAIN, reply);
    transaction.commit(socket)
}

/// Matches UDP, and loads the fields at these offsets into [`KEY`].
fn load_key(client_address: u32, client_port: u32, server_port: u32) -> RuleBuilder {
    RuleBuilder::default()
        .match_meta(Meta::Protocol, true, &[Protocol::Udp.number()])
        .load(Header::Network, client_address, 4, KEY)
        .load(Header::Transport, client_port, 2, Register(KEY.0 + 1))
        .load(Header::Transport, server_port, 2, Register(KEY.0 + 2))
}
