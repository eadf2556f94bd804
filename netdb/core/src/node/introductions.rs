//! Public keys of others, which packets need from version 3 of the protocol on.
//!
//! They are in the admissions. A node whose admission has not arrived yet presents it itself: an
//! introduction is that row. The cluster's key that seals it is what vouches for the node, so it counts only under keys
//! that no former member holds. It is judged before it is stored.

use alloc::vec::Vec;
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    codec, gossip::Agreement, identity::NodeId, keyring::Key, packet::PROVEN_SINCE, time::Now,
};
use serde::Serialize;

use super::{Node, Phase};
use crate::{
    entry::{Entry, RowKey},
    presence::Presence,
    records,
    wire::{Batch, BatchBuilder},
};

/// The most bytes of an admission that a newcomer presents: keys, name and voucher take less.
const MAX_ADMISSION: usize = 512;

impl Node {
    /// Whether packets prove their sender in this cluster, and rows may carry proofs.
    pub(super) fn proves(&self) -> bool {
        self.protocol_version() >= PROVEN_SINCE
    }

    /// Encodes a record, with what follows it from version 3 of the protocol on.
    pub(super) fn encode_proven<T: Serialize, L: Serialize>(
        &self,
        record: &T,
        proof: &L,
    ) -> Vec<u8> {
        if self.proves() { records::encode_with(record, proof) } else { records::encode(record) }
    }

    /// Replaces how secrets are agreed on, for simulators (see [`Agreement`]).
    pub fn set_agreement(&mut self, agreement: Agreement) {
        self.gossip.set_agreement(agreement);
    }

    /// Hands over the keys of a node that something waits for, or asks that node for them.
    pub(super) fn keys_wanted(&mut self, now: Now, of: NodeId, addr: Option<SocketAddr>) {
        if let Some(record) = self.admission(of) {
            self.gossip.meet(now, &record.identity);
        } else if let Some(addr) = addr {
            self.introduce(now, (Some(of), addr), true);
        }
    }

    fn introduce(&mut self, now: Now, to: (Option<NodeId>, SocketAddr), asks: bool) {
        self.sign_waiting();
        let row = RowKey::shared(records::ADMITTED, &self.id.0);
        let Some(network) = self.networks.get(&*self.cluster_name) else { return };
        let Some(entry) = network.replica.get(&row) else { return };
        let mut batch = BatchBuilder::new(self.gossip.max_frame());
        batch.add(entry, Duration::ZERO);
        let body = codec::encode(&batch.finish());
        self.gossip.introduce(now, to, asks, &body);
    }

    /// Handles the admission of a node that it presents itself.
    pub(super) fn introduced(
        &mut self,
        now: Now,
        (from, addr): (NodeId, SocketAddr),
        asks: bool,
        body: &[u8],
    ) {
        let cluster = self.cluster_name.clone();
        let batch: Option<Batch> = codec::decode(body).ok();
        let rows = batch
            .and_then(|batch| self.unpack(now, None, &cluster, batch))
            .map(|checked| checked.rows);
        let row =
            rows.into_iter().flatten().next().filter(|row| self.is_newcomer(from, &row.entry));
        self.handle_rows(now, from, &cluster, row.into_iter().collect());
        let Some(record) = self.admission(from) else { return };
        self.gossip.meet(now, &record.identity);
        if asks {
            self.introduce(now, (Some(from), addr), false);
        }
        if !self.presences.get(from).is_some_and(Presence::is_up) {
            // It may have a new address that nobody told.
            self.gossip.announce_at(from, addr);
        }
    }

    /// Whether a row is the valid admission of a node that is not known yet. Its writer may be a member that this
    /// node has missed, or this node itself before it was restored from a backup.
    fn is_newcomer(&self, node: NodeId, entry: &Entry) -> bool {
        let is_valid =
            |value: &[u8]| value.len() <= MAX_ADMISSION && self.is_admission(node, value);
        entry.row == RowKey::shared(records::ADMITTED, &node.0)
            && !self.admits(node)
            && entry.value.as_deref().is_some_and(is_valid)
    }

    /// Lets newcomers present their admission under the keys that no former member holds.
    pub(super) fn limit_introductions(&mut self) {
        let (exposed, depth) = (self.exposed_epoch(), self.evictions.depth());
        let is_safe = |key: &&Key| key.epoch() > exposed && self.depth_of_key(key.id()) >= depth;
        let keys = self.gossip.keyring().iter().filter(|_| !self.is_token_exposed());
        let keys = keys.filter(is_safe).map(Key::id).collect();
        self.gossip.hear_newcomers_under(keys);
    }

    /// Announces this node at a broadcast address, in case all other members have new addresses.
    pub fn search(&mut self, now: Now, addr: SocketAddr) {
        if self.phase != Phase::Running {
            return;
        }
        if self.proves() {
            self.introduce(now, (None, addr), true);
        } else {
            self.gossip.search(addr);
        }
        self.drain_gossip(now);
    }
}
