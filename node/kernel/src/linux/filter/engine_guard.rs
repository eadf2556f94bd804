//! Blocks Docker's embedded resolver in a sandbox whose egress rules limit DNS, or that shares a network with a hidden
//! copy of a service.
//!
//! That resolver can forward queries from the host's namespace, where the egress rules don't apply, and it answers with
//! the copy. A container could reach the resolver on its real port, or on port 53 while netnode is not running. The
//! blocking table is not owned by a socket, so it stays when netnode stops.

use std::io;

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::host::firewall::{Expr, Hook, Kind, Meta, Protocol, Verdict};

use super::{
    builder::{RuleBuilder, Transaction, has_table, table_named},
    dns_redirect::{ENGINE_ADDRESS, INPUT_CHAIN, INPUT_PRIORITY, match_own_query},
    headers::{DESTINATION_PORT, V4},
    numbers::{DELTABLE, IP, NEWTABLE},
};
use crate::linux::socket::Socket;

const TABLE: &str = "netnode-names-guard";

/// The packets that may still reach the address of Docker's resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineGuard {
    /// The port of netnode's DNS server.
    pub only_port: u16,
    /// Whether netnode's own queries pass too. Egress rules must not allow that, because any process with `CAP_NET_RAW` can
    /// set their mark.
    pub admits_own_queries: bool,
}

/// Drops all other packets to the resolver's address. `None` removes the table.
pub(in super::super) fn guard_engine(
    socket: &mut Socket,
    guard: Option<EngineGuard>,
) -> io::Result<()> {
    let mut transaction = Transaction::new(IP, TABLE);
    if has_table(socket, IP, TABLE) {
        transaction.push(DELTABLE, 0, table_named(TABLE));
    } else if guard.is_none() {
        return Ok(());
    }
    if let Some(EngineGuard { only_port: port, admits_own_queries }) = guard {
        transaction.push(NEWTABLE, NLM_F_CREATE, table_named(TABLE));
        transaction.add_base_chain(INPUT_CHAIN, Kind::Filter, Hook::Input, INPUT_PRIORITY + 1);
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let others =
                if admits_own_queries { match_own_query(false) } else { RuleBuilder::default() };
            let rule = others
                .match_address(V4.destination, true, &ENGINE_ADDRESS.octets())
                .match_meta(Meta::Protocol, true, &[protocol.number()])
                .match_port(DESTINATION_PORT, false, port)
                .expr(&Expr::Verdict(Verdict::Drop));
            transaction.append_rule(INPUT_CHAIN, rule);
        }
    }
    transaction.commit(socket)
}
