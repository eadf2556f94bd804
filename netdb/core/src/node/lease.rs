//! The lease component. The lease is a node's claim to its resources, and expires before a majority in another
//! partition can declare the node dead.
//!
//! The lease is renewed while no other partition can be the majority. It is stored on disk and uses the wall clock, so
//! neither a restart nor a suspended host prolongs it.

use alloc::sync::Arc;
use core::cmp::Ordering;

use netdb_gossip_core::time::{Now, Wall, micros};

use super::{context::Context, env::Env, membership::Membership};
use crate::config::GIVE_UP_AFTER;

/// The lease expires earlier than `give_up_after`, by a safety margin of `give_up_after` divided by this value. The
/// margin allows for clock differences and for the delay in detecting a partition.
const MARGIN_DIVISOR: u32 = 8;
/// The lease's renewal time is written to disk only once it has moved by `give_up_after` divided by this value.
const SAVE_INTERVAL_DIVISOR: u32 = 32;

#[derive(Debug)]
pub(crate) struct Lease {
    /// Cluster time of the last renewal.
    renewed_at: Wall,
    /// The renewal time on disk.
    stored_renewal: Option<Wall>,
    /// Whether the lease was renewed since start-up, or since it last expired.
    is_running: bool,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Held,
    Ended,
    /// The majority is reachable again, and its tables are being fetched.
    CatchingUp,
}

impl Lease {
    pub(crate) fn resume(stored_renewal: Option<Wall>, now: Wall) -> Self {
        Self {
            renewed_at: stored_renewal.unwrap_or(now),
            stored_renewal,
            is_running: false,
            state: State::Held,
        }
    }

    pub(crate) fn lease_ends(&self, env: &Env) -> Option<Wall> {
        // Enforce the lease even if this node's protocol version never declares absent nodes dead. During a
        // partition, the majority may have switched to a newer version that declares this node dead.
        let after = env.config.give_up_after?;
        Some(self.renewed_at + after.saturating_sub(after / MARGIN_DIVISOR))
    }

    /// Whether this node's lease on its resources has expired. `outcome` compares the number of reachable members with
    /// the number of unreachable members.
    pub(crate) fn is_fenced(
        &self,
        env: &Env,
        members: &Membership,
        now: Now,
        outcome: Ordering,
    ) -> bool {
        self.state != State::Held || self.has_lease_ended(env, members, now, outcome)
    }

    fn has_lease_ended(
        &self,
        env: &Env,
        members: &Membership,
        now: Now,
        outcome: Ordering,
    ) -> bool {
        // A host that resumes from suspend still sees all peers as alive, so check the expiry even if it seems to be in
        // the majority.
        let has_slept = self.is_running && !members.saved_peers().is_empty();
        (outcome.is_lt() || has_slept)
            && self.lease_ends(env).is_some_and(|end| end <= env.cluster_time(now))
    }

    /// Renews the lease, or marks it as expired. Returns `true` if the majority has become reachable again after an
    /// expiry, in which case the caller must resync the cluster's internal tables.
    pub(crate) fn renew_or_expire(&mut self, cx: &mut Context<'_>, now: Now) -> bool {
        // The tally is linear in the number of members, so skip it when all are alive.
        let all_here = cx.members.presences().alive().len() >= cx.members.admitted().len();
        let outcome = if all_here { Ordering::Greater } else { cx.members.tally().outcome() };
        let cluster = Arc::clone(&cx.env.cluster_name);
        if self.has_lease_ended(cx.env, cx.members, now, outcome) {
            (self.state, self.is_running) = (State::Ended, false);
        }
        let must_catch_up = self.state == State::Ended && outcome.is_ge();
        if must_catch_up {
            self.state = State::CatchingUp;
            cx.store.mark_behind(&cluster);
        }
        let time = cx.env.cluster_time(now);
        let is_counted = outcome.is_ge()
            && cx.store.is_synced(cx.members, &cluster)
            && !cx.members.absent().contains_key(&cx.env.id);
        // A renewal time in the future means that the clock was set back, so restart the lease from the current time.
        if is_counted || cx.env.config.give_up_after.is_none() || time < self.renewed_at {
            (self.renewed_at, self.is_running) = (time, true);
        }
        let renewed_at = self.renewed_at;
        let step = cx.env.config.give_up_after.unwrap_or(GIVE_UP_AFTER) / SAVE_INTERVAL_DIVISOR;
        if self
            .stored_renewal
            .is_none_or(|stored_renewal| stored_renewal.0.abs_diff(renewed_at.0) >= micros(step))
        {
            self.stored_renewal = Some(renewed_at);
            cx.env.disk.put_lease(renewed_at);
        }
        must_catch_up
    }

    /// Reinstates an expired lease once the cluster network is in sync with the majority.
    pub(crate) fn finish_catch_up(&mut self) {
        if self.state == State::CatchingUp {
            self.state = State::Held;
        }
    }
}
