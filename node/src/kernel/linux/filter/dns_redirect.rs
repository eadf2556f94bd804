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

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::host::firewall::{Meta, Protocol};

use super::{
    builder::{RuleBuilder, Transaction},
    message,
    numbers::{GETCHAIN, GETTABLE, IP, IP6, chain, expr, table},
};
use crate::kernel::linux::{attributes::Attributes, socket::Socket};

pub(super) const TABLE: &str = "netnode-names";
/// The input chain, which runs after all other chains.
pub(super) const INPUT_CHAIN: &str = "in";
pub(super) const INPUT_PRIORITY: i32 = 305;
/// The output chain that runs before all other chains.
pub(super) const OUTPUT_CHAIN: &str = "out";
/// The output chain that runs after NAT and before filtering.
const AFTER_NAT: &str = "after-nat";
/// The hooks `NF_INET_LOCAL_IN` and `NF_INET_LOCAL_OUT`.
pub(super) const LOCAL_IN: u32 = 1;
const LOCAL_OUT: u32 = 3;
/// Offsets of the ports in a UDP or TCP header.
pub(super) const SOURCE_PORT: u32 = 0;
pub(super) const DESTINATION_PORT: u32 = 2;
/// The first byte of IPv4 loopback addresses.
pub(super) const LOOPBACK_PREFIX: u8 = 127;

/// The address of Docker's embedded resolver, before Docker's NAT rules translate it.
pub(in super::super) const ENGINE: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(ENGINE_ADDRESS, 53));
pub(super) const ENGINE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The packet mark of our own queries to Docker's resolver.
pub(in super::super) const ENGINE_MARK: u32 = 0x6e6e_0035;

/// Redirects packets for `at` to another port of that address, in the socket's namespace and until the socket is
/// closed.
///
/// # Errors
/// The kernel lacks support, or another process redirects port 53 already (`ResourceBusy`).
pub(in super::super) fn redirect(socket: &mut Socket, at: SocketAddr, port: u16) -> io::Result<()> {
    let family = family(at);
    let mut transaction = Transaction::with_owned_table(family, TABLE);
    let flags = NLM_F_CREATE | NLM_F_EXCL;
    transaction.add_base_chain(INPUT_CHAIN, LOCAL_IN, INPUT_PRIORITY, flags);
    transaction.add_base_chain(OUTPUT_CHAIN, LOCAL_OUT, -305, flags);
    if at == ENGINE {
        transaction.add_base_chain(AFTER_NAT, LOCAL_OUT, -90, flags);
        transaction.append_rule(INPUT_CHAIN, reject_untranslated());
    }
    add_rewrites(&mut transaction, at, port);
    transaction.commit(socket).map_err(|error| {
        let named = Attributes::default().text(table::NAME, TABLE).end();
        let has_other_owner = error.kind() == ErrorKind::PermissionDenied
            && socket.request_raw(message(GETTABLE, 0, family, &named)).is_ok();
        if has_other_owner { ErrorKind::ResourceBusy.into() } else { error }
    })
}

/// Whether port 53 is redirected as [`redirect`] does it, and not as an earlier release did.
pub(in super::super) fn is_redirected(socket: &mut Socket, at: SocketAddr) -> bool {
    let name = if at == ENGINE { AFTER_NAT } else { INPUT_CHAIN };
    let named = Attributes::default().text(chain::TABLE, TABLE).text(chain::NAME, name);
    socket.request_raw(message(GETCHAIN, 0, family(at), &named.end())).is_ok()
}

fn family(at: SocketAddr) -> u8 {
    if at.is_ipv4() { IP } else { IP6 }
}

/// Adds the rules that rewrite the port of queries to `at` and of their responses. At the address of Docker's
/// resolver, the port stays hidden until the packet has passed Docker's NAT rules.
fn add_rewrites(transaction: &mut Transaction, at: SocketAddr, port: u16) {
    let (address, source, destination) = match at {
        SocketAddr::V4(at) => (at.ip().octets().to_vec(), 12, 16),
        SocketAddr::V6(at) => (at.ip().octets().to_vec(), 8, 24),
    };
    let mut rewrite = |chain, (address_offset, port_offset), from, to, condition: &RuleBuilder| {
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let rule = RuleBuilder::default()
                .match_address(address_offset, true, &address)
                .match_meta(Meta::Protocol, true, &[protocol.number()])
                .match_port(port_offset, true, from)
                .then(condition)
                .set_port(protocol, port_offset, to);
            transaction.append_rule(chain, rule);
        }
    };
    let (query, response) = ((destination, DESTINATION_PORT), (source, SOURCE_PORT));
    let (outer, inner, always) = (at.port(), port, RuleBuilder::default());
    if at != ENGINE {
        rewrite(INPUT_CHAIN, query, outer, inner, &always);
        rewrite(OUTPUT_CHAIN, response, inner, outer, &always);
        return;
    }
    rewrite(OUTPUT_CHAIN, query, outer, inner, &match_own_query(false));
    rewrite(AFTER_NAT, query, inner, outer, &always);
    rewrite(INPUT_CHAIN, query, outer, inner, &always);
    // Conntrack sees the inner port in both directions, except for queries that were translated from a gateway
    // address. Their responses have a non-loopback destination, and need the outer port before NAT.
    let to_loopback =
        |equal| RuleBuilder::default().match_address(destination, equal, &[LOOPBACK_PREFIX]);
    rewrite(OUTPUT_CHAIN, response, inner, outer, &to_loopback(false));
    rewrite(AFTER_NAT, response, inner, outer, &to_loopback(true));
}

/// Rejects our own query to Docker's resolver if no Docker rule has translated it. Otherwise, a DNS server in the
/// container could receive the query and forward it back to us.
fn reject_untranslated() -> RuleBuilder {
    let reject = Attributes::default()
        .number(expr::REJECT_TYPE, expr::ICMP_UNREACH)
        .bytes(expr::REJECT_CODE, &[expr::ICMP_PORT_UNREACH]);
    match_own_query(true).match_port(DESTINATION_PORT, true, ENGINE.port()).raw(("reject", reject))
}

/// Matches our own queries to Docker's resolver, or all other packets if `equal` is false.
pub(super) fn match_own_query(equal: bool) -> RuleBuilder {
    RuleBuilder::default().match_meta(Meta::Mark, equal, &ENGINE_MARK.to_ne_bytes())
}
