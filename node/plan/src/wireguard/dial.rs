//! NAT hole punching: the attempts to establish a direct path to one host.
//!
//! WireGuard has one endpoint per peer, so candidates are tried sequentially. Two hosts behind NAT take
//! turns: the first host's handshakes open its router for the second host's handshakes.
//!
//! A router that accepts packets addressed to itself tracks the incoming handshake, and then maps its own
//! host to a different port. The host behind such a router must therefore dial first. The router answers a
//! probe from another port with "port unreachable", so a host that receives this error lets the other host
//! begin. Routers that reject packets send the same error, so the hosts also alternate at dialling first.

use alloc::vec::Vec;
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::time::Time;

use super::{device::Reset, message::Relayed, pair::Pair};

/// How long after the loss of a path that is still in use the attempts follow each other without backoff. WireGuard
/// itself repeats a handshake for as long.
const OUTAGE_DURATION: Duration = Duration::from_secs(90);

/// The state of the attempts to establish a direct path to one host.
#[derive(Debug, Default)]
pub(super) struct Dial {
    /// The number of consecutive failed attempts.
    round: u8,
    /// When the next attempt is due.
    next_attempt_at: Time,
    /// Set when the remote host has asked this host to send handshakes next, as part of hole punching. The value is
    /// whether the remote host has already sent its own handshakes in this round.
    turn: Option<bool>,
    attempt: Option<Attempt>,
    /// When the first attempt began to restore a lost path. Unset if a relay carries the traffic.
    lost_since: Option<Time>,
    /// Whether, at the last check, the two hosts had a common relay through which to agree on who sends handshakes
    /// next.
    could_coordinate: bool,
    /// Whether this host had a direct path to a public host at the last check.
    had_public_path: bool,
}

/// One pass over the other host's candidate endpoints.
#[derive(Debug, Default)]
struct Attempt {
    /// The remaining endpoints, in reverse order.
    remaining: Vec<SocketAddr>,
    next_step_at: Time,
    /// Whether to ask the other host to dial when this attempt ends.
    passes_turn: bool,
    /// Whether hole punching was restarted after this attempt chose its endpoints, which may therefore be out of date.
    is_outdated: bool,
    /// The address of the remote host's NAT router, while this host waits to see whether the router rejects a UDP
    /// probe.
    probed_router: Option<SocketAddr>,
    /// The router has answered the probe with "port unreachable".
    is_refused: bool,
}

/// The next step of an attempt.
#[derive(Debug, Default)]
pub(super) struct DialStep {
    pub(super) reset: Option<Reset>,
    pub(super) outgoing: Option<Relayed>,
    pub(super) probe: Option<SocketAddr>,
}

impl Dial {
    /// Resets the backoff. The next attempt starts immediately, or as soon as the current attempt ends.
    pub(super) fn restart(&mut self, now: Time) {
        (self.round, self.next_attempt_at) = (0, self.next_attempt_at.min(now));
        if let Some(attempt) = &mut self.attempt {
            attempt.is_outdated = true;
        }
    }

    /// Restarts hole punching, without backoff, if the two hosts have gained or lost their common relay, or if this
    /// host has lost its last direct path to a public host.
    fn restart_if_changed(&mut self, now: Time, pair: &Pair<'_>) {
        let has_public_path = pair.isolated_for.is_none();
        // After losing its last direct path to a public host, this host has no public relay, so most other hosts may be
        // unreachable.
        let is_stranded =
            core::mem::replace(&mut self.had_public_path, has_public_path) && !has_public_path;
        let could_coordinate =
            core::mem::replace(&mut self.could_coordinate, pair.can_coordinate());
        if is_stranded || could_coordinate != pair.can_coordinate() {
            self.restart(now);
        }
    }

    /// Whether a dial attempt is in progress.
    pub(super) fn is_dialling(&self) -> bool {
        self.attempt.is_some()
    }

    /// Whether an attempt has failed since the last restart, and no attempt is in progress.
    pub(super) fn has_failed(&self) -> bool {
        self.round > 0 && self.attempt.is_none()
    }

    /// The time at which the next hole punching attempt became due, or `None` if no attempt is due. If the remote host
    /// has requested the attempt, returns time zero, so that the caller starts it before all others.
    pub(super) fn waiting_since(
        &mut self,
        now: Time,
        pair: &Pair<'_>,
        is_wanted: bool,
    ) -> Option<Time> {
        self.restart_if_changed(now, pair);
        let next_attempt_at = self
            .turn
            .map(|_| Time(0))
            .or((is_wanted && self.next_attempt_at <= now).then_some(self.next_attempt_at));
        next_attempt_at.filter(|_| self.attempt.is_none())
    }

