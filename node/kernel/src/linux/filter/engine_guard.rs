//! Blocks Docker's embedded resolver in a sandbox whose egress rules limit DNS.
//!
//! That resolver can forward queries from the host's namespace, where the egress rules don't apply. A container could
//! reach the resolver on its real port, or on port 53 while netnode is not running. The blocking table is not owned by
//! a socket, so it stays when netnode stops. It doesn't exempt packets with netnode's own mark, because any process
//! with `CAP_NET_RAW` can set that mark.

use std::io;

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::host::firewall::{Expr, Meta, Protocol, Verdict};

use super::{
    builder::{RuleBuilder, Transaction, has_table},
    dns_redirect::{
        DESTINATION_OFFSET, DESTINATION_PORT, ENGINE_ADDRESS, INPUT_CHAIN, INPUT_PRIORITY, LOCAL_IN,
    },
    numbers::{DELTABLE, IP, NEWTABLE, table},
};
use crate::linux::{attributes::Attributes, socket::Socket};

const TABLE: &str = "netnode-names-guard";

/// Drops packets to every port of the resolver's address except `only_port`. `None` removes the table.
pub(in super::super) fn guard_engine(
    socket: &mut Socket,
    only_port: Option<u16>,
) -> io::Result<()> {
    let named = || Attributes::default().text(table::NAME, TABLE);
    let mut transaction = Transaction::new(IP, TABLE);
    if has_table(socket, IP, TABLE) {
        transaction.push(DELTABLE, 0, named());
    } else if only_port.is_none() {
        return Ok(());
    }
    if let Some(port) = only_port {
        transaction.push(NEWTABLE, NLM_F_CREATE, named());
        transaction.add_base_chain(INPUT_CHAIN, LOCAL_IN, INPUT_PRIORITY + 1, NLM_F_CREATE);
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let rule = RuleBuilder::default()
                .match_address(DESTINATION_OFFSET, true, &ENGINE_ADDRESS.octets())
                .match_meta(Meta::Protocol, true, &[protocol.number()])
                .match_port(DESTINATION_PORT, false, port)
                .expr(&Expr::Verdict(Verdict::Drop));
            transaction.append_rule(INPUT_CHAIN, rule);
        }
    }
    transaction.commit(socket)
}
