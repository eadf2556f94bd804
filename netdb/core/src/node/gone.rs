//! Rows that a peer says are deleted, without a tombstone to show for it.
//!
//! Tombstones live for a bounded time. Who was away for longer is told by its peers which rows are gone,
//! and must not believe just anybody: rows of a live owner go only on the owner's own word, those of an
//! absent one only if a second peer says so. Rows of `Cluster` tables may be deleted by every member.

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

use super::{Node, network::SETTLE};
use crate::{
    clock::Clock,
    entry::{Dot, Entry, Lifetime, Writer},
    view::DeleteReason,
    wire::{Gone, Holding, Message, Part, PartContent},
};

/// After this time the word of one peer is enough: others that were away as well may never confirm it.
const STANDS_AFTER: Duration = Duration::from_mins(1);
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

impl Node {
    /// Handles writes that a peer knows to be deleted or replaced. This node decides itself about its
    /// own current `Owner` rows.
    pub(super) fn handle_gone(&mut self, now: Now, from: NodeId, name: &Name, gone: &[Gone]) {
        let Some(network) = self.networks.get(name) else { return };
        let name = Arc::clone(&network.name);
        let own = network.writer(self.id, self.gossip.me().generation, Lifetime::Owner);
        let mut doubtful: BTreeMap<NodeId, Vec<Holding>> = BTreeMap::new();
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
                    }
                }
            }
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
        if from == owner || entry.row.lifetime == Lifetime::Cluster || entry.is_tombstone() {
            return Verdict::Remove;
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
            if self.is_finished(&name, writer) {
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
