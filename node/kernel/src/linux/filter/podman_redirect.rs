//! Redirects a Podman container's queries from aardvark-dns, the resolver of Podman's own networks, to our server.
//!
//! Podman lists both resolvers in `resolv.conf`, in any order, and a client accepts the first NXDOMAIN. These rules
//! need connection tracking, so only containers that are on such a network get them. The table belongs to the socket
//! of `dns_redirect`, so aardvark-dns gets the queries again when our server is gone.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::firewall::{Expr, Hook, Kind, Meta, Protocol, Refusal},
    records::octets,
};

use super::{
    builder::{RuleBuilder, Transaction, has_chain, has_table, remove_table, table_named},
    dns_redirect::{NAT_CHAIN, table_name, translate_to},
    headers::{DESTINATION_PORT, IpHeader},
    numbers::{DELTABLE, INET, NEWTABLE, table},
};
use crate::linux::socket::Socket;

const TABLE: &str = "netnode-names-podman";

/// Replaces the list of redirected `resolvers`. Our server answers queries to `at`, and listens on `port`.
pub(in super::super) fn redirect_podman(
    socket: &mut Socket,
    (at, port): (SocketAddr, u16),
    resolvers: &[IpAddr],
) -> io::Result<()> {
    if resolvers.is_empty() {
        return remove_table(socket, INET, TABLE);
    }
    // Normally, translate queries to port 53, which `dns_redirect` then rewrites. If `dns_redirect` uses NAT instead,
    // translate directly to our server's real port, because the kernel applies DNAT to a packet only once.
    let (family, redirect_table) = (IpHeader::of(at.ip()).family, table_name(socket, at));
    let port = if has_chain(socket, family, redirect_table, NAT_CHAIN) { port } else { at.port() };
    let mut transaction = Transaction::new(INET, TABLE);
    if has_table(socket, INET, TABLE) {
        transaction.push(DELTABLE, 0, table_named(TABLE));
    }
    transaction.push(NEWTABLE, NLM_F_CREATE, table_named(TABLE).number(table::FLAGS, table::OWNER));
    transaction.add_base_chain(NAT_CHAIN, Kind::Nat, Hook::Output, -105);
    for resolver in resolvers {
        let header = IpHeader::of(*resolver);
        let action = match (resolver, at) {
            (IpAddr::V4(_), SocketAddr::V4(own)) => translate_to(*own.ip(), port),
            // Queries can be translated only between IPv4 addresses. Reject the others, so that the client tries its
            // next resolver without waiting for a timeout.
            _ => RuleBuilder::from_exprs(&[Expr::Reject(Refusal::Unreachable)]),
        };
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let rule = RuleBuilder::default()
                .match_meta(Meta::Family, true, &[header.family])
                .match_address(header.destination, true, &octets(*resolver))
                .match_meta(Meta::Protocol, true, &[protocol.number()])
                .match_port(DESTINATION_PORT, true, at.port());
            transaction.append_rule(NAT_CHAIN, rule.then(&action));
        }
    }
    transaction.commit(socket)
}
