//! Blocks Docker's embedded resolver in a sandbox whose egress rules limit DNS.
//!
//! That resolver can forward queries from the host's namespace, where the egress rules don't apply. A container could
//! reach the resolver on its real port, or on port 53 while netnode is not running. The blocking table is not owned by
//! a socket, so it stays when netnode stops. It doesn't exempt packets with netnode's own mark, because any process
//! with `CAP_NET_RAW` can set that mark.

use std::io;

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::host::firewall::{Expr, Hook, Kind, Meta, Protocol, Verdict};

use super::{
    builder::{RuleBuilder, Transaction, has_table, table_named},
    dns_redirect::{ENGINE_ADDRESS, INPUT_CHAIN, INPUT_PRIORITY},
    headers::{DESTINATION_PORT, V4},
    numbers::{DELTABLE, IP, NEWTABLE},
};
use crate::linux::socket::Socket;

const TABLE: &str = "netnode-names-guard";

/// Drops packets to every port of the resolver's address except `only_port`. `None` removes the table.
pub(in super::super) fn guard_engine(
    socket: &mut Socket,
    only_port: Option<u16>,
) -> io::Result<()> {
    let mut transaction = Transaction::new(IP, TABLE);
    if has_table(socket, IP, TABLE) {
        transaction.push(DELTABLE, 0, table_named(TABLE));
    } else if only_port.is_none() {
        return Ok(());
    }
    if let Some(port) = only_port {
        transaction.push(NEWTABLE, NLM_F_CREATE, table_named(TABLE));
        transaction.add_base_chain(INPUT_CHAIN, Kind::Filter, Hook::Input, INPUT_PRIORITY + 1);
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let rule = RuleBuilder::default()
                .match_address(V4.destination, true, &ENGINE_ADDRESS.octets())
                .match_meta(Meta::Protocol, true, &[protocol.number()])
                .match_port(DESTINATION_PORT, false, port)
                .expr(&Expr::Verdict(Verdict::Drop));
            transaction.append_rule(INPUT_CHAIN, rule);
        }
    }
    transaction.commit(socket)
}
