//! Deciding whether this partition is the majority, and which node's turn it is to act.
//!
//! A node is a member from its admission until it leaves, is evicted or is given up, however long it is down.
//! The majority is dynamic (Jajodia and Mutchler, "Dynamic Voting", SIGMOD 1987): a member whose absence a
//! majority has recorded has no vote, so dead hosts can't come to outnumber the live ones.

use alloc::collections::{BTreeMap, BTreeSet};
use core::{cmp::Ordering, time::Duration};

use netdb_gossip_core::{
    identity::NodeId,
    time::{Now, Wall, micros},
};

use super::Membership;
use crate::{
    clock::{Clock, MAX_AHEAD},
    node::{MemberState, env::Env, roster::RosterEntry, store::Store},
    presence::Presence,
    records, rendezvous,
};

/// Nodes take turns at cluster-wide tasks in a ranked order. This is how long a node waits for each higher-ranked node
/// before it performs the task itself.
pub(crate) const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of reachable nodes compared with the number of unreachable nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tally {
    /// The comparison among voters: members that are not recorded as absent.
    voters: Ordering,
    /// The comparison among all members, including absent ones.
    members: Ordering,
}

impl Tally {
    /// Returns `Greater` if the reachable nodes are the majority, which is true on at most one side of a partition. If
    /// the voting members are split evenly, the count of all members decides.
    pub(crate) fn outcome(self) -> Ordering {
        self.voters.then(self.members)
    }
}

impl Membership {
    /// Whether the reachable nodes, including this node, are more than half of the voting members or more than half of
    /// all members.
    pub(crate) fn is_majority_reachable(&self) -> bool {
        let tally = self.tally();
        tally.voters.is_gt() || tally.members.is_gt()
    }

    /// Whether the stored timestamp `at` is in the future. Returns `true` only if the peers' clocks agree with the
    /// local clock. Otherwise, a host that boots with its clock at 1970 would see the join token and the cluster keys
    /// as dated in the future, and expire them.
    pub(crate) fn is_in_future(&self, env: &Env, now: Now, at: u64) -> bool {
        let is_checked = env.gossip.has_clock_offsets() || self.admitted.len() <= 1;
        let agrees = env.gossip.cluster_offset().unsigned_abs() <= micros(MAX_AHEAD);
        is_checked && agrees && Clock::is_ahead(env.cluster_time(now), at)
    }

    /// How long this node waits before acting, so that higher-ranked live nodes can act first. Nodes are
    /// ranked by rendezvous hashing of `about`.
    pub(crate) fn turn_delay(&self, about: &[u8]) -> Duration {
        let own = rendezvous::bid(about, &self.id);
        let before = self.live().filter(|node| rendezvous::bid(about, node) > own).count();
        TURN_TIMEOUT * u32::try_from(before).unwrap_or(u32::MAX)
    }

    /// The members and former members.
    pub(crate) fn roster_entries(
        &self,
        env: &Env,
        store: &Store,
        now: Now,
    ) -> BTreeMap<NodeId, RosterEntry> {
        let rows = store.record_rows(records::ADMITTED);
        let entries = rows.iter().filter_map(|row| {
            let node = NodeId((*row.row.key).try_into().ok()?);
            let has_left = self.absences.left.contains_key(&node);
            let record = self.absences.records.get(&node);
            let entry = RosterEntry {
                admitted_at: Wall(row.at),
                down_since: record
                    .map(|r| Wall(r.since))
                    .or_else(|| self.down_since(env, now, node)),
                recorded_at: record.map(|record| Wall(record.recorded_at)),
                is_given_up: self.is_given_up(node),
                has_left,
            };
            (has_left || self.admits(node)).then_some((node, entry))
        });
        entries.collect()
    }

    /// The cluster time at which this node saw `node` fail. It is rounded to whole seconds, because the clock offset
    /// keeps changing slightly.
    pub(super) fn down_since(&self, env: &Env, now: Now, node: NodeId) -> Option<Wall> {
        let failed = self.presences.get(node).filter(|p| p.state() == MemberState::Failed)?;
        let since = env.cluster_time(now).0.saturating_sub(micros(failed.failed_for(now.mono)));
        Some(Wall(since - since % 1_000_000))
    }

    /// Whether a node is down, and was declared dead by the majority or by an administrator.
    pub(super) fn is_given_up(&self, node: NodeId) -> bool {
        let record = self.absences.records.get(&node);
        (self.absences.lost.contains(&node) || record.is_some_and(|record| record.given_up))
            && node != self.id
            && self.presences.state(node) == MemberState::Failed
    }

    /// Admitted nodes that were not declared dead.
    pub(crate) fn current_members(&self) -> impl Iterator<Item = NodeId> {
        self.admitted.iter().copied().filter(|node| !self.is_given_up(*node))
    }

    /// The other members that run or may return. That includes expired members, but not those that an administrator has
    /// declared lost.
    pub(crate) fn may_return(&self) -> impl Iterator<Item = NodeId> {
        self.admitted.iter().copied().filter(|node| match self.presences.state(*node) {
            MemberState::Left => false,
            MemberState::Failed if self.absences.lost.contains(node) => false,
            _ => *node != self.id,
        })
    }

    /// Members that have been down for so long that their liveness state was discarded.
    pub(super) fn long_absent(&self) -> BTreeSet<NodeId> {
        let saved = self.saved_peers.iter().map(|peer| peer.id);
        let known = saved.chain(self.absences.records.keys().copied());
        let unseen = known.filter(|node| *node != self.id && self.presences.get(*node).is_none());
        unseen.filter(|node| self.admits(*node) && !self.is_given_up(*node)).collect()
    }

    /// Compares the reachable members with the unreachable ones.
    pub(crate) fn tally(&self) -> Tally {
        self.tally_of(|node| self.is_reachable(node))
    }

    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.presences.get(node).is_some_and(Presence::is_up) && self.has_record(node)
    }

    pub(super) fn tally_of(&self, is_reachable: impl Fn(NodeId) -> bool) -> Tally {
        let (mut voters, mut members) = (0_i64, 0_i64);
        for (node, _) in self.states().filter(|(_, state)| *state != MemberState::Left) {
            let vote = if node == self.id || is_reachable(node) { 1 } else { -1 };
            members += vote;
            if !self.absences.records.contains_key(&node) {
                voters += vote;
            }
        }
        Tally { voters: voters.cmp(&0), members: members.cmp(&0) }
    }
}
