//! Absent members: recording them, giving them up, taking them back, and forgetting the oldest former members.
//!
//! Must never decide on one node's view. Before each change the node whose turn it is holds a roll call: it compares the
//! cluster network with all that seem up, and writes once a majority has answered that their copies are the same.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    identity::NodeId,
    time::{Now, Time, Wall, micros},
};

use super::{MemberState, Node, Phase};
use crate::{
    clock::{Clock, MAX_AHEAD},
    entry::RowKey,
    records::{self, AbsenceRecord},
    replica::Change,
};

/// The first version of the protocol in which nodes are given up and forgotten without an administrator.
const GIVES_UP_SINCE: u8 = 4;
/// How long a member is down before that is recorded.
const RECORDED_AFTER: Duration = Duration::from_secs(10);
/// The most changes after one roll call; further ones follow after the next.
const MAX_CHANGES: usize = 256;
/// One former member is remembered for so many of `max_members`.
const MEMBERS_PER_FORMER: usize = 10;
/// The fewest former members that are remembered.
const MIN_FORMER: usize = 16;
/// Hashed with each node's id to rank the nodes.
const TURN: &[u8] = b"absences";

/// The absent and former members known to this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Absences {
    /// The rows of [`records::ABSENT`].
    pub(super) records: BTreeMap<NodeId, AbsenceRecord>,
    /// Nodes that ended their admission, with the stamp of that.
    pub(super) left: BTreeMap<NodeId, u64>,
    pub(super) leaves: super::leaves::Leaves,
    /// Nodes that an administrator declared lost.
    pub(super) lost: BTreeSet<NodeId>,
    /// When records arrived that were new then: no jump of the wall clocks shortens these absences.
    witnessed: BTreeMap<NodeId, Time>,
    /// Since when changes are due.
    due_since: Option<Time>,
    /// The nodes that have answered the open roll call.
    answered: Option<BTreeSet<NodeId>>,
}

/// A change of the roster.
enum Due {
    Record(AbsenceRecord),
    /// Deletes the record: the node is back, or no member.
    Clear,
    /// Deletes the admission.
    Forget,
}

impl Node {
    /// Sets the nodes that an administrator declared lost: while they are down, they count as nodes
    /// that left.
    pub fn set_lost(&mut self, nodes: BTreeSet<NodeId>) {
        if self.absences.lost != nodes {
            self.absences.lost = nodes;
            self.presences.mark_moved();
        }
    }

    /// Handles a changed row of the table of absences.
    pub(super) fn absence_changed(&mut self, now: Now, change: &Change) {
        let key = change.entry().and_then(|entry| (*entry.row.key).try_into().ok());
        let Some(node) = key.map(NodeId) else { return };
        let value = change.new.as_ref().and_then(|new| new.value.as_ref());
        let record: Option<AbsenceRecord> = value.and_then(|value| records::decode(value).ok());
        self.absences.witnessed.remove(&node);
        self.presences.mark_moved();
        let Some(record) = record else {
            self.absences.records.remove(&node);
            return;
        };
        if self.cluster_time(now).0.abs_diff(record.recorded_at) < micros(MAX_AHEAD) {
            self.absences.witnessed.insert(node, now.mono);
        }
        self.absences.records.insert(node, record);
    }

    /// Begins a roll call if changes are due and it is this node's turn.
    pub(super) fn review_absences(&mut self, now: Now) {
        self.absences.answered = None;
        let may_decide = self.phase == Phase::Running
            && self.is_synced(&self.cluster_name)
            && !self.changes_due(now).is_empty()
            && self.all_speak(now, GIVES_UP_SINCE)
            && self.tally().outcome().is_gt();
        if !may_decide {
            self.absences.due_since = None;
            return;
        }
        let since = *self.absences.due_since.get_or_insert(now.mono);
        if now.mono < since + self.turn_delay(TURN) {
            return;
        }
        let cluster = Arc::clone(&self.cluster_name);
        for peer in self.targets(&cluster).iter() {
            self.compare_with(now, &cluster, *peer);
        }
        self.absences.answered = Some(BTreeSet::new());
        self.answer_roll_call(now, self.id);
    }

    /// Handles that a node's copy of the cluster network is the same as this one's.
    pub(super) fn answer_roll_call(&mut self, now: Now, from: NodeId) {
        let Some(mut answered) = self.absences.answered.take() else { return };
        answered.insert(from);
        let has_majority = self.tally_of(|node| answered.contains(&node)).outcome().is_gt();
        if has_majority && self.phase == Phase::Running {
            self.absences.due_since = None;
            let mut due = self.changes_due(now);
            // A node that is back votes again once it has all that it missed.
            let is_behind = |node| self.admits(node) && !answered.contains(&node);
            let waiting =
                |(node, due): &mut (_, Due)| matches!(due, Due::Clear) && is_behind(*node);
            let waiting = due.extract_if(.., waiting).count();
            for (node, due) in due.into_iter().take(MAX_CHANGES) {
                self.carry_out(now, node, due);
            }
            if waiting == 0 {
                return;
            }
        }
        self.absences.answered = Some(answered);
    }

