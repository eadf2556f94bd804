//! Tracks whether the direct path to one host works, and whether both ends use it.
//!
//! The path counts as working while the kernel's receive counter grows, so it survives a stopped netnode on
//! the other host. It is activated by a pong. It is abandoned only when the other end agrees through a relay,
//! because an unresponsive host can't reconfigure its end.

use alloc::vec::Vec;
use core::{mem, net::SocketAddr, time::Duration};

use netdb_gossip_core::time::Time;

use super::{
    device::{Peer, Reset},
    dial::{Dial, DialStep},
    message::{Direct, Relayed},
    pair::Pair,
    upgrade::Upgrade,
};

/// Pings start when sent traffic has been unanswered for this long.
const PING_DELAY: Duration = Duration::from_millis(400);
/// The path counts as broken when sent traffic has been unanswered for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(2_400);
/// The number of ticks to wait for a pong. Elapsed time would be misleading, because a pong stays unread
/// while this host stalls.
const PONG_TIMEOUT_TICKS: u8 = 3;
/// How long the remote host may take to close its end of a direct path.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1_400);
/// The size of a keepalive, which gets no response.
const KEEPALIVE_BYTES: u64 = 32;
/// How long a direct path is kept after it was last needed.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum number of times to tell a host that the direct path to it is lost, if gossip reports that host as down.
const MAX_LOSS_REPORTS: u32 = 4;

/// The state of a direct path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// The path is in use and works.
    Up,
    /// The path is in use, but nothing arrives.
    Silent,
    /// The path is not in use, and traffic goes through a relay.
    #[default]
    Relayed,
}

/// A message or probe that is queued for sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outgoing {
    Direct(Direct),
    Relayed(Relayed),
    /// A probe of the other host's router.
    Probe(SocketAddr),
}

/// A liveness check of the direct path, which pings until a pong arrives or the check times out.
#[derive(Clone, Copy, Debug, Default)]
struct PingCheck {
    ticks: u8,
    /// Whether the check was started because the remote host reported the direct path as lost.
    is_disputed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) state: State,
    pub(super) dial: Dial,
    upgrade: Upgrade,
    /// This host's endpoint, as observed by the other host.
    pub(super) observed: Option<SocketAddr>,
    /// The peer's current endpoint in the kernel's WireGuard device. The next three fields hold the endpoint that the
    /// peer had at the last ping, at the last answered ping, and when the path last worked.
    endpoint: Option<SocketAddr>,
    pinged_endpoint: Option<SocketAddr>,
    confirmed_endpoint: Option<SocketAddr>,
    working_endpoint: Option<SocketAddr>,
    /// The kernel's counts of bytes received from and sent to the peer.
    byte_counters: (u64, u64),
    /// The time since which sent traffic has been unanswered.
    unanswered_since: Option<Time>,
    check: Option<PingCheck>,
    /// When to next tell the remote host, through a relay, that the direct path is lost, and how many times it has been
    /// told. Set while the remote host may still be using the path.
    loss_report: Option<(Time, u32)>,
    /// The earliest time at which the path may be closed as idle.
    idle_deadline: Time,
    /// Whether to reset the WireGuard peer at the next tick, to close the direct path. Waiting for the tick lets the
    /// closing message be sent first.
    is_closing: bool,
    pub(super) reset: Option<Reset>,
    pub(super) outbox: Vec<Outgoing>,
}

impl Link {
    /// Creates a link. Set `is_used` if the kernel was already using the direct path before netnode started.
    pub(super) fn new(now: Time, is_used: bool) -> Self {
        Self {
            state: if is_used { State::Up } else { State::Relayed },
            // Report the path as lost, because the other host may still be using a direct path from before this host
            // restarted.
            loss_report: (!is_used).then_some((now, 0)),
            idle_deadline: now + IDLE_TIMEOUT,
            ..Self::default()
        }
    }

    /// The other host's current endpoint in the kernel.
    pub(super) fn endpoint(&self) -> Option<SocketAddr> {
        self.endpoint
    }

    /// Whether dialling may start. Dialling would destroy a session that is up or being checked.
    pub(super) fn may_dial(&self) -> bool {
        self.state != State::Up && self.check.is_none()
    }

