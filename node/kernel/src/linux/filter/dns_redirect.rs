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
//!
//! There are two independent fallbacks for IPv4. Without owned tables, an ordinary table switches itself off when
//! our sockets are closed. Where a user namespace forbids rewriting packets, a NAT rule precedes Docker's rules.
//!
//! The host's own namespace always gets an ordinary table. `flush ruleset` would keep an owned table, and the copy in a
//! saved ruleset would then fail to load.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::firewall::{Expr, Field, Header, Hook, Kind, Meta, Protocol, Register, Target, Verdict},
    records::{Family, octets},
};

use super::{
    body,
    builder::{RuleBuilder, SCRATCH, Transaction, has_chain, has_table, read_table, remove_table},
    decode, elements,
    encode::{change_set, define_set},
    headers::{DESTINATION_PORT, IpHeader, SOURCE_PORT, V4},
    numbers::{IP, NEWSET, dynset, expr, set, table},
};
use crate::linux::{attributes::Attributes, conntrack, socket::Socket};

const TABLE: &str = "netnode-names";
/// The name of the redirect table in the host's namespace, where the table is not owned by a socket. It differs from
/// [`TABLE`], so that an earlier release can still create its own table under that name after a rollback.
const HOST_TABLE: &str = "netnode-host-names";
/// Our chain at the input hook. Its priority makes it run after all other chains at that hook.
pub(super) const INPUT_CHAIN: &str = "in";
pub(super) const INPUT_PRIORITY: i32 = 305;
/// The output chain that runs before all other chains.
pub(super) const OUTPUT_CHAIN: &str = "out";
/// The output chain that runs after NAT and before filtering.
const AFTER_NAT: &str = "after-nat";
/// The NAT chain that redirects port 53 where the kernel forbids rewriting packets directly. It runs before Docker's
/// NAT chain.
pub(super) const NAT_CHAIN: &str = "translate";
/// The set that disables the redirect after our DNS server has closed its sockets, by holding the server's address.
/// Only a table that is not owned by a socket needs it, because such a table outlives the server.
pub(super) const CLOSED_SET: &str = "closed";
/// The first byte of IPv4 loopback addresses.
pub(super) const LOOPBACK_PREFIX: u8 = 127;

/// The address of Docker's embedded resolver, before Docker's NAT rules translate it.
pub(in super::super) const ENGINE: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(ENGINE_ADDRESS, 53));
pub(super) const ENGINE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The packet mark of our own queries to Docker's resolver.
pub(in super::super) const ENGINE_MARK: u32 = 0x6e6e_0035;
/// The conntrack zone of our own queries to Docker's resolver. Without it, a query would follow the translation of an
/// earlier query that had the same source port, and reach the wrong resolver.
const ENGINE_ZONE: u16 = 53;

/// One way to redirect port 53: a table, and the kernel features that it uses.
#[derive(Clone, Copy)]
struct Method {
    table: &'static str,
    is_owned: bool,
    uses_nat: bool,
}

/// Redirects packets for `at` to another port of that address, in the socket's namespace. The redirect lasts until
/// the socket and the server's sockets are closed.
///
/// # Errors
/// The kernel lacks support, or another process redirects port 53 already (`ResourceBusy`).
pub(in super::super) fn redirect(
    socket: &mut Socket,
    at: SocketAddr,
    port: u16,
    is_host: bool,
) -> io::Result<()> {
    let methods = [(true, false), (true, true), (false, false), (false, true)];
    let is_usable = |&(is_owned, uses_nat): &(bool, bool)| match at {
        SocketAddr::V4(_) => !(is_owned && is_host),
        SocketAddr::V6(_) => is_owned && !uses_nat,
    };
    let table = if is_host && at.is_ipv4() { HOST_TABLE } else { TABLE };
    let mut result = Ok(());
    for (is_owned, uses_nat) in methods.into_iter().filter(is_usable) {
        result = install(socket, at, port, Method { table, is_owned, uses_nat });
        if !result.as_ref().is_err_and(|it| it.kind() != ErrorKind::ResourceBusy) {
            break;
        }
    }
    result
}

/// Whether the rules that [`redirect`] installs are present. Returns false if port 53 is redirected only by the rules
/// of an earlier netnode release.
pub(in super::super) fn is_redirected(socket: &mut Socket, at: SocketAddr) -> bool {
    let name = if at == ENGINE { AFTER_NAT } else { INPUT_CHAIN };
    let table = table_name(socket, at);
    is_closed(socket, at, table) != Some(true)
        && [name, NAT_CHAIN].iter().any(|chain| has_chain(socket, family(at), table, chain))
}

