//! Attempts to find a direct way to one host: which endpoints are tried, by whom, and when.
//!
//! WireGuard has one endpoint for a peer, so they are tried one after the other. Two hosts behind NAT take turns: the
//! handshakes of the first open its router for those of the second. Some routers remember a packet that nobody asked for,
//! and give their host another port for 30 s. So attempts are further apart than that, and the hosts alternate at being first.

use alloc::vec::Vec;
use core::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::{address::may_name, identity::NodeId, time::Time};

use super::{
    address::{is_inside, is_public},
    announcement::Announcement,
    device::Reset,
    message::Relayed,
};

/// How long an endpoint may take to answer a handshake.
const STEP: Duration = Duration::from_millis(900);
/// The most endpoints in one attempt.
const MAX_ENDPOINTS: usize = 8;
/// The shortest pause between two attempts of hosts behind NAT: their routers have forgotten the one before by then.
const FORGOTTEN_S: u64 = 40;

/// What is known of two hosts.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    /// This node, and the other one.
    pub(super) nodes: (NodeId, NodeId),
    pub(super) own: &'a Announcement,
    pub(super) other: &'a Announcement,
    /// What the other's names lead to.
    pub(super) named: &'a [SocketAddr],
    /// The other node is alive.
    pub(super) is_live: bool,
    /// Both announce one relay.
    pub(super) has_relay: bool,
    /// For how long this host has had no direct way to a public one.
    pub(super) unanchored: Option<Duration>,
}

impl Pair<'_> {
    /// Whether the two can take turns.
    fn can_talk(&self) -> bool {
        self.is_live && self.has_relay
    }

    fn is_dialable(&self) -> bool {
        self.other.is_public || !self.named.is_empty()
    }

    /// Whether the other host may be behind a router that it has not announced yet, so that this one can't dial it.
    fn lacks_router(&self) -> bool {
        self.own.is_behind_nat() && self.other.observed.is_empty() && !self.is_dialable()
    }

    /// Whether this host dials first in a round.
    fn is_first(&self, round: u8) -> bool {
        if self.is_dialable() == self.own.is_public {
            (self.nodes.0 < self.nodes.1) == round.is_multiple_of(2)
        } else {
            self.is_dialable()
        }
    }

    /// The endpoints to try, the likeliest first. `last` is the one that worked before.
    fn endpoints(&self, last: Option<SocketAddr>) -> Vec<SocketAddr> {
        /// For so long a host waits for a relay before it dials routers out of turn.
        const PATIENCE: Duration = Duration::from_secs(10);
        let Self { own, other, .. } = self;
        let is_apart = !own.shares_router(other) && !other.observed.is_empty();
        let is_far = |at: &SocketAddr| !is_public(at.ip()) && (is_apart || other.is_public);
        let local = other.local.iter().map(|at| SocketAddr::new(*at, other.port));
        let (far, near): (Vec<_>, Vec<_>) = local.partition(is_far);
        let is_alone = self.unanchored.is_some_and(|span| span >= PATIENCE);
        let dials_router = self.can_talk() || self.is_dialable() || is_alone;
        // A router that has changed the port for a relay may keep it for this host, or forward it.
        let observed = other.observed.iter().filter(|_| dials_router);
        let observed = observed.flat_map(|at| [*at, SocketAddr::new(at.ip(), other.port)]);
        let named = self.named.iter().copied();
        let mut all = Vec::new();
        for at in last.into_iter().chain(named).chain(near).chain(observed).chain(far) {
            if self.may_dial(at) && !all.contains(&at) {
                all.push(at);
            }
        }
        all.truncate(MAX_ENDPOINTS);
        all
    }

    fn may_dial(&self, at: SocketAddr) -> bool {
        let has_version = |own: &&IpAddr| own.is_ipv4() == at.is_ipv4();
        let is_own = self.own.local.contains(&at.ip()) && self.own.port == at.port();
        let own = self.own.local.iter().find(has_version);
        own.is_some_and(|own| may_name(*own, at.ip()))
            && !is_own
            && !is_inside(at.ip())
            && at.port() != 0
    }

    /// The time until the next attempt.
    fn pause(&self, round: u8) -> Duration {
        let has_open_end = self.is_dialable() || self.own.is_public;
        let (first, most) = match (self.can_talk(), self.unanchored.is_some()) {
            (true, _) if has_open_end => (2, 300),
            // Each host is first twice before the pauses grow: one lost packet spoils an attempt.
            (true, _) => (FORGOTTEN_S / 4, 600),
            (false, true) if self.is_dialable() => (1, 1),
            (false, true) => (2, 16),
            (false, false) if self.is_dialable() => (2, 16),
            (false, false) => (2, 120),
        };
        let least = if self.can_talk() && !has_open_end { FORGOTTEN_S } else { 1 };
        // Two handshakes that cross each other both fail: the two ends must not stay in step.
        let ([own, ..], [other, ..]) = (self.nodes.0.0, self.nodes.1.0);
        let is_late = (self.nodes.0 < self.nodes.1) == (own ^ other ^ round).is_multiple_of(2);
        let jitter = Duration::from_millis(u64::from(is_late) * 1_000);
        Duration::from_secs((first << round.min(8)).clamp(least, most)) + jitter
    }
}

