//! Rows that a peer says are deleted, without a tombstone to show for it.
//!
//! Tombstones live for a bounded time. Who was away for longer is told by its peers which rows are gone,
//! and must not believe just anybody: rows of a live owner go only on the owner's own word, those of an
//! absent one only if a second peer says so. Rows of `Cluster` tables may be deleted by every member. From version 6 of the
//! protocol on, nobody else's word removes a row that is in view, and what it removes is [audited](super::audits).

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time, micros},
};

use super::{MemberState, Node, audits::is_as_signed, network::SETTLE};
use crate::{
    clock::Clock,
    entry::{Dot, Entry, Lifetime, Writer},
    view::{DeleteReason, OwnerState},
    wire::{Gone, Holding, Message, Part, PartContent, PullWhat},
};

/// After this time the word of one peer is enough: others that were away as well may never confirm it.
const STANDS_AFTER: Duration = Duration::from_mins(1);
/// How long signed rows of a failed owner are kept against the word of peers, but at most half of `purge_failed_after`. Later
/// those may be right: they have purged them, or a tombstone that this node never got.
const PROTECTED_FOR: Duration = Duration::from_mins(10);
/// The most rows of absent owners in doubt per network; further ones wait for the next comparison.
const MAX_DOUBTS: usize = 4096;

/// Rows of absent owners that one peer says are gone: which peer, and since when.
pub(super) type Doubts = BTreeMap<Dot, (NodeId, Time)>;

/// What to do about a row that a peer says is gone.
enum Verdict {
    Remove,
    Keep,
    Ask(NodeId),
}

/// Whether a dot may name a later write of a signed `Owner` row.
fn is_later(dot: &Dot, entry: &Entry) -> bool {
    entry.is_signed() && entry.owner() == Some(dot.writer.node) && *dot > entry.dot
}

impl Node {
    /// Handles writes that a peer knows to be deleted or replaced. This node decides itself about its
    /// own current `Owner` rows.
    pub(super) fn handle_gone(&mut self, now: Now, from: NodeId, name: &Name, gone: &[Gone]) {
        let Some(network) = self.networks.get(name) else { return };
        let name = Arc::clone(&network.name);
        let own = network.writer(self.id, self.gossip.me().generation, Lifetime::Owner);
        let mut doubtful: BTreeMap<NodeId, Vec<Holding>> = BTreeMap::new();
        let (mut hearsay, mut as_signed) = (BTreeSet::new(), BTreeMap::new());
        let mut held_back = Vec::new();
        for Gone { dot, by } in gone {
            if dot.writer == own {
                self.rewrite_row(now, &name, dot);
                continue;
            }
            let Some(network) = self.networks.get(&name) else { return };
            if by.is_some_and(|by| !network.replica.digest().covers(&by)) {
                // The replacement has not arrived yet, and neither may older writes of the row.
                continue;
            }
            let Some(entry) = network.replica.dot(dot).cloned() else { continue };
            if let Some(by) = by.filter(|by| is_later(by, &entry)) {
                // That would have replaced it here too, had it really arrived.
                held_back.push(by);
                continue;
            }
            if from != dot.writer.node
                && self.has_just_failed(now, &name, &dot.writer)
                && *as_signed
                    .entry(dot.writer)
                    .or_insert_with(|| is_as_signed(&network.replica, &dot.writer))
            {
                continue;
            }
            match self.judge_gone(now, from, &name, &entry) {
                Verdict::Keep => {}
                Verdict::Ask(witness) => {
                    let holding = Holding { place: entry.place(), dot: *dot };
                    doubtful.entry(witness).or_default().push(holding);
                }
                Verdict::Remove => {
                    let Some(network) = self.networks.get_mut(&name) else { return };
                    network.doubts_gone.remove(dot);
                    if let Some(change) = network.replica.remove(dot) {
                        self.stats.rows_gone += 1;
                        self.row_changed(now, &name, &change, DeleteReason::Deleted);
                        hearsay.extend(Some(dot.writer).filter(|writer| writer.node != from));
                    }
                }
            }
        }
        if !held_back.is_empty() {
            self.pull(now, from, &name, PullWhat::Dots(held_back));
        }
        for writer in hearsay {
            self.audit_soon(now, &name, writer);
        }
        for (witness, held) in doubtful {
            self.ask_whether_held(now, witness, &name, held);
        }
        self.retire_writers(&name);
    }

