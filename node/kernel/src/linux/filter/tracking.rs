//! Reads the connections of a sandbox from connection tracking, which is turned on there for as long as it is needed.
//!
//! The kernel keeps a closed connection for at least ten seconds, so periodic reads miss none.

use std::{collections::BTreeSet, io, mem};

use netnode_plan::{
    host::firewall::{Ct, Expr, Hook, Kind},
    learned::Tracked,
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction, remove_table},
    numbers::INET,
};
use crate::linux::{conntrack, identity::Namespace, namespace::inside, socket::Socket};

const TABLE: &str = "netnode-learning";
const CHAIN: &str = "track";

/// Tracks the connections of one sandbox until it is dropped, and keeps the sandbox's namespace alive. Dropping it
/// blocks for several milliseconds.
#[derive(Debug)]
pub struct ConnectionTracker {
    socket: Socket,
    /// The conntrack IDs of the connections that `read_new` has already reported, and that still exist.
    reported: BTreeSet<u32>,
}

impl ConnectionTracker {
    /// Enables connection tracking in the namespace, by installing a rule that reads conntrack state but doesn't affect
    /// any packet.
    ///
    /// # Errors
    /// The namespace can't be entered, or the kernel rejects the rule.
    pub fn start(namespace: &Namespace) -> io::Result<Self> {
        let mut socket = inside(&namespace.file, Socket::netfilter)??;
        let mut install = |mut transaction: Transaction| {
            transaction.add_base_chain(CHAIN, Kind::Filter, Hook::Input, 0);
            let rule = RuleBuilder::default().expr(&Expr::Ct(Ct::State, SCRATCH));
            transaction.append_rule(CHAIN, rule.compare(true, &[0; 4]));
            transaction.commit(&mut socket)
        };
        // Prefer a table that is owned by our socket, because the kernel removes it even if netnode is killed. That
        // needs Linux 5.12, so fall back to an ordinary table.
        install(Transaction::with_owned_table(INET, TABLE))
            .or_else(|_| install(Transaction::replacing_table(INET, TABLE)))?;
        Ok(Self { socket, reported: BTreeSet::new() })
    }

    /// Makes the next read return all connections.
    pub fn rewind(&mut self) {
        self.reported.clear();
    }

    /// Passes each connection to `take`, unless an earlier call has done so.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn read_new(&mut self, mut take: impl FnMut(Tracked)) -> io::Result<()> {
        let before = mem::take(&mut self.reported);
        conntrack::for_each_connection(&mut self.socket, |id, connection| {
            self.reported.insert(id);
            if !before.contains(&id) {
                take(connection);
            }
        })
    }
}

impl Drop for ConnectionTracker {
    fn drop(&mut self) {
        // Ignore errors: a leftover table only costs a little throughput until the container stops.
        let _ = remove_table(&mut self.socket, INET, TABLE);
    }
}
