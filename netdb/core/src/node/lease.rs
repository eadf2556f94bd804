//! A node's lease on what it owns: it ends before a majority elsewhere can give the node up.
//!
//! The lease is renewed while no other side can be the majority. It is on disk and goes by the wall clock, so neither a
//! restart nor a suspended host prolongs it.

use alloc::sync::Arc;
use core::{cmp::Ordering, time::Duration};

use netdb_gossip_core::{
    identity::NodeId,
    time::{Now, Wall, micros},
};

use super::Node;
use crate::{
    config::GIVE_UP_AFTER,
    entry::{Lifetime, RowKey},
    records::{self, LeaseRecord},
};

/// The lease ends this part of `give_up_after` early: clocks differ, and a partition is noticed late.
const MARGIN_PART: u32 = 8;
/// The stored renewal is at most this part of `give_up_after` old.
const STORED_PART: u32 = 32;

#[derive(Debug)]
pub(super) struct Lease {
    /// Cluster time of the last renewal.
    renewed: Wall,
    /// The same on disk.
    stored: Option<Wall>,
    /// It was renewed since the start, or since it last ran out.
    is_running: bool,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Held,
    Ended,
    /// The majority is here again, and its tables are being fetched.
    CatchingUp,
}

impl Lease {
    pub(super) fn resume(stored: Option<Wall>, now: Wall) -> Self {
        Self { renewed: stored.unwrap_or(now), stored, is_running: false, state: State::Held }
    }
}

impl Node {
    pub(super) fn lease_ends(&self) -> Option<Wall> {
        // Whatever the version of the protocol here: the majority may have moved on.
        let after = self.config.give_up_after?;
        Some(self.lease.renewed + after.saturating_sub(after / MARGIN_PART))
    }

    /// Whether the lease is over, with this outcome of the tally.
    pub(super) fn is_fenced(&self, now: Now, outcome: Ordering) -> bool {
        self.lease.state != State::Held || self.has_lease_ended(now, outcome)
    }

    fn has_lease_ended(&self, now: Now, outcome: Ordering) -> bool {
        // A host that wakes from a suspend takes all others for alive.
        let has_slept = self.lease.is_running && !self.saved_peers.is_empty();
        (outcome.is_lt() || has_slept)
            && self.lease_ends().is_some_and(|end| end <= self.cluster_time(now))
    }

    pub(super) fn review_lease(&mut self, now: Now) {
        // Counting costs as much as there are members, and as a rule all are here.
        let all_here = self.presences.alive().len() >= self.admitted.len();
        let outcome = if all_here { Ordering::Greater } else { self.tally().outcome() };
        let cluster = Arc::clone(&self.cluster_name);
        if self.has_lease_ended(now, outcome) {
            (self.lease.state, self.lease.is_running) = (State::Ended, false);
        }
        if self.lease.state == State::Ended && outcome.is_ge() {
            self.lease.state = State::CatchingUp;
            self.mark_behind(&cluster);
            self.compare_soon(now, &cluster);
        }
        let time = self.cluster_time(now);
        let is_counted = outcome.is_ge()
            && self.is_synced(&cluster)
            && !self.absences.records.contains_key(&self.id);
        // A renewal in the future is from before the clock was set back.
        if is_counted || self.config.give_up_after.is_none() || time < self.lease.renewed {
            (self.lease.renewed, self.lease.is_running) = (time, true);
        }
        let renewed = self.lease.renewed;
        let step = self.config.give_up_after.unwrap_or(GIVE_UP_AFTER) / STORED_PART;
        if self.lease.stored.is_none_or(|stored| stored.0.abs_diff(renewed.0) >= micros(step)) {
            self.lease.stored = Some(renewed);
            self.disk.put_lease(renewed);
        }
    }

    /// Publishes this node's `give_up_after`, unless it is the default.
    pub(super) fn publish_lease(&mut self, now: Now) {
        let own = self.config.give_up_after;
        if own != Some(GIVE_UP_AFTER) || self.lease_of(self.id) != own {
            let record = records::encode(&LeaseRecord { give_up_after: own });
            self.write_record(now, records::LEASES, records::SELF_KEY, Some(record));
        }
    }

    /// The `give_up_after` that a node obeys, as far as its rows are here.
    pub(super) fn lease_of(&self, node: NodeId) -> Option<Duration> {
        let row = RowKey::within(records::LEASES.into(), Lifetime::Owner, records::SELF_KEY, node);
        let cluster = self.networks.get(&*self.cluster_name);
        let value = cluster.and_then(|cluster| cluster.replica.get(&row)?.value.as_ref());
        match value.and_then(|value| records::decode(value).ok()) {
            Some(LeaseRecord { give_up_after }) => give_up_after,
            None if self.is_heard(node) => Some(GIVE_UP_AFTER),
            None => self.config.give_up_after,
        }
    }

    /// Handles that the cluster network is in sync.
    pub(super) fn caught_up(&mut self) {
        if self.lease.state == State::CatchingUp {
            self.lease.state = State::Held;
        }
    }
}