    fn carry_out(&mut self, now: Now, node: NodeId, due: Due) {
        let (table, value) = match due {
            Due::Record(record) => (records::ABSENT, Some(records::encode(&record))),
            Due::Clear => (records::ABSENT, None),
            Due::Forget => (records::ADMITTED, None),
        };
        self.write_record(now, table, &node.0, value);
        if table == records::ADMITTED {
            self.forget_leave(now, node);
        }
    }

    fn changes_due(&self, now: Now) -> Vec<(NodeId, Due)> {
        let records = &self.absences.records;
        let recorded = records
            .iter()
            .filter_map(|(node, record)| Some((*node, self.due_for_recorded(now, *node, record)?)));
        let mut due: Vec<_> = recorded.collect();
        if self.presences.alive().len() != self.admitted.len() {
            let others = self.admitted.iter().filter(|node| !records.contains_key(node));
            let down = others.filter(|node| self.is_down_for_a_while(now, **node));
            due.extend(down.map(|node| (*node, Due::Record(self.absence_of(now, *node)))));
        }
        due.extend(self.oldest_former().into_iter().map(|node| (node, Due::Forget)));
        due
    }

    fn due_for_recorded(&self, now: Now, node: NodeId, record: &AbsenceRecord) -> Option<Due> {
        if !self.admits(node) || self.presences.state(node) != MemberState::Failed {
            return Some(Due::Clear);
        }
        let time = self.cluster_time(now);
        let generation = record.member.map(|member| member.generation);
        let ran_since = self.presences.record(node).map(|own| own.member.generation) > generation;
        if !record.given_up && (ran_since || Clock::is_ahead(time, record.recorded_at)) {
            return Some(Due::Record(self.absence_of(now, node)));
        }
        if record.given_up || self.protocol_version() < GIVES_UP_SINCE {
            return None;
        }
        let after = self.config.give_up_after?.max(record.give_up_after?);
        let is_over = match self.absences.witnessed.get(&node) {
            Some(since) => now.mono >= *since + after,
            None => time >= Wall(record.recorded_at) + after,
        };
        is_over.then(|| Due::Record(AbsenceRecord { given_up: true, ..record.clone() }))
    }

    fn is_down_for_a_while(&self, now: Now, node: NodeId) -> bool {
        if let Some(presence) = self.presences.get(node) {
            return presence.failed_for(now.mono) >= RECORDED_AFTER;
        }
        // It may have joined a moment ago, and be about to start.
        let time = self.cluster_time(now).0;
        self.stamp_in(records::ADMITTED, node)
            .is_some_and(|at| time.abs_diff(at) > micros(MAX_AHEAD))
    }

    fn stamp_in(&self, table: &str, node: NodeId) -> Option<u64> {
        let cluster = self.networks.get(&*self.cluster_name)?;
        Some(cluster.replica.get(&RowKey::shared(table, &node.0))?.at)
    }

    fn absence_of(&self, now: Now, node: NodeId) -> AbsenceRecord {
        let time = self.cluster_time(now);
        let own = self.presences.record(node).map(|own| own.member);
        AbsenceRecord {
            name: self.name_of(node),
            member: own.or_else(|| self.last_known(node)),
            since: self.down_since(now, node).unwrap_or(time).0,
            recorded_at: time.0,
            given_up: false,
            give_up_after: self.lease_of(node),
        }
    }

    /// How many nodes that left or were given up are remembered.
    pub(super) fn max_former(&self) -> usize {
        (self.config.max_members / MEMBERS_PER_FORMER).max(MIN_FORMER)
    }

    /// The former members beyond the limit.
    fn oldest_former(&self) -> Vec<NodeId> {
        let Absences { records, left, .. } = &*self.absences;
        if records.len() + left.len() <= self.max_former() {
            return Vec::new();
        }
        let given_up = records.iter().filter(|(n, _)| self.is_given_up(**n) && self.admits(**n));
        // By when they were given up, so that what they owned has long found heirs.
        let given_up =
            given_up.filter_map(|(n, _)| Some((self.stamp_in(records::ABSENT, *n)?, *n)));
        let mut former: Vec<_> = given_up.chain(left.iter().map(|(n, at)| (*at, *n))).collect();
        let surplus = former.len().saturating_sub(self.max_former());
        if surplus > 0 {
            former.sort_unstable();
        }
        let oldest = former.into_iter().take(surplus).map(|(_, node)| node);
        oldest.filter(|node| self.may_forget(*node)).collect()
    }

    /// Whether a node's admission may be deleted. Any member can write that another was given up, so this node goes by
    /// what it has heard itself: nothing, for as long as it remembers.
    pub(super) fn may_forget(&self, node: NodeId) -> bool {
        self.protocol_version() >= GIVES_UP_SINCE && node != self.id && !self.is_heard(node)
    }

    /// Whether a peer that was away may hold deleted rows that this node can't tell from new ones, since it joined
    /// later. It leaves that peer to an older member, if one is here.
    pub(super) fn is_too_young_for(&self, peer: NodeId) -> bool {
        let Some(absence) = self.absences.records.get(&peer) else { return false };
        let is_older =
            |node| self.stamp_in(records::ADMITTED, node).is_some_and(|at| at <= absence.since);
        let mut voters = self.live().filter(|node| !self.absences.records.contains_key(node));
        !is_older(self.id) && voters.any(is_older)
    }
}
