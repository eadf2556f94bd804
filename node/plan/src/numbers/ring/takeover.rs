//! Takeover: ranges of a node that is down for good go to heirs, because it was given up or an administrator says so.
//!
//! Must never let two nodes give from one range: all nodes name the same heir, and the heir waits until all others have
//! been here, and the tables at rest, for longer than a partition stays unnoticed.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{ops::Range, time::Duration};

use netdb_core::rendezvous;
use netdb_gossip_core::{
    identity::NodeId,
    time::{Time, Wall},
};

use super::{MAX_DOWN, Ring, Row, State, TakeoverError};

/// A node that was seen to fail so long after a row was written has that row: failures are noticed sooner.
const NOTICED: Duration = Duration::from_secs(15);
/// The parts of a space that each have one heir: enough to spread it evenly over a few nodes.
const BLOCKS: u128 = 32;

/// The heir of ranges that are taken over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heir {
    /// For each range one of the nodes that are here, the same on every node.
    Anyone,
    /// This node, which is the old one installed anew.
    Me,
}

/// A range that waits for its heir to take it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inherited {
    /// The holder before.
    pub from: NodeId,
    /// The node that is to have it.
    pub heir: NodeId,
    /// Its numbers.
    pub numbers: Range<u128>,
}

impl Ring {
    /// Names heirs for all ranges of these nodes, which are down for good. Returns how many ranges there were.
    ///
    /// The same is done with ranges of nodes that left: the one that took such a range may have gone before others
    /// heard.
    ///
    /// Assumes that they are down: a number that one of them gave without others hearing of it may be given again. Two
    /// administrators at once do no harm. A node that comes back sees that it holds nothing.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn reclaim(&mut self, down: &[NodeId], heir: Heir) -> Result<usize, TakeoverError> {
        let lost = self.lost_with(down)?;
        for (_, numbers) in &lost {
            self.pass_on(numbers.start, down, heir);
        }
        Ok(lost.len())
    }

    /// What [`reclaim`](Self::reclaim) would take over, and with which of the nodes each range is lost.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn lost_with(&self, down: &[NodeId]) -> Result<Vec<(NodeId, Range<u128>)>, TakeoverError> {
        // If no other node is left, there is none to be in sync with.
        let alone = !self.members.is_empty() && self.members.keys().all(|node| down.contains(node));
        if self.leaving || !(self.synced || self.agrees || alone) {
            return Err(TakeoverError::NotSynced);
        }
        if let Some(alive) = down.iter().find(|node| self.is_alive(**node) || **node == self.me) {
            return Err(TakeoverError::Alive(*alive));
        }
        let absent: Vec<NodeId> = self.awaited_for(down).collect();
        if !absent.is_empty() {
            return Err(TakeoverError::Absent(absent));
        }
        let rows = self.ranges.iter();
        let lost =
            rows.filter_map(|(start, row)| Some((self.lost(row, down)?, self.ranges.span(start)?)));
        Ok(lost.collect())
    }

    /// The members that are not here, and may have got ranges from these nodes without this one hearing of it.
    pub fn awaited_for(&self, lost: &[NodeId]) -> impl Iterator<Item = NodeId> {
        let absent = self.members.iter().filter(|(n, since)| since.is_none() && !lost.contains(n));
        let absent = absent.map(|(node, _)| *node);
        absent.filter(|node| !lost.iter().all(|lost| self.failed_apart(*node, *lost)))
    }

    /// Whether the majority has recorded a node's absence, and one of the two knew of the other's when it failed.
    fn failed_apart(&self, absent: NodeId, lost: NodeId) -> bool {
        let down_since = |node| self.roster.nodes.get(&node)?.down_since;
        let knew = |later, earlier| {
            let is_before = |at| down_since(later).is_none_or(|since| at + NOTICED < since);
            self.recorded_at(earlier).is_some_and(is_before)
        };
        self.recorded_at(absent).is_some() && (knew(absent, lost) || knew(lost, absent))
    }

    pub(super) fn recorded_at(&self, node: NodeId) -> Option<Wall> {
        self.roster.nodes.get(&node)?.recorded_at
    }

    /// The ranges that wait for their heirs.
    pub fn inherited(&self) -> impl Iterator<Item = Inherited> {
        self.ranges.iter().filter_map(|(start, row)| match row.state {
            State::Inherited { from, .. } => {
                Some(Inherited { from, heir: row.holder, numbers: self.ranges.span(start)? })
            }
            State::Held | State::Promised(_) => None,
        })
    }

    fn pass_on(&mut self, start: u128, down: &[NodeId], heir: Heir) {
        let (Some(row), Some(span)) = (self.ranges.get(start), self.ranges.span(start)) else {
            return;
        };
        let Some(from) = self.lost(row, down) else { return };
        let anyone = || self.heir_of(start, from);
        let holder = match heir {
            // A range that was promised to a node that is down stays with its holder.
            _ if !self.is_gone(&row.holder, down) => row.holder,
            Heir::Me => self.me,
            Heir::Anyone => anyone().unwrap_or(self.me),
        };
        let state = State::Inherited { from, down: down.iter().copied().take(MAX_DOWN).collect() };
        let (version, free_bits) = (row.version + 1, row.free_bits);
        self.write(start, Some(Row { end: span.end, version, holder, state, free_bits }));
    }

    /// The node that ranks first for a range, of all that are here and stay. Nodes that joined before the lost one come
    /// first: they outlived it, whereas a spot machine would soon be lost with the range again.
    fn heir_of(&self, start: u128, lost: NodeId) -> Option<NodeId> {
        let here = self.members.keys().copied().filter(|node| self.takes_ranges(*node));
        let here = here.chain([self.me]);
        let joined = |node| self.roster.nodes.get(&node).map(|entry| entry.admitted_at);
        let older = here.clone().filter(|node| joined(*node) < joined(lost));
        let block = self.block_of(start);
        rendezvous::winner(&block, older).or_else(|| rendezvous::winner(&block, here))
    }

    /// The key by which a range's heir is chosen. Neighbouring ranges have one heir, who joins them: otherwise the space
    /// would fall into as many pieces as there ever were nodes.
    pub(super) fn block_of(&self, start: u128) -> [u8; 16] {
        (start / (self.space.dynamic() / BLOCKS).max(1)).to_be_bytes()
    }

    /// Ranges of nodes that were given up, or that left without handing them over, go to those that stay, without an
    /// administrator. Each node sees to those that it gets, once their rows were at rest for long enough while all nodes
    /// were here.
    pub(super) fn inherit_stranded(&mut self, now: Time) {
        let mut stranded = BTreeMap::new();
        let former = self.ranges.holders().filter(|node| self.is_former(node));
        for (start, row) in former.flat_map(|node| self.ranges.held_by(node)) {
            stranded.insert(start, row.version);
        }
        for (start, row) in self.ranges.moving() {
            stranded.insert(start, row.version);
        }
        stranded.retain(|start, _| self.successor(*start) == Some(self.me));
        self.stranded_since.retain(|start, (version, _)| stranded.get(start) == Some(version));
        for (start, version) in stranded {
            let (_, since) = *self.stranded_since.entry(start).or_insert((version, now));
            let lost = self.ranges.get(start).and_then(|row| self.lost(row, &[]));
            if lost.is_some_and(|lost| self.were_all_here(now, since, &[lost])) {
                self.pass_on(start, &[], Heir::Me);
            }
        }
    }

    /// The node that gets a range because its holder or its taker left, or was given up.
    fn successor(&self, start: u128) -> Option<NodeId> {
        let row = self.ranges.get(start)?;
        let stays = |node: &NodeId| !self.is_gone(node, &[]);
        match row.state {
            // The taker knows whether it has the range already.
            State::Promised(to) if self.is_former(&row.holder) && stays(&to) => Some(to),
            State::Promised(to) if self.is_former(&to) && stays(&row.holder) => Some(row.holder),
            State::Promised(to) if !self.is_former(&to) => None,
            _ if self.is_former(&row.holder) => self.heir_of(start, row.holder),
            _ => None,
        }
    }

    /// Takes ranges that this node is the heir of, once their rows were at rest for long enough while all nodes were
    /// here.
    pub(super) fn inherit(&mut self, now: Time) {
        let ripe: Vec<u128> = self
            .ranges
            .held_by(self.me)
            .filter(|(start, _)| !self.unsettled.contains_key(start))
            .filter(|(start, row)| match &row.state {
                State::Inherited { from, down } => {
                    let lost = if down.is_empty() { core::slice::from_ref(from) } else { down };
                    self.has_settled(now, *start, row.version, lost)
                }
                _ => false,
            })
            .map(|(start, _)| start)
            .collect();
        for start in ripe {
            self.heir_since.remove(&start);
            self.hold(start, now, true);
        }
        // Rows from the disk and this node's own writes count as seen from now on.
        let fresh: Vec<(u128, u64)> = self
            .ranges
            .held_by(self.me)
            .filter(|(_, row)| matches!(row.state, State::Inherited { .. }))
            .filter(|(start, row)| {
                self.heir_since.get(start).is_none_or(|(version, _)| *version != row.version)
            })
            .map(|(start, row)| (start, row.version))
            .collect();
        for (start, version) in fresh {
            self.heir_since.insert(start, (version, now));
        }
    }

    fn has_settled(&self, now: Time, start: u128, version: u64, down: &[NodeId]) -> bool {
        let seen = self.heir_since.get(&start);
        seen.is_some_and(|(known, since)| {
            *known == version && self.were_all_here(now, *since, down)
        })
    }

    /// Whether `since` is long ago, and all nodes that may know more of the lost ones were here as long.
    fn were_all_here(&self, now: Time, since: Time, lost: &[NodeId]) -> bool {
        let long_ago = |since: Time| since + self.config.settle <= now;
        long_ago(since)
            && self.members.values().flatten().all(|since| long_ago(*since))
            && self.awaited_for(lost).next().is_none()
    }

    /// The node that a range is lost with, if it is lost.
    fn lost(&self, row: &Row, down: &[NodeId]) -> Option<NodeId> {
        let promised = match &row.state {
            State::Promised(to) => Some(*to),
            State::Held | State::Inherited { .. } => None,
        };
        let mut deciders = [promised, Some(row.holder)].into_iter().flatten();
        deciders.find(|node| self.is_gone(node, down))
    }

    /// Whether a node is one of `down`, or no member any more.
    pub(crate) fn is_gone(&self, node: &NodeId, down: &[NodeId]) -> bool {
        down.contains(node) || self.left.contains(node) || self.is_former(node)
    }

    /// Whether a node left by itself or was given up. An evicted one may go on giving numbers.
    fn is_former(&self, node: &NodeId) -> bool {
        let entry = self.roster.nodes.get(node).filter(|_| *node != self.me);
        entry.is_some_and(|e| e.has_left || e.is_given_up) && !self.members.contains_key(node)
    }
}