    /// Begins an attempt to find a direct path.
    pub(super) fn start_dialling(&mut self, now: Time, pair: &Pair<'_>) {
        let step = self.dial.start(
            now,
            pair,
            self.working_endpoint.filter(|_| self.state == State::Silent),
        );
        self.apply_step(step);
    }

    /// Updates the state from the kernel's endpoint and counters for the peer.
    pub(super) fn handle_peer(&mut self, now: Time, peer: &Peer) {
        let (received, sent) = mem::replace(&mut self.byte_counters, (peer.received, peer.sent));
        self.endpoint = peer.endpoint;
        if mem::take(&mut self.is_closing) && self.state == State::Relayed {
            return self.apply_step(DialStep { reset: Some(Reset::Listen), ..DialStep::default() });
        }
        if peer.received > received {
            self.unanswered_since = None;
            match self.state {
                State::Up => self.working_endpoint = peer.endpoint,
                State::Silent => {
                    self.activate(now);
                    // Check the path with a ping, because the other host may have switched to the relay while the path
                    // was silent.
                    self.begin_check(false);
                }
                State::Relayed => self.begin_check(false),
            }
        } else if peer.sent > sent.saturating_add(KEEPALIVE_BYTES) {
            self.unanswered_since.get_or_insert(now);
        }
    }

    /// Runs the timers. `is_wanted` is whether this host needs the direct path.
    pub(super) fn handle_tick(&mut self, now: Time, pair: &Pair<'_>, is_wanted: bool) {
        if let Some(check) = self.check.take_if(|check| check.ticks >= PONG_TIMEOUT_TICKS) {
            if check.is_disputed {
                self.switch_to_relay(now);
                self.outbox.push(Outgoing::Relayed(Relayed::Agreed));
            } else if self.state == State::Relayed {
                // The ping check timed out here, but the remote host may have received a pong and switched to the
                // direct path. Tell it that the path is lost.
                self.loss_report = self.loss_report.or(Some((now, 0)));
                self.reset = Some(Reset::Listen);
            }
        }
        if let Some(check) = &mut self.check {
            check.ticks = check.ticks.saturating_add(1);
        }
        let unanswered = self.unanswered_since.map(|since| now.since(since));
        // Also treat the direct path as lost if the WireGuard peer has no endpoint, which happens if a pong is read
        // from the socket after its session has ended. The kernel then counts no bytes as sent, so the timeout for
        // unanswered traffic would never fire.
        let is_lost =
            self.endpoint.is_none() || unanswered.is_some_and(|span| span >= SILENCE_TIMEOUT);
        if self.state == State::Up && is_lost {
            (self.state, self.loss_report) = (State::Silent, Some((now, 0)));
        }
        if let (State::Up, Some(present)) = (self.state, self.endpoint)
            && let Some(next) = self.upgrade.step(now, pair, present)
        {
            (self.reset, self.endpoint, self.confirmed_endpoint) =
                (Some(Reset::Move(next)), Some(next), None);
        }
        // Ping again if the peer's endpoint has changed or this host doesn't know its own external endpoint. The ping
        // and its pong tell each host the source address and port that the other host sees.
        let has_changes = self.confirmed_endpoint != self.endpoint || self.observed.is_none();
        let is_in_doubt = has_changes || unanswered.is_some_and(|span| span >= PING_DELAY);
        if self.check.is_some() || (self.state == State::Up && is_in_doubt) {
            self.ping();
        } else if self.state != State::Up {
            let step = self.dial.step(now, pair);
            self.apply_step(step);
        }
        if is_wanted {
            self.idle_deadline = now + IDLE_TIMEOUT;
        } else if self.state == State::Up && self.idle_deadline <= now {
            self.idle_deadline = now + IDLE_TIMEOUT;
            self.outbox.push(Outgoing::Direct(Direct::Idle));
        }
    }