    fn judge_gone(&mut self, now: Now, from: NodeId, name: &Arc<Name>, entry: &Entry) -> Verdict {
        let (dot, owner) = (entry.dot, entry.dot.writer.node);
        let is_present = self.presences.up().binary_search(&owner).is_ok();
        let stream = self.current_stream(name, owner).map(|(current, _)| current);
        if from == owner || entry.row.lifetime == Lifetime::Cluster {
            return Verdict::Remove;
        }
        if entry.is_tombstone() {
            return if self.signing.is_on() { Verdict::Keep } else { Verdict::Remove };
        }
        if self.is_protected(name, owner) {
            return if owner == self.id { Verdict::Keep } else { Verdict::Ask(owner) };
        }
        if is_present {
            // Of its former generations and attachments an owner knows nothing any more.
            let is_current = stream == Some(dot.writer);
            return if is_current { Verdict::Ask(owner) } else { Verdict::Remove };
        }
        let others = self.targets(name);
        let others: Vec<NodeId> = others.iter().copied().filter(|peer| *peer != from).collect();
        let Some(witness) = self.pick(&others) else { return Verdict::Remove };
        let Some(network) = self.networks.get_mut(name) else { return Verdict::Keep };
        let doubts = &mut network.doubts_gone;
        match doubts.get(&dot) {
            Some((first, at)) if *first != from || now.mono >= *at + STANDS_AFTER => {
                Verdict::Remove
            }
            Some(_) => Verdict::Ask(witness),
            None => {
                // What nobody repeated is in doubt no longer.
                if doubts.len() >= MAX_DOUBTS {
                    doubts.retain(|_, (_, at)| now.mono < *at + STANDS_AFTER * 2);
                }
                if doubts.len() >= MAX_DOUBTS {
                    return Verdict::Keep;
                }
                doubts.insert(dot, (from, now.mono));
                Verdict::Ask(witness)
            }
        }
    }

    /// Whether a node's rows go on its own word alone: they are in view, and signed.
    fn is_protected(&self, name: &Name, node: NodeId) -> bool {
        let state = self.node_state(name, node);
        self.signing.is_on() && state.is_some_and(|state| state != OwnerState::Failed)
    }

    /// Whether this is the current writer of a member that signs, and has failed a short while ago.
    fn has_just_failed(&self, now: Now, name: &Name, writer: &Writer) -> bool {
        let limit = PROTECTED_FOR.min(self.config.purge_failed_after / 2);
        let failed = self.presences.get(writer.node).filter(|p| p.state() == MemberState::Failed);
        let digest = self.networks.get(name).map(|network| network.replica.digest());
        failed.is_some_and(|failed| failed.failed_for(now.mono) < limit)
            && self.admits(writer.node)
            && digest.is_some_and(|digest| digest.manifest(writer).is_some())
            && self.current_stream(name, writer.node).is_some_and(|(current, _)| current == *writer)
    }

    /// Shows a node rows that another one says are gone. If that is true, it answers so.
    fn ask_whether_held(&mut self, now: Now, node: NodeId, name: &Name, mut held: Vec<Holding>) {
        held.sort_unstable_by_key(|holding| holding.place);
        let part = |holding: Holding| {
            let content = PartContent::Items(Vec::from([holding]));
            Part { from: holding.place, through: holding.place, content }
        };
        let parts = held.into_iter().map(part).collect();
        self.send(now, node, &Message::Held { network: name.clone(), parts });
    }

    /// Handles that a peer dropped rows of a node that was failed for long. If that node is absent here
    /// too, this node drops them as well, and they count as new when it returns. Otherwise the peer
    /// will learn that it is alive.
    pub(super) fn handle_forgotten(&mut self, now: Now, name: &Name, gone: &[Gone]) {
        let Some(network) = self.networks.get(name) else { return };
        let name = Arc::clone(&network.name);
        let writers: BTreeSet<Writer> = gone.iter().map(|gone| gone.dot.writer).collect();
        for writer in writers.iter().filter(|writer| writer.lifetime == Lifetime::Owner) {
            if self.is_finished(&name, writer)
                && !self.is_protected(&name, writer.node)
                && !self.has_just_failed(now, &name, writer)
            {
                let this = |known: &Writer| known == writer;
                self.drop_streams(now, &name, writer.node, this, DeleteReason::OwnerLeft);
            }
        }
    }

    /// Writes a row of this node again that a peer wrongly believes deleted: the new dot corrects that.
    /// At most once in the time that a write needs to arrive.
    fn rewrite_row(&mut self, now: Now, name: &Arc<Name>, dot: &Dot) {
        let settled = self.cluster_time(now).0.saturating_sub(micros(SETTLE));
        let Some(network) = self.networks.get(name) else { return };
        let standing = network
            .replica
            .dot(dot)
            .filter(|e| !e.is_tombstone() && !Clock::is_recent(settled, e.at));
        if let Some(entry) = standing.cloned() {
            self.write_again(now, name, alloc::vec![entry]);
        }
    }
}
