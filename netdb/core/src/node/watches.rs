//! Watches: changes of rows and of their owners' states, as events for watchers.

use alloc::{sync::Arc, vec::Vec};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Now,
};

use super::{Node, NodeEvent, Output, WatchId};
use crate::{
    entry::{Entry, Lifetime},
    replica::Change,
    view::{DeleteReason, Filter, OwnerState},
    watch::ViewChange,
};

impl Node {
    /// Watches rows: first the existing ones, then
    /// [`SnapshotEnd`](crate::view::EventKind::SnapshotEnd), then changes. Fetch events with
    /// [`poll_watch`](Self::poll_watch) once at the start, and after each [`NodeEvent::WatchReady`].
    pub fn watch(&mut self, _now: Now, filter: Filter) -> WatchId {
        let rows = self.rows(&filter);
        let snapshot = rows.into_iter().map(|(name, row)| (name, row.entry, row.owner_state));
        self.watchers.add(filter, snapshot)
    }

    /// The state of a row's owner. `None` if the row is hidden from everybody: its owner left, or is
    /// not attached (or its attachment is not known yet).
    pub(super) fn owner_state(&self, name: &Name, entry: &Entry) -> Option<OwnerState> {
        if entry.row.lifetime == Lifetime::Cluster || entry.row.owner == self.id {
            return Some(OwnerState::Alive);
        }
        self.node_state(name, entry.row.owner)
    }

    /// The state shown with a node's rows in a network.
    pub(super) fn node_state(&self, name: &Name, node: NodeId) -> Option<OwnerState> {
        if self.takes_part(name, node) { self.presences.state(node).as_owner() } else { None }
    }

    /// Sends a changed row to the watchers.
    pub(super) fn show_change(&mut self, name: &Arc<Name>, change: &Change, reason: DeleteReason) {
        if !change.entry().is_some_and(|entry| self.watchers.select(name, &entry.row)) {
            return;
        }
        let seen = |entry: &Option<Arc<Entry>>| {
            let entry = entry.as_ref().filter(|e| !e.is_tombstone())?;
            Some((Arc::clone(entry), self.owner_state(name, entry)?))
        };
        let (before, after) = (seen(&change.old), seen(&change.new));
        self.offer(name, &ViewChange { before, after, reason });
    }

    /// Sends all rows of a node in a network to the watchers, after its state went from `before` to
    /// `after`.
    pub(super) fn show_owner(
        &mut self,
        name: &Arc<Name>,
        node: NodeId,
        before: Option<OwnerState>,
        after: Option<OwnerState>,
        reason: DeleteReason,
    ) {
        if self.watchers.is_empty() || before == after || node == self.id {
            return;
        }
        let Some(network) = self.networks.get(name) else { return };
        let rows: Vec<_> =
            network.replica.owned_by(node).filter(|e| !e.is_tombstone()).cloned().collect();
        for entry in rows {
            let seen = |state: Option<OwnerState>| state.map(|s| (Arc::clone(&entry), s));
            let (before, after) = (seen(before), seen(after));
            self.offer(name, &ViewChange { before, after, reason });
        }
    }

    fn offer(&mut self, name: &Arc<Name>, change: &ViewChange) {
        let outputs = &mut self.outputs;
        self.watchers.offer(name, change, |id| {
            outputs.push_back(Output::Event(NodeEvent::WatchReady(id)));
        });
    }
}