    /// Handles the other host's request that this host dials next.
    pub(super) fn handle_turn(&mut self, round: u8, is_last: bool) {
        self.round = round;
        match &mut self.attempt {
            Some(attempt) if !is_last => attempt.passes_turn = true,
            _ => self.turn = Some(is_last),
        }
    }

    /// Handles a "port unreachable" response to a probe.
    pub(super) fn handle_refused(&mut self, at: SocketAddr) {
        if let Some(attempt) = &mut self.attempt {
            attempt.is_refused |= attempt.probed_router == Some(at);
        }
    }

    /// Starts a dial attempt, or asks the other host to dial first. `last` is the endpoint that last worked, if the
    /// path is still in use.
    pub(super) fn start(
        &mut self,
        now: Time,
        pair: &Pair<'_>,
        last: Option<SocketAddr>,
    ) -> DialStep {
        let turn = self.turn.take();
        self.lost_since = last.and(self.lost_since.or(Some(now)));
        if turn.is_none() && pair.can_coordinate() && !pair.dials_first(self.round) {
            return self.yield_turn(now, pair);
        }
        let mut remaining = pair.endpoints(last);
        remaining.reverse();
        let passes_turn = turn.map_or(pair.can_coordinate(), |is_last| !is_last);
        // Probe the remote router only if it is this host's turn to dial first. A rejected probe passes the turn to the
        // other host, so if both hosts probed, they could pass it back and forth forever.
        let probed_router = pair.router().filter(|_| passes_turn && pair.dials_first(self.round));
        let next_step_at =
            if probed_router.is_some() { now + pair.options.handshake_timeout } else { now };
        self.attempt = Some(Attempt {
            remaining,
            next_step_at,
            passes_turn,
            probed_router,
            ..Attempt::default()
        });
        DialStep { probe: probed_router, ..self.step(now, pair) }
    }

    fn yield_turn(&mut self, now: Time, pair: &Pair<'_>) -> DialStep {
        let outgoing = Some(Relayed::Turn { round: self.round, is_last: false });
        self.finish_attempt(now, pair);
        DialStep { outgoing, ..DialStep::default() }
    }

    /// Dials the next candidate endpoint once the previous handshake or probe has timed out.
    pub(super) fn step(&mut self, now: Time, pair: &Pair<'_>) -> DialStep {
        self.restart_if_changed(now, pair);
        let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.next_step_at <= now)
        else {
            return DialStep::default();
        };
        if attempt.probed_router.take().is_some() && attempt.is_refused {
            return self.yield_turn(now, pair);
        }
        if let Some(at) = attempt.remaining.pop() {
            attempt.next_step_at = now + pair.options.handshake_timeout;
            return DialStep { reset: Some(Reset::Dial(at)), ..DialStep::default() };
        }
        if attempt.is_outdated {
            // This attempt dialled outdated endpoints, so it may not have opened this host's NAT router to the remote
            // host. Start a new attempt instead of asking the remote host to dial.
            self.attempt = None;
            return DialStep { reset: Some(Reset::Listen), ..DialStep::default() };
        }
        // If the remote host's public address is still unknown, this host can't have opened its own NAT router to that
        // address. Don't ask the remote host to dial yet, because its handshakes would arrive too early. Its next
        // announcement restarts the attempt.
        let is_early = self.round == 0 && pair.is_router_unknown();
        let passes_turn = attempt.passes_turn && !is_early;
        let outgoing = passes_turn.then_some(Relayed::Turn { round: self.round, is_last: true });
        self.finish_attempt(now, pair);
        DialStep { reset: Some(Reset::Listen), outgoing, probe: None }
    }

    fn finish_attempt(&mut self, now: Time, pair: &Pair<'_>) {
        self.attempt = None;
        let is_outage = self.lost_since.is_some_and(|since| now.since(since) < OUTAGE_DURATION);
        self.next_attempt_at = now + pair.backoff(self.round, is_outage);
        // When the round counter overflows, keep alternating between odd and even values, because the parity decides
        // which host dials first.
        self.round = self.round.checked_add(1).unwrap_or(u8::MAX - 1);
    }
}