/// Whether a socket owns the redirect table, so that no other program can change it.
pub(in super::super) fn is_redirect_owned(socket: &mut Socket, at: SocketAddr) -> bool {
    let table = table_name(socket, at);
    has_owner(socket, at, table)
}

fn has_owner(socket: &mut Socket, at: SocketAddr, name: &str) -> bool {
    read_table(socket, family(at), name).is_ok_and(|found| {
        body(&found).and_then(|it| it.number(table::FLAGS)).unwrap_or(0) & table::OWNER != 0
    })
}

/// The name of the table that [`redirect`] has created in the socket's namespace.
pub(super) fn table_name(socket: &mut Socket, at: SocketAddr) -> &'static str {
    if has_table(socket, family(at), HOST_TABLE) { HOST_TABLE } else { TABLE }
}

/// Whether the host's namespace has the socket-owned redirect table that earlier netnode releases created.
pub(in super::super) fn has_owned_host_table(socket: &mut Socket, at: SocketAddr) -> bool {
    at.is_ipv4() && has_table(socket, IP, TABLE)
}

/// Whether a redirect table without an owning socket has disabled itself because our DNS server's sockets were closed.
/// Returns `None` if there is no such table.
pub(super) fn is_closed(socket: &mut Socket, at: SocketAddr, table: &str) -> Option<bool> {
    let parts = elements(socket, family(at), table, CLOSED_SET).ok()?;
    Some(parts.iter().filter_map(|part| body(part)).flat_map(decode::elements).next().is_some())
}

/// Removes the redirect table if no socket owns it, because the kernel doesn't remove such a table automatically.
pub(in super::super) fn remove_unowned(socket: &mut Socket, at: SocketAddr) -> io::Result<()> {
    let table = table_name(socket, at);
    if is_closed(socket, at, table).is_none() {
        return Ok(());
    }
    remove_table(socket, family(at), table)
}

fn install(socket: &mut Socket, at: SocketAddr, port: u16, method: Method) -> io::Result<()> {
    let family = family(at);
    let start =
        if method.is_owned { Transaction::with_owned_table } else { Transaction::replacing_table };
    let mut transaction = start(family, method.table);
    transaction.add_base_chain(INPUT_CHAIN, Kind::Filter, Hook::Input, INPUT_PRIORITY);
    transaction.add_base_chain(OUTPUT_CHAIN, Kind::Filter, Hook::Output, -305);
    let mut chains = vec![INPUT_CHAIN];
    if method.uses_nat {
        transaction.add_base_chain(NAT_CHAIN, Kind::Nat, Hook::Output, -105);
        chains.push(NAT_CHAIN);
    } else if at == ENGINE {
        transaction.add_base_chain(AFTER_NAT, Kind::Filter, Hook::Output, -90);
        chains.push(AFTER_NAT);
    }
    if let (false, SocketAddr::V4(at)) = (method.is_owned, at) {
        add_closing(&mut transaction, at, port, method);
        for chain in chains.into_iter().chain([OUTPUT_CHAIN]) {
            let closed = Expr::Lookup { set: CLOSED_SET.into(), key: SCRATCH, into: None };
            let rule = RuleBuilder::default().load(Header::Network, V4.destination, 4, SCRATCH);
            transaction
                .append_rule(chain, rule.expr(&closed).expr(&Expr::Verdict(Verdict::Accept)));
        }
    }
    if at == ENGINE {
        transaction.append_rule(INPUT_CHAIN, reject_untranslated());
    }
    match at {
        SocketAddr::V4(at) if method.uses_nat => add_translation(&mut transaction, at, port),
        _ => add_rewrites(&mut transaction, at, port),
    }
    transaction.commit(socket).map_err(|error| {
        let has_other_owner =
            error.kind() == ErrorKind::PermissionDenied && has_owner(socket, at, method.table);
        if has_other_owner { ErrorKind::ResourceBusy.into() } else { error }
    })?;
    if method.uses_nat {
        // Delete stale conntrack entries. Otherwise a client that reuses its source port would keep reaching Docker's
        // resolver or our previous port.
        conntrack::delete_matching(socket, |flow| {
            flow.protocol == Protocol::Udp.number() && flow.front == at && flow.to.port() != port
        })?;
    }
    Ok(())
}

