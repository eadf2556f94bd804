//! Sets the source of a container's UDP replies to the address at which the request arrived.
//!
//! A server that listens on all addresses lets the kernel choose the source of a reply. If the default route uses
//! another link than the request did, the host can't match the reply to the request, and the client ignores it.
//!
//! The rules remember each client instead of matching the server's port, because an application may also use that port
//! for its own traffic, which has to follow the default route.

use std::{io, net::IpAddr};

use netnode_plan::{
    host::firewall::{Expr, Field, Header, Hook, Kind, Meta, Protocol, Register, Target, mark},
    records::octets,
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction, has_chain},
    encode::change_set,
    headers::{DESTINATION_PORT, IpHeader, SOURCE_PORT},
    numbers::dynset,
};
use crate::linux::socket::Socket;

const TABLE: &str = "netnode-replies";
/// The set of recent UDP clients, keyed by client port, server port and client address. The kernel limits it to 65,535
/// entries.
const CLIENTS: &str = "clients";
const OUTPUT_CHAIN: &str = "out";
/// How long a client is remembered after its last request. Conntrack's timeout for UDP streams is shorter.
const CLIENT_TIMEOUT_MS: u64 = 180_000;
/// A priority before connection tracking, which must see the corrected address.
const PRIORITY: i32 = -310;
/// The first register of a key.
const KEY: Register = Register(4);

/// The packet mark of IPv6 replies, for a routing rule to match. Before Linux 5.13, the kernel ignores the ports of a
/// packet that it routes again, so the usual rule for IPv6 replies doesn't match.
pub(in super::super) const MARK: u32 = mark::BACK;

fn input_chain(address: IpAddr) -> String {
    format!("to-{address}").replace(':', "-")
}

/// Whether the socket's namespace has the rules for requests to `address`.
pub(in super::super) fn is_installed(socket: &mut Socket, address: IpAddr) -> bool {
    has_chain(socket, IpHeader::of(address).family, TABLE, &input_chain(address))
}

/// Installs the rules for requests to `address`.
pub(in super::super) fn install(socket: &mut Socket, address: IpAddr) -> io::Result<()> {
    let input_chain = input_chain(address);
    let IpHeader { family, field, source, destination, length } = IpHeader::of(address);
    let bytes = octets(address);
    let mut transaction = Transaction::replacing_table(family, TABLE);
    transaction.add_timed_set(CLIENTS, &[Field::Port, Field::Port, field], &[], CLIENT_TIMEOUT_MS);
    transaction.add_base_chain(&input_chain, Kind::Filter, Hook::Input, PRIORITY);
    // Use a chain of type `route`, so that the kernel routes a reply again after the chain has changed its source
    // address.
    transaction.add_base_chain(OUTPUT_CHAIN, Kind::Route, Hook::Output, PRIORITY);
    // Remember the clients that send to `address`. Forget a client when it sends to another of the container's
    // addresses, for example through a port that Docker publishes.
    for (is_ours, operation) in [(true, dynset::UPDATE), (false, dynset::DELETE)] {
        let change = change_set(CLIENTS, operation, KEY);
        let request = load_key(SOURCE_PORT, DESTINATION_PORT, (source, length));
        let request = request.match_address(destination, is_ours, &bytes).raw(("dynset", change));
        transaction.append_rule(&input_chain, request);
    }
    let reply = load_key(DESTINATION_PORT, SOURCE_PORT, (destination, length))
        .expr(&Expr::Lookup { set: CLIENTS.into(), key: KEY, into: None })
        .expr(&Expr::Immediate(bytes, SCRATCH));
    let reply = if address.is_ipv4() {
        reply.expr(&Expr::WriteV4 { offset: source, from: SCRATCH })
    } else {
        let (base, offset) = (Header::Network, source);
        reply
            .expr(&Expr::Write { base, offset, length, from: SCRATCH, summed: true })
            // Keep an existing mark, because the container's own firewall may depend on it.
            .match_meta(Meta::Mark, true, &[0; 4])
            .expr(&Expr::Immediate(MARK.to_ne_bytes().into(), SCRATCH))
            .expr(&Expr::Put(Target::Mark, SCRATCH))
    };
    transaction.append_rule(OUTPUT_CHAIN, reply);
    transaction.commit(socket)
}

/// Matches UDP, and loads the fields at these offsets into [`KEY`].
fn load_key(
    client_port: u32,
    server_port: u32,
    (client_address, length): (u32, u32),
) -> RuleBuilder {
    RuleBuilder::default()
        .match_meta(Meta::Protocol, true, &[Protocol::Udp.number()])
        .load(Header::Transport, client_port, 2, KEY)
        .load(Header::Transport, server_port, 2, Register(KEY.0 + 1))
        .load(Header::Network, client_address, length, Register(KEY.0 + 2))
}
