//! Changes this node's identity in the membership protocol. The node takes a new revision after it was declared down,
//! takes a new generation or address on request, or leaves. This module also rate-limits the corrections sent to peers
//! with stale state.

use alloc::collections::BTreeSet;
use core::{net::SocketAddr, time::Duration};

use foca::Incarnation;

use super::{Member, MemberEvent, Membership, Timer, view::View};
use crate::{
    identity::{Generation, NodeId},
    pauses::{MAX_PAUSES, Pauses},
    time::Time,
};

/// Maximum backoff between revision increments of a node that is repeatedly declared down, as happens when a
/// duplicate is running.
pub const MAX_RENEW_GAP: Duration = Duration::from_secs(30);
const MIN_RENEW_GAP: Duration = Duration::from_millis(250);
/// The backoff between revision increments resets after this long without an increment.
const RENEWAL_BACKOFF_RESET: Duration = Duration::from_secs(60);
/// The incarnation number that marks a `Down` update as a voluntary leave, which skips the suspicion phase.
pub(crate) const LEAVE_INCARNATION: Incarnation = Incarnation::MAX;
/// Maximum number of peers tracked when rate-limiting the replies to peers with stale membership state.
pub const MAX_NUDGED: usize = MAX_PAUSES;

#[derive(Debug, Default)]
pub(crate) struct Renewal {
    /// Whether this node was declared down, and has not yet scheduled the revision increment with which it rejoins.
    pub(crate) declared_down: bool,
    /// The highest revision of this node's current generation that any peer has reported.
    highest_claimed: u16,
    /// The highest generation reported in a [`MemberEvent::GenerationSeen`].
    reported_generation: Generation,
    /// The generation and revision that caused the last [`MemberEvent::Elsewhere`].
    reported_identity: (Generation, u16),
    renewed_at: Option<Time>,
    renewals: u32,
    /// Rate limiter for the corrections sent to peers with stale state.
    correction_limiter: Pauses,
}

impl Renewal {
    /// Reports that a peer knows this node at a higher generation. Each generation is reported once.
    pub(crate) fn report_generation(&mut self, generation: Generation, view: &mut View) {
        if generation > self.reported_generation {
            self.reported_generation = generation;
            view.push_event(MemberEvent::GenerationSeen(generation));
        }
    }

    /// Emits an event if a peer knows this node under a later generation or revision, and at an address other than this
    /// node's own address `here`.
    pub(crate) fn report_other_address(
        &mut self,
        here: SocketAddr,
        member: &Member,
        view: &mut View,
    ) {
        let identity = (member.generation, member.revision);
        if member.addr != here && identity > self.reported_identity {
            self.reported_identity = identity;
            view.push_event(MemberEvent::Elsewhere(member.addr));
        }
    }

    pub(crate) fn record_claimed_revision(&mut self, revision: u16) {
        self.highest_claimed = self.highest_claimed.max(revision);
    }

    /// The earliest time at which the backoff allows another revision increment.
    pub(crate) fn next_renewal(&self) -> Time {
        let Some(last) = self.renewed_at else { return Time::default() };
        let gap = MIN_RENEW_GAP * (1 << self.renewals.min(7));
        last + gap.min(MAX_RENEW_GAP)
    }

    fn record_renewal(&mut self, now: Time) {
        let quiet = self.renewed_at.is_none_or(|last| now.since(last) > RENEWAL_BACKOFF_RESET);
        self.renewals = if quiet { 0 } else { self.renewals.saturating_add(1) };
        self.renewed_at = Some(now);
    }

    /// Whether the rate limit allows sending a correction to `id`. If so, records the correction.
    pub(crate) fn may_correct(&mut self, now: Time, id: NodeId) -> bool {
        self.correction_limiter.is_over(now, id)
    }
}

impl Membership {
    /// Increments this node's revision now, or schedules the increment for the end of the backoff.
    pub(super) fn schedule_renewal(&mut self, now: Time, reporter: Option<Member>) {
        let due = self.renewal.next_renewal();
        if due <= now {
            self.renew_now(now, reporter);
        } else {
            self.timers.set_if_earlier(due, Timer::Renew);
        }
    }

    pub(super) fn renew_now(&mut self, now: Time, reporter: Option<Member>) {
        let me = *self.me();
        let base = Member { revision: me.revision.max(self.renewal.highest_claimed), ..me };
        let Some(next) = base.next_revision() else {
            // The revision counter is exhausted. Ask the caller for a new generation, because the caller must store it
            // on disk before it is used.
            let generation = me.generation;
            self.renewal.reported_generation =
                self.renewal.reported_generation.min(Generation(generation.0.saturating_sub(1)));
            self.renewal.report_generation(generation, &mut self.view);
            return;
        };
        self.renewal.record_renewal(now);
        self.stats.renewals += 1;
        self.set_identity(now, next);
        if let Some(known) = reporter.and_then(|reporter| self.view.get(reporter.id)) {
            let member = known.member;
            self.announce(member);
        }
    }

    fn set_identity(&mut self, now: Time, next: Member) {
        self.leaving = false;
        self.renewal.declared_down = false;
        self.incarnation = 0;
        self.defunct = false;
        self.view.set_identity(&next);
        self.with_foca(now, BTreeSet::new(), |foca, out| {
            foca.change_identity(next, &mut *out)?;
            // Apply an empty list of updates. After this node's identity has changed, that makes foca (the SWIM
            // library) notice that it still has members.
            foca.apply_many(core::iter::empty(), false, out)
        });
        self.publish(now, next.id);
        self.timers.set_if_earlier(now + super::CONFLICT_CHECK_DELAY, Timer::Conflicts);
    }

    /// Switches to `generation`, if it is higher than the current generation.
    pub(crate) fn renew(&mut self, now: Time, generation: Generation) {
        let me = *self.me();
        if generation <= me.generation {
            return;
        }
        let left = self.leaving;
        self.renewal.highest_claimed = 0;
        self.set_identity(now, Member { generation, revision: 0, ..me });
        if left {
            self.start_timers(now);
        }
        // Members may appear down only because they rejected this node's previous identity, so retry them immediately.
        self.reconnects.retry_now(now);
        self.after_input(now, None);
    }

    /// Switches to a new advertised address.
    pub(crate) fn change_address(&mut self, now: Time, addr: SocketAddr) {
        let me = *self.me();
        if addr == me.addr || self.leaving {
            return;
        }
        let base = Member { revision: me.revision.max(self.renewal.highest_claimed), addr, ..me };
        match base.next_revision() {
            Some(next) => self.set_identity(now, next),
            None => self.renew_now(now, None),
        }
        // Members may appear down only because they replied to this node's old address, so retry them immediately.
        self.reconnects.retry_now(now);
        self.after_input(now, None);
    }

    /// Leaves the cluster. Afterwards nothing is answered and nothing is probed until a new generation.
    pub(crate) fn leave(&mut self, now: Time) {
        if self.leaving {
            return;
        }
        self.leaving = true;
        self.probes.clear();
        self.suspicions.clear();
        self.with_foca(now, BTreeSet::new(), |foca, out| foca.leave_cluster(out));
        self.timers.clear();
        self.dissemination.clear();
        self.publish(now, self.me().id);
    }
}
