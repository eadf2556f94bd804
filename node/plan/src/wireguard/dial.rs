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
use core::net::SocketAddr;

use netdb_gossip_core::time::Time;

use super::{device::Reset, message::Relayed, pair::Pair};

/// The attempts to reach one host.
#[derive(Debug, Default)]
pub(super) struct Dial {
    /// Attempts that failed in a row.
    round: u8,
    /// When the next attempt is due.
    due: Time,
    /// Set when the other host passes the turn. The value is whether that host has already dialled.
    turn: Option<bool>,
    walk: Option<Walk>,
    /// Whether the hosts could coordinate through a relay at the last check.
    could_talk: bool,
    /// Whether this host had a direct path to a public host at the last check.
    was_anchored: bool,
}

/// One pass over the other host's candidate endpoints.
#[derive(Debug)]
struct Walk {
    /// The remaining endpoints, in reverse order.
    left: Vec<SocketAddr>,
    next: Time,
    /// Whether it is the other host's turn afterwards.
    passes_turn: bool,
    /// A restart was requested after the endpoints were chosen.
    is_outdated: bool,
    /// The other host's router, until the first endpoint is dialled.
    probed: Option<SocketAddr>,
    /// The router has answered the probe with "port unreachable".
    is_refused: bool,
}

/// The next step of an attempt.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub(super) reset: Option<Reset>,
    pub(super) say: Option<Relayed>,
    pub(super) probe: Option<SocketAddr>,
}

impl Dial {
    /// Resets the backoff. The next attempt starts immediately, or as soon as the current attempt ends.
    pub(super) fn restart(&mut self, now: Time) {
        (self.round, self.due) = (0, self.due.min(now));
        if let Some(walk) = &mut self.walk {
            walk.is_outdated = true;
        }
    }

    /// Restarts if the pair has gained or lost its relay, or if this host has lost its last path to a public
    /// host.
    fn follow(&mut self, now: Time, pair: &Pair<'_>) {
        let is_anchored = pair.unanchored.is_none();
        // Without a public host, most other hosts may be unreachable.
        let is_stranded = core::mem::replace(&mut self.was_anchored, is_anchored) && !is_anchored;
        let could_talk = core::mem::replace(&mut self.could_talk, pair.can_talk());
        if is_stranded || could_talk != pair.can_talk() {
            self.restart(now);
        }
    }

    /// Whether endpoints are being tried.
    pub(super) fn is_walking(&self) -> bool {
        self.walk.is_some()
    }

    /// Whether an attempt has failed since the last change.
    pub(super) fn has_failed(&self) -> bool {
        self.round > 0 && self.walk.is_none()
    }

    /// The time since which an attempt has been due. Turns passed by the other host sort first.
    pub(super) fn waiting_since(
        &mut self,
        now: Time,
        pair: &Pair<'_>,
        is_wanted: bool,
    ) -> Option<Time> {
        self.follow(now, pair);
        let due = self.turn.map(|_| Time(0)).or((is_wanted && self.due <= now).then_some(self.due));
        due.filter(|_| self.walk.is_none())
    }

    /// Handles a message in which the other host passes the turn.
    pub(super) fn handle_turn(&mut self, round: u8, is_last: bool) {
        self.round = round;
        match &mut self.walk {
            Some(walk) if !is_last => walk.passes_turn = true,
            _ => self.turn = Some(is_last),
        }
    }

    /// Handles a "port unreachable" response to a probe.
    pub(super) fn handle_refused(&mut self, at: SocketAddr) {
        if let Some(walk) = &mut self.walk {
            walk.is_refused |= walk.probed == Some(at);
        }
    }

    /// Begins an attempt.
    pub(super) fn start(&mut self, now: Time, pair: &Pair<'_>, last: Option<SocketAddr>) -> Step {
        let turn = self.turn.take();
        if turn.is_none() && pair.can_talk() && !pair.is_first(self.round) {
            return self.let_other_begin(now, pair);
        }
        let mut left = pair.endpoints(last);
        left.reverse();
        let passes_turn = turn.map_or(pair.can_talk(), |is_last| !is_last);
        // Only one host sends a probe in each round, so the turn can't bounce back and forth.
        let probed = pair.router().filter(|_| passes_turn && pair.is_first(self.round));
        let next = if probed.is_some() { now + pair.options.handshake_timeout } else { now };
        let (is_outdated, is_refused) = (false, false);
        self.walk = Some(Walk { left, next, passes_turn, is_outdated, probed, is_refused });
        Step { probe: probed, ..self.step(now, pair) }
    }

    fn let_other_begin(&mut self, now: Time, pair: &Pair<'_>) -> Step {
        let say = Some(Relayed::Turn { round: self.round, is_last: false });
        self.end(now, pair);
        Step { say, ..Step::default() }
    }

    /// Tries the next endpoint, if it is time for that.
    pub(super) fn step(&mut self, now: Time, pair: &Pair<'_>) -> Step {
        self.follow(now, pair);
        let Some(walk) = self.walk.as_mut().filter(|walk| walk.next <= now) else {
            return Step::default();
        };
        if walk.probed.take().is_some() && walk.is_refused {
            return self.let_other_begin(now, pair);
        }
        if let Some(at) = walk.left.pop() {
            walk.next = now + pair.options.handshake_timeout;
            return Step { reset: Some(Reset::Dial(at)), ..Step::default() };
        }
        if walk.is_outdated {
            // Keep the turn, because this host's router may not be open for the other host's handshakes yet.
            self.walk = None;
            return Step { reset: Some(Reset::Listen), ..Step::default() };
        }
        // The other host's handshakes would arrive before this host's router is open. Its next announcement
        // restarts the attempt.
        let is_early = self.round == 0 && pair.lacks_router();
        let passes_turn = walk.passes_turn && !is_early;
        let say = passes_turn.then_some(Relayed::Turn { round: self.round, is_last: true });
        self.end(now, pair);
        Step { reset: Some(Reset::Listen), say, probe: None }
    }

    fn end(&mut self, now: Time, pair: &Pair<'_>) {
        self.walk = None;
        self.due = now + pair.pause(self.round);
        // On overflow, keep alternating between odd and even rounds.
        self.round = self.round.checked_add(1).unwrap_or(u8::MAX - 1);
    }
}