/// Adds the rules that disable the redirect, by filling [`CLOSED_SET`], when the kernel refuses a query because our DNS
/// server's port is closed. The client's next attempt then reaches Docker's resolver, or an earlier netnode release
/// that listens on port 53.
fn add_closing(transaction: &mut Transaction, at: SocketAddrV4, port: u16, method: Method) {
    /// The offset of the original packet in an ICMP error, and of its ports if it has no IP options.
    const QUOTED: u32 = 8;
    const QUOTED_PORTS: u32 = QUOTED + 20;
    let set = define_set(method.table, CLOSED_SET, set::DYNAMIC, &[Field::V4], &[]);
    transaction.push(NEWSET, NLM_F_CREATE, set);
    let from_server = |protocol: u8| {
        let rule = RuleBuilder::default().match_address(V4.source, true, &at.ip().octets());
        rule.match_meta(Meta::Protocol, true, &[protocol])
    };
    let close = |rule: RuleBuilder| {
        let add = change_set(CLOSED_SET, dynset::ADD, SCRATCH);
        rule.load(Header::Network, V4.source, 4, SCRATCH).raw(("dynset", add))
    };
    // Match the ICMP "port unreachable" error that the kernel sends when our UDP port is closed.
    let refusal = from_server(1).match_transport(0, &[3]).match_transport(1, &[3]);
    let mut udp = close(refusal.match_port(QUOTED_PORTS + DESTINATION_PORT, true, port));
    if !method.uses_nat {
        // Restore port 53 in the packet that the ICMP error quotes. Otherwise the client would not recognise the error,
        // and would wait for its timeout.
        udp = udp.set_quoted_port(QUOTED_PORTS + DESTINATION_PORT, at.port());
    }
    // Match the TCP reset that the kernel sends when our port is closed. No other segment has sequence number 0
    // together with the flags RST and ACK.
    let tcp = from_server(Protocol::Tcp.number()).match_port(SOURCE_PORT, true, port);
    let tcp = close(tcp.match_transport(4, &[0; 4]).match_transport(13, &[0x14]));
    transaction.append_rule(OUTPUT_CHAIN, udp);
    transaction.append_rule(OUTPUT_CHAIN, tcp);
}

/// Adds the rules that translate the port of queries to `at`, except for our own queries to Docker's resolver.
fn add_translation(transaction: &mut Transaction, at: SocketAddrV4, port: u16) {
    let zone = match_own_query(true)
        .expr(&Expr::Immediate(ENGINE_ZONE.to_ne_bytes().into(), SCRATCH))
        .expr(&Expr::Put(Target::OriginalZone, SCRATCH));
    transaction.append_rule(OUTPUT_CHAIN, zone);
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let rule = match_own_query(false)
            .match_address(V4.destination, true, &at.ip().octets())
            .match_meta(Meta::Protocol, true, &[protocol.number()])
            .match_port(DESTINATION_PORT, true, at.port())
            .then(&translate_to(*at.ip(), port));
        transaction.append_rule(NAT_CHAIN, rule);
    }
}

/// Builds the action that translates a connection's destination.
pub(super) fn translate_to(address: Ipv4Addr, port: u16) -> RuleBuilder {
    RuleBuilder::from_exprs(&[
        Expr::Immediate(address.octets().into(), SCRATCH),
        Expr::Immediate(port.to_be_bytes().into(), Register(4)),
        Expr::Dnat { family: Family::V4, address: SCRATCH, port: Some(Register(4)) },
    ])
}

fn family(at: SocketAddr) -> u8 {
    IpHeader::of(at.ip()).family
}

/// Adds the rules that rewrite port 53 to our server's `port` in queries to `at`, and back to 53 in responses. If `at`
/// is the address of Docker's resolver, queries carry our port while they pass Docker's NAT rules, so that those rules
/// don't match them.
fn add_rewrites(transaction: &mut Transaction, at: SocketAddr, port: u16) {
    let IpHeader { source, destination, .. } = IpHeader::of(at.ip());
    let mut rewrite = |chain, (address_offset, port_offset), from, to, condition: &RuleBuilder| {
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let rule = RuleBuilder::default()
                .match_address(address_offset, true, &octets(at.ip()))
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
    // Rewrite the source port of each response from our real port (`inner`) to port 53 (`outer`), at the point where it
    // still matches its conntrack entry. For ordinary queries, conntrack recorded the real port, so rewrite after NAT.
    // For queries that were translated from a gateway address, whose responses have a non-loopback destination,
    // conntrack recorded port 53, so rewrite before NAT.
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