/// The attempts to reach one host.
#[derive(Debug, Default)]
pub(super) struct Dial {
    /// Attempts that failed in a row.
    round: u8,
    /// When the next one is due.
    due: Time,
    /// The other host has passed the turn; true if it has dialled already.
    turn: Option<bool>,
    walk: Option<Walk>,
    /// Whether the two could take turns at the last look.
    could_talk: bool,
    /// Whether this host had a direct way to a public one then.
    was_anchored: bool,
}

/// This host's turn.
#[derive(Debug)]
struct Walk {
    /// The endpoints that are left, the next one last.
    left: Vec<SocketAddr>,
    next: Time,
    /// Whether it is the other host's turn afterwards.
    passes_turn: bool,
    /// Something has changed since the endpoints were chosen.
    is_outdated: bool,
}

/// The next step of an attempt.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub(super) reset: Option<Reset>,
    pub(super) say: Option<Relayed>,
}

impl Dial {
    /// Something has changed: the next attempt is the first, and is due at once, or right after the one under way.
    pub(super) fn restart(&mut self, now: Time) {
        (self.round, self.due) = (0, self.due.min(now));
        if let Some(walk) = &mut self.walk {
            walk.is_outdated = true;
        }
    }

    /// Restarts if the pair has gained or lost its relay, or this host its last public one.
    fn follow(&mut self, now: Time, pair: &Pair<'_>) {
        let is_anchored = pair.unanchored.is_none();
        // Without its last public host, this one may have no way to most others.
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

    /// Since when an attempt waits for its start. The other host's turns come first.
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

    /// Handles that the other host passes the turn.
    pub(super) fn handle_turn(&mut self, round: u8, is_last: bool) {
        self.round = round;
        match &mut self.walk {
            Some(walk) if !is_last => walk.passes_turn = true,
            _ => self.turn = Some(is_last),
        }
    }

    /// Begins an attempt.
    pub(super) fn start(&mut self, now: Time, pair: &Pair<'_>, last: Option<SocketAddr>) -> Step {
        let turn = self.turn.take();
        if turn.is_none() && pair.can_talk() && !pair.is_first(self.round) {
            let say = Some(Relayed::Turn { round: self.round, is_last: false });
            self.end(now, pair);
            return Step { reset: None, say };
        }
        let mut left = pair.endpoints(last);
        left.reverse();
        let passes_turn = turn.map_or(pair.can_talk(), |is_last| !is_last);
        self.walk = Some(Walk { left, next: now, passes_turn, is_outdated: false });
        self.step(now, pair)
    }

    /// Tries the next endpoint, if it is time for that.
    pub(super) fn step(&mut self, now: Time, pair: &Pair<'_>) -> Step {
        self.follow(now, pair);
        let Some(walk) = self.walk.as_mut().filter(|walk| walk.next <= now) else {
            return Step::default();
        };
        if let Some(at) = walk.left.pop() {
            walk.next = now + STEP;
            return Step { reset: Some(Reset::Dial(at)), say: None };
        }
        if walk.is_outdated {
            // The turn stays: this host's router may not be open yet for the handshakes of the other.
            self.walk = None;
            return Step { reset: Some(Reset::Listen), say: None };
        }
        // The other's handshakes would come before this host's router is open for them. Its announcement restarts the attempt.
        let is_early = self.round == 0 && pair.lacks_router();
        let passes_turn = walk.passes_turn && !is_early;
        let say = passes_turn.then_some(Relayed::Turn { round: self.round, is_last: true });
        self.end(now, pair);
        Step { reset: Some(Reset::Listen), say }
    }

    fn end(&mut self, now: Time, pair: &Pair<'_>) {
        self.walk = None;
        self.due = now + pair.pause(self.round);
        // Goes on alternating at its end.
        self.round = self.round.checked_add(1).unwrap_or(u8::MAX - 1);
    }
}
