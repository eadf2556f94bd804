//! The roster: every member with its standing, and whether this side of the cluster is the majority.
//!
//! A node is a member from its admission until it leaves, is evicted or is given up. Being down changes nothing, for
//! however long. The majority is dynamic (Jajodia and Mutchler, "Dynamic Voting", SIGMOD 1987): a member whose absence
//! a majority has recorded has no vote, so dead hosts don't pile up against the live ones.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Ordering;

use netdb_gossip_core::{
    identity::NodeId,
    time::{Now, Wall, micros},
};

use super::{MemberState, Node};
use crate::{presence::Presence, records};

/// The members of a cluster and its former ones, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Roster {
    /// Every node that has an admission, or has ended its own.
    pub nodes: BTreeMap<NodeId, RosterEntry>,
    /// Whether this node and those that it reaches are the majority. Only that gives nodes up.
    pub has_majority: bool,
    /// While the others may be the majority: the cluster time from which this node has to expect being given up.
    pub lease_ends: Option<Wall>,
    /// That time has passed, and this node has not caught up with the majority since. It must not rely on owning
    /// anything that others can take over.
    pub is_fenced: bool,
}

/// One node of a [`Roster`]. Times are cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RosterEntry {
    /// When its admission was written last.
    pub admitted_at: Wall,
    /// Since when it is down, in whole seconds.
    pub down_since: Option<Wall>,
    /// When the majority recorded its absence. It stays recorded for some seconds after its return.
    pub recorded_at: Option<Wall>,
    /// It is down, and was given up by the majority or by an administrator.
    pub is_given_up: bool,
    /// It left by itself.
    pub has_left: bool,
}

/// The nodes that are here, compared with those that are not.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tally {
    /// Among members whose absence is not recorded.
    pub(super) voters: Ordering,
    /// Among all members.
    pub(super) members: Ordering,
}

impl Tally {
    /// `Greater` on one side of a partition at most. All members break a tie of the voters.
    pub(super) fn outcome(self) -> Ordering {
        self.voters.then(self.members)
    }
}

impl Node {
    /// The members and former members. Costs as much as there are.
    pub fn roster(&self, now: Now) -> Roster {
        let rows = self.record_rows(records::ADMITTED);
        let entries = rows.iter().filter_map(|row| {
            let node = NodeId((*row.row.key).try_into().ok()?);
            let has_left = self.absences.left.contains_key(&node);
            let record = self.absences.records.get(&node);
            let entry = RosterEntry {
                admitted_at: Wall(row.at),
                down_since: record.map(|r| Wall(r.since)).or_else(|| self.down_since(now, node)),
                recorded_at: record.map(|record| Wall(record.recorded_at)),
                is_given_up: self.is_given_up(node),
                has_left,
            };
            (has_left || self.admits(node)).then_some((node, entry))
        });
        let outcome = self.tally().outcome();
        Roster {
            nodes: entries.collect(),
            has_majority: outcome.is_gt(),
            lease_ends: self.lease_ends().filter(|_| outcome.is_lt()),
            is_fenced: self.is_fenced(now, outcome),
        }
    }

    /// When this node saw another one fail. Rounded, since the offset of cluster time changes all the time.
    pub(super) fn down_since(&self, now: Now, node: NodeId) -> Option<Wall> {
        let failed = self.presences.get(node).filter(|p| p.state() == MemberState::Failed)?;
        let since = self.cluster_time(now).0.saturating_sub(micros(failed.failed_for(now.mono)));
        Some(Wall(since - since % 1_000_000))
    }

    /// Whether a node is down, and was given up by the majority or by an administrator.
    pub(super) fn is_given_up(&self, node: NodeId) -> bool {
        let record = self.absences.records.get(&node);
        (self.absences.lost.contains(&node) || record.is_some_and(|record| record.given_up))
            && node != self.id
            && self.presences.state(node) == MemberState::Failed
    }

    /// Admitted nodes that were not given up.
    pub(super) fn counted(&self) -> impl Iterator<Item = NodeId> {
        self.admitted.iter().copied().filter(|node| !self.is_given_up(*node))
    }

    /// Members that have been down for so long that their presence is purged.
    pub(super) fn long_absent(&self) -> BTreeSet<NodeId> {
        let saved = self.saved_peers.iter().map(|peer| peer.id);
        let known = saved.chain(self.absences.records.keys().copied());
        let unseen = known.filter(|node| *node != self.id && self.presences.get(*node).is_none());
        unseen.filter(|node| self.admits(*node) && !self.is_given_up(*node)).collect()
    }

    /// Counts the nodes that this one has heard and takes for up.
    pub(super) fn tally(&self) -> Tally {
        self.tally_of(|node| self.is_here(node))
    }

    pub(super) fn is_here(&self, node: NodeId) -> bool {
        self.presences.get(node).is_some_and(Presence::is_up) && self.is_heard(node)
    }

    pub(super) fn tally_of(&self, is_here: impl Fn(NodeId) -> bool) -> Tally {
        let (mut voters, mut members) = (0_i64, 0_i64);
        for (node, _) in self.states().filter(|(_, state)| *state != MemberState::Left) {
            let vote = if node == self.id || is_here(node) { 1 } else { -1 };
            members += vote;
            if !self.absences.records.contains_key(&node) {
                voters += vote;
            }
        }
        Tally { voters: voters.cmp(&0), members: members.cmp(&0) }
    }
}
