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
    host::firewall::{Expr, Meta, Protocol, Refusal, Register},
    records::Family,
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction, has_table, remove_table},
    dns_redirect::{
        DESTINATION_OFFSET, DESTINATION_PORT, LOCAL_OUT, NAT_CHAIN, has_chain, table_name,
    },
    numbers::{DELTABLE, INET, NEWTABLE, table},
};
use crate::linux::{attributes::Attributes, socket::Socket};

const TABLE: &str = "netnode-names-podman";
const DESTINATION_OFFSET_V6: u32 = 24;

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
    let redirect_table = table_name(socket, at);
    let port = if has_chain(socket, at, redirect_table, NAT_CHAIN) { port } else { at.port() };
    let mut transaction = Transaction::new(INET, TABLE);
    let named = || Attributes::default().text(table::NAME, TABLE);
    if has_table(socket, INET, TABLE) {
        transaction.push(DELTABLE, 0, named());
    }
    transaction.push(NEWTABLE, NLM_F_CREATE, named().number(table::FLAGS, table::OWNER));
    transaction.add_nat_chain(NAT_CHAIN, LOCAL_OUT, -105);
    for resolver in resolvers {
        let (offset, address) = match resolver {
            IpAddr::V4(address) => (DESTINATION_OFFSET, address.octets().to_vec()),
            IpAddr::V6(address) => (DESTINATION_OFFSET_V6, address.octets().to_vec()),
        };
        let action = match (resolver, at) {
            (IpAddr::V4(_), SocketAddr::V4(own)) => RuleBuilder::from_exprs(&[
                Expr::Immediate(own.ip().octets().into(), SCRATCH),
                Expr::Immediate(port.to_be_bytes().into(), Register(4)),
                Expr::Dnat { family: Family::V4, address: SCRATCH, port: Some(Register(4)) },
            ]),
            // Queries can be translated only between IPv4 addresses. Reject the others, so that the client tries its
            // next resolver without waiting for a timeout.
            _ => RuleBuilder::from_exprs(&[Expr::Reject(Refusal::Unreachable)]),
        };
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let rule = RuleBuilder::default()
                .match_meta(Meta::Family, true, &[Family::of(*resolver).number()])
                .match_address(offset, true, &address)
                .match_meta(Meta::Protocol, true, &[protocol.number()])
                .match_port(DESTINATION_PORT, true, at.port());
            transaction.append_rule(NAT_CHAIN, rule.then(&action));
        }
    }
    transaction.commit(socket)
}