    /// Reports a lost path to the other end if a report is due. Returns whether it did.
    pub(super) fn report_loss(&mut self, now: Time, pair: &Pair<'_>) -> bool {
        let is_due =
            |(at, times): &(Time, u32)| *at <= now && (pair.is_live || *times < MAX_LOSS_REPORTS);
        let Some((_, times)) =
            self.loss_report.filter(|loss_report| pair.has_relay && is_due(loss_report))
        else {
            return false;
        };
        self.loss_report =
            Some((now + Duration::from_millis(400 << times.min(4)), times.saturating_add(1)));
        self.outbox.push(Outgoing::Relayed(Relayed::Lost));
        true
    }

    /// Handles a message received over the direct path.
    pub(super) fn handle_direct(&mut self, now: Time, message: Direct, is_wanted: bool) {
        match message {
            Direct::Ping(observed) => {
                self.observed = observed.or(self.observed);
                self.outbox.push(Outgoing::Direct(Direct::Pong(self.endpoint)));
                if self.state != State::Up && self.check.is_none() {
                    self.begin_check(false);
                    self.ping();
                }
            }
            Direct::Pong(observed) => {
                (self.observed, self.check) = (observed.or(self.observed), None);
                self.confirmed_endpoint = self.pinged_endpoint;
                self.upgrade.handle_pong();
                if self.state != State::Up {
                    self.activate(now);
                }
            }
            Direct::Idle if is_wanted => {
                self.outbox.push(Outgoing::Direct(Direct::Pong(self.endpoint)));
            }
            Direct::Idle | Direct::Closed => {
                self.outbox
                    .extend((message == Direct::Idle).then_some(Outgoing::Direct(Direct::Closed)));
                (self.state, self.check, self.is_closing) = (State::Relayed, None, true);
                self.loss_report = Some((now + CLOSE_TIMEOUT, 0));
            }
        }
    }

    /// Handles a message that came through a relay.
    pub(super) fn handle_relayed(&mut self, now: Time, message: Relayed) {
        if let Relayed::Turn { round, is_last } = message {
            self.dial.handle_turn(round, is_last);
        }
        match self.state {
            // A relayed message implies that the sender has no direct path, but it may be stale, or forged by a relay
            // that wants to eavesdrop. Ping the direct path, and keep it if a pong arrives.
            State::Up => return self.begin_check(true),
            State::Silent => self.switch_to_relay(now),
            State::Relayed => self.loss_report = None,
        }
        self.outbox
            .extend((message == Relayed::Lost).then_some(Outgoing::Relayed(Relayed::Agreed)));
    }

    fn activate(&mut self, now: Time) {
        (self.state, self.loss_report, self.unanswered_since) = (State::Up, None, None);
        (self.dial, self.reset, self.idle_deadline) = (Dial::default(), None, now + IDLE_TIMEOUT);
        self.upgrade = Upgrade::default();
    }

    /// Switches to the relay, which the other end already uses.
    fn switch_to_relay(&mut self, now: Time) {
        (self.state, self.loss_report) = (State::Relayed, None);
        if self.check.is_none() && !self.dial.is_dialling() {
            self.reset = Some(Reset::Listen);
        }
        self.idle_deadline = now;
    }

    fn begin_check(&mut self, is_disputed: bool) {
        self.check.get_or_insert_default().is_disputed |= is_disputed;
    }

    fn ping(&mut self) {
        self.pinged_endpoint = self.endpoint;
        self.outbox.push(Outgoing::Direct(Direct::Ping(self.endpoint)));
    }

    fn apply_step(&mut self, DialStep { reset, outgoing, probe }: DialStep) {
        self.outbox
            .extend(outgoing.map(Outgoing::Relayed).into_iter().chain(probe.map(Outgoing::Probe)));
        self.reset = reset.or(self.reset);
        if let Some(Reset::Dial(_)) = reset {
            // The kernel queues the ping until the handshake completes.
            self.outbox.push(Outgoing::Direct(Direct::Ping(None)));
        }
    }

    /// Takes the pending change to the WireGuard peer's endpoint or session, for the caller to apply. Every change
    /// except `Move` recreates the peer, which zeroes the kernel's byte counters.
    pub(super) fn take_reset(&mut self) -> Option<Reset> {
        let reset = self.reset.take()?;
        if !matches!(reset, Reset::Move(_)) {
            (self.byte_counters, self.endpoint, self.unanswered_since) = ((0, 0), None, None);
        }
        Some(reset)
    }
}
