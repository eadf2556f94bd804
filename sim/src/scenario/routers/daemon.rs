//! A model of netnode's WireGuard driver on one host, built on the real state machine. It reads the tables
//! only on ticks.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use netdb_core::{
    entry::Lifetime,
    node::{CLUSTER_NETWORK, MemberState, Node, Operation, Write},
    view::Filter,
};
use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};
use netnode_plan::wireguard::{
    Announcement, Directory, Keys, Member, Options, Output, Peers, SENT_PERIOD, SPACING, TABLE,
};

use crate::world::internet::Kernel;

/// A message in flight: the destination link address and the payload.
pub(super) type Message = (Ipv4Addr, Vec<u8>);

/// The daemon of one host, including its persistent state.
pub(super) struct Daemon {
    pub(super) keys: Keys,
    /// The WireGuard announcement (the row that tells peers how to reach this host) that was published most recently.
    pub(super) announced: Announcement,
    pub(super) announced_at: Time,
    pub(super) directory: Directory,
    /// The state machine that manages WireGuard peers; `None` while the daemon is stopped.
    pub(super) peers: Option<Peers>,
    /// The last input to the peer state machine, kept to detect changes: the serial number of each member's
    /// announcement, whether that member is alive, and the address of the cluster's founder.
    last_input: (Vec<(u64, bool)>, Option<SocketAddr>),
    counters_read_at: Time,
    /// The hash of the tables when they were last read.
    tables_hash: u64,
}

impl Daemon {
    pub(super) fn new(keys: Keys, announced: Announcement, directory: Directory) -> Self {
        Self {
            keys,
            announced,
            directory,
            peers: None,
            last_input: (Vec::new(), None),
            announced_at: Time(0),
            counters_read_at: Time(0),
            tables_hash: 0,
        }
    }

    pub(super) fn start(&mut self, kernel: &Kernel) {
        self.peers =
            Some(Peers::new(self.announced.clone(), kernel.device().clone(), Options::default()));
        self.last_input = (Vec::new(), None);
    }

    /// Feeds the current table rows, member states and kernel state to the peer state machine. `named` holds the node
    /// ID of the cluster's founder and the address that its DNS name resolves to.
    pub(super) fn tick(
        &mut self,
        now: Time,
        node: &Node,
        kernel: &mut Kernel,
        named: (NodeId, SocketAddr),
    ) {
        self.read_rows(node);
        let Some(peers) = &mut self.peers else { return };
        let states: BTreeMap<NodeId, MemberState> = node.states().collect();
        let is_live =
            |id| matches!(states.get(&id), Some(MemberState::Alive | MemberState::Suspect));
        let hosts = || self.directory.iter();
        let last_input =
            (hosts().map(|(id, host)| (host.serial, is_live(id))).collect(), Some(named.1));
        if last_input != self.last_input {
            let members = hosts().map(|(id, host)| {
                let named = Vec::from_iter((id == named.0).then_some(named.1));
                (id, Member { announcement: Arc::clone(host), is_live: is_live(id), named })
            });
            peers.handle_members(now, members.collect());
            self.last_input = last_input;
        }
        if peers.needs_spare_port() {
            kernel.port = self.announced.addresses().spare_port();
        }
        peers.update_own(now, |own| (own.local, own.port) = (vec![kernel.local], kernel.port));
        if peers.needs_sent() && now.since(self.counters_read_at) >= SENT_PERIOD {
            self.counters_read_at = now;
            peers.handle_sent(now, Some(&kernel.sent));
        }
    }

    fn read_rows(&mut self, node: &Node) {
        let hash = node.networks().iter().fold(0, |all, network| all ^ network.hash);
        if std::mem::replace(&mut self.tables_hash, hash) == hash {
            return;
        }
        let filter = Filter {
            network: Name::new(CLUSTER_NETWORK).ok(),
            table: Name::new(TABLE).ok(),
            ..Filter::default()
        };
        for (_, row) in node.rows(&filter) {
            let known = row.key().try_into().ok().and_then(|id| self.directory.row(NodeId(id)));
            if known.is_none_or(|known| **known != *row.value()) {
                // Ignore the error for an invalid row, because no host forges rows in this scenario.
                let _ = self.directory.insert(row.value());
            }
        }
    }

    /// Applies the state machine's changes to the kernel; returns its messages and probes.
    pub(super) fn apply_outputs(
        &mut self,
        now: Time,
        kernel: &mut Kernel,
    ) -> (Vec<Message>, Vec<SocketAddr>) {
        let (mut messages, mut probes) = (Vec::new(), Vec::new());
        while let Some(output) = self.peers.as_mut().and_then(Peers::poll_output) {
            match output {
                Output::Change(change) => kernel.apply(now, &change),
                Output::Send(to, bytes) => messages.push((to, bytes)),
                Output::Probe(at) => probes.push(at),
            }
        }
        (messages, probes)
    }

    /// Returns the next announcement to publish, if it has changed and the rate limit allows.
    pub(super) fn next_announcement(&self, now: Time) -> Option<Announcement> {
        let mut own = self.peers.as_ref()?.own().clone();
        own.serial = self.announced.serial;
        let is_new = own != self.announced && now.since(self.announced_at) >= SPACING;
        own.serial += 1;
        is_new.then_some(own)
    }
}

/// Writes a host's announcement row; returns whether the node accepted the write.
pub(super) fn write(node: &mut Node, now: Now, of: NodeId, row: Vec<u8>) -> bool {
    let (Ok(network), Ok(table)) = (Name::new(CLUSTER_NETWORK), Name::new(TABLE)) else {
        return false;
    };
    let (lifetime, operation) = (Lifetime::Cluster, Operation::Upsert);
    node.write(
        now,
        &Write { network, table, lifetime, key: of.0.to_vec(), operation, value: row.into() },
    )
    .is_ok()
}
