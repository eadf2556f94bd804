//! Helper methods with which tests call the internal components of a `Node`.

use super::*;
use crate::{records::AdmittedRecord, wire::Holding};

impl Node {
    pub(super) fn pick(&mut self, peers: &[NodeId]) -> Option<NodeId> {
        self.env.pick(peers)
    }

    pub(super) fn max_former_members(&self) -> usize {
        self.env.max_former_members()
    }

    pub(super) fn compare_with(&mut self, now: Now, name: &Arc<Name>, peer: NodeId) {
        self.repair.compare_with(cx!(self), now, name, peer);
    }

    pub(super) fn current_writer(
        &self,
        name: &Name,
        node: NodeId,
    ) -> Option<(Writer, Option<u64>)> {
        self.members.current_writer(name, node)
    }

    pub(super) fn handle_held(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Name,
        parts: Vec<Part<Holding>>,
    ) {
        self.repair.handle_held(cx!(self), now, from, name, parts);
    }

    pub(super) fn exchange_keyrings(&mut self, now: Now, node: NodeId) -> bool {
        self.keys.exchange_keyrings(cx!(self), now, node)
    }

    pub(super) fn record_rows(&self, table: &str) -> Vec<Arc<Entry>> {
        self.store.record_rows(table)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = NodeId> {
        self.members.live()
    }

    pub(super) fn retire_writers(&mut self, name: &Arc<Name>) {
        self.store.retire_writers(&self.members, name);
    }

    pub(super) fn is_fully_synced(&self, name: &Name) -> bool {
        self.store.is_fully_synced(name)
    }

    pub(super) fn targets(&mut self, name: &Name) -> Arc<[NodeId]> {
        self.store.targets(&self.members, name)
    }

    pub(super) fn last_known(&self, node: NodeId) -> Option<Member> {
        self.members.last_known(node)
    }

    pub(super) fn last_member_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.members.last_member_at(addr)
    }

    pub(super) fn fetch_all_if_empty(&mut self, now: Now, name: &Name, peer: NodeId) -> bool {
        self.repair.fetch_all_if_empty(cx!(self), now, name, peer)
    }

    pub(super) fn flush_outbox(&mut self, now: Now) {
        self.outbox.flush_outbox(cx!(self), now);
    }

    pub(super) fn admits(&self, node: NodeId) -> bool {
        self.members.admits(node)
    }

    pub(super) fn admission(&self, node: NodeId) -> Option<AdmittedRecord> {
        self.members.admission(node)
    }
}
