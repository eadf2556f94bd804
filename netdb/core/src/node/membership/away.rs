//! Tracks since when each member may have missed writes, so that the tombstones which it needs are kept.
//!
//! The state is local and in memory. After a start, no member counts as up to date until it has been observed again.

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    vec::Vec,
};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Time,
};

use super::Membership;
use crate::{node::store::Store, replica::Undelivered};

/// The number of consecutive reviews at which a member must be alive to count as up to date. With one review per
/// housekeeping round, that takes two minutes, which covers both the detection of a failure and a repair. Reviews are
/// counted instead of time, because this node observes nothing while it is paused.
const CATCH_UP_REVIEWS: usize = 13;

/// The members that are down, or that have not caught up since they returned.
#[derive(Debug, Default)]
pub(super) struct Away {
    /// The times of the last [`CATCH_UP_REVIEWS`] reviews, oldest first.
    reviews: VecDeque<Time>,
    members: BTreeMap<NodeId, AwayMember>,
    /// Whether this node expects to merge with nodes that are not members yet.
    expects_merge: bool,
}

#[derive(Debug, Default)]
struct AwayMember {
    /// The member may lack the writes that this node has received since this time.
    since: Time,
    /// The number of consecutive reviews at which the member was alive.
    alive_reviews: usize,
    /// Whether the member was down at a review. Otherwise it is listed only because this node has started or merged.
    was_down: bool,
    /// The networks in which the member's replica has matched the local replica since the member was last down.
    matched: BTreeSet<Name>,
}

impl Away {
    /// The time before which all writes have reached the members that are not away.
    fn settled_before(&self) -> Time {
        let oldest = self.reviews.front().filter(|_| self.reviews.len() == CATCH_UP_REVIEWS);
        oldest.copied().unwrap_or_default()
    }
}

impl Membership {
    /// Records which members are alive. Members that have left or were declared lost are no longer awaited.
    ///
    /// A member can be alive without being able to sync. While tombstones are at stake, it therefore stays away until
    /// it has matched in each of its networks. Returns the comparisons that are still needed for that.
    pub(crate) fn review_away(&mut self, store: &Store, now: Time) -> Vec<(NodeId, Arc<Name>)> {
        let mut members = core::mem::take(&mut self.away.members);
        let needs_matches = store.iter().any(|it| it.replica.has_holdable_tombstones());
        let alive = self.presences.alive();
        let is_alive = |node: &NodeId| alive.binary_search(node).is_ok();
        let others = || self.admitted.iter().filter(|node| **node != self.id);
        if !alive.iter().eq(self.admitted.iter()) {
            let since = self.away.settled_before();
            for node in others().filter(|node| !is_alive(node)) {
                let since = members.get(node).map_or(since, |member| member.since);
                members.insert(*node, AwayMember { since, was_down: true, ..Default::default() });
            }
        }
        if needs_matches && self.away.reviews.len() + 1 == CATCH_UP_REVIEWS {
            // The period after the start ends here, and any member may have been away before the start.
            let alive_reviews = self.away.reviews.len();
            for node in others() {
                members.entry(*node).or_insert(AwayMember { alive_reviews, ..Default::default() });
            }
        }
        let (names, mut unmatched) = (store.names(), Vec::new());
        members.retain(|node, member| {
            if !self.admitted.contains(node) {
                return false;
            }
            if !is_alive(node) {
                return !(self.is_given_up(*node) && self.absences.lost.contains(node));
            }
            member.alive_reviews += 1;
            if member.alive_reviews < CATCH_UP_REVIEWS {
                return true;
            }
            let shared = names.iter().filter(|name| needs_matches && self.is_attached(name, *node));
            let before = unmatched.len();
            let missing = shared.filter(|name| !member.matched.contains(&***name));
            unmatched.extend(missing.map(|name| (*node, Arc::clone(name))));
            unmatched.len() > before
        });
        self.away.members = members;
        if self.away.reviews.len() == CATCH_UP_REVIEWS {
            self.away.reviews.pop_front();
        }
        self.away.reviews.push_back(now);
        unmatched
    }

    /// Records that the replica of `node` has matched the local replica of an attached network.
    pub(crate) fn record_match(&mut self, node: NodeId, name: &Name) {
        if let Some(member) = self.away.members.get_mut(&node) {
            member.matched.insert(name.clone());
        }
    }

    /// See [`Node::set_expects_merge`](crate::node::Node::set_expects_merge).
    pub(crate) fn set_expects_merge(&mut self, expects_merge: bool) {
        if core::mem::replace(&mut self.away.expects_merge, expects_merge) && !expects_merge {
            // The merge has only begun. As after a start, no member counts as up to date until it has been observed.
            self.away.reviews.clear();
            self.away.members.values_mut().for_each(|member| member.since = Time(0));
        }
    }

    /// Which nodes may lack the writes that this node has received, and since when.
    pub(crate) fn undelivered(&self) -> Undelivered {
        let earliest = |is_expired: bool| {
            let members = self.away.members.iter();
            let selected = members.filter(|(node, _)| self.is_given_up(**node) == is_expired);
            selected.map(|(_, member)| member.since).min()
        };
        let settled_before = self.away.settled_before();
        let since = earliest(false).map_or(settled_before, |since| since.min(settled_before));
        Undelivered {
            to_members: self.current_members().any(|node| node != self.id).then_some(since),
            to_others: if self.away.expects_merge { Some(Time(0)) } else { earliest(true) },
        }
    }

    /// The current members that were down and have not caught up, each with the time since which it may have missed
    /// writes.
    pub(crate) fn away_members(&self) -> impl Iterator<Item = (NodeId, Time)> {
        let members = self.away.members.iter();
        let away = members.filter(|(node, member)| member.was_down && !self.is_given_up(**node));
        away.map(|(node, member)| (*node, member.since))
    }
}
