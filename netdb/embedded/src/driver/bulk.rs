//! Decides when the writes of a network are sent in bulk: in large batches on streams, instead of in packets.
//!
//! A batch has one signature, where its packets would have one each, and every node has to verify these. That only matters on
//! links that are faster than signatures are verified. On all others, packets are better: they are routed around failures, and
//! writers slow down before the link's queue delays probes. So bulk mode needs a long backlog and good links, and it ends with
//! the first sign of trouble.
//!
//! A signed batch doesn't fit into packets any more, and a firewall or a wrong MTU can break streams while packets arrive. So the
//! streams are probed before the first batch.

use std::time::Duration;

use netdb_gossip_core::gossip::LinkInfo;
use tokio::time::Instant;

/// Number of writes in a full batch, which is the maximum that one signature covers. Bulk mode starts when
/// this many writes are queued.
pub(super) const BATCH_WRITES: usize = 128;
/// A batch ends early when it has this many bytes.
pub(super) const BATCH_BYTES: usize = 32 * 1024;
/// Writers must wait once this many stream messages to one peer are unacknowledged.
pub(super) const WINDOW: usize = 8;

/// How long an incomplete batch waits for further writes.
const LINGER: Duration = Duration::from_millis(4);
/// Bulk mode ends after this time without a full batch.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// Bulk mode fails when a peer takes longer than this to acknowledge a probe or a window of batches.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before bulk mode is retried after a failure.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(60);
/// Delay before bulk mode is retried after the links were found too slow or lossy.
const RETRY_AFTER_CHECK: Duration = Duration::from_secs(1);
/// Maximum RTT of a link that qualifies for bulk mode.
const MAX_RTT: Duration = Duration::from_millis(10);
/// Maximum packet loss of a link that qualifies for bulk mode, in thousandths.
const MAX_LOSS: u16 = 50;

/// Whether the links to a network's peers are good enough for bulk mode: most of them must be responsive, with low
/// latency and low loss. A minority of bad links is tolerated, because a single pause of a peer distorts the estimates
/// for its link for a long time.
pub(super) fn is_suitable_for(links: &[LinkInfo]) -> bool {
    let is_bad = |link: &&LinkInfo| {
        !link.responsive || link.loss > MAX_LOSS || link.rtt.is_some_and(|rtt| rtt > MAX_RTT)
    };
    let bad = links.iter().filter(is_bad).count();
    bad == 0 || bad * 2 < links.len()
}

/// How the writes of one network are sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mode {
    Packets {
        /// Bulk mode doesn't begin before this time.
        until: Instant,
    },
    /// A test message was sent on each peer's stream. Writes wait until all peers have acknowledged it, or until the
    /// deadline.
    Probing { deadline: Instant },
    Bulk {
        /// When the latest full batches were sent, the oldest first.
        sent: [Instant; WINDOW],
        /// The deadline for sending the pending partial batch.
        due: Option<Instant>,
    },
}

/// The next action for a network's queued writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    SendPackets,
    SendProbes,
    SendBatch,
    Wait,
}

impl Mode {
    /// Whether bulk mode is active, in which case new writes are queued even if the backlog is empty.
    pub(super) fn is_bulk(self, now: Instant) -> bool {
        matches!(self, Self::Bulk { sent: [.., last], .. } if now < last + IDLE_TIMEOUT)
    }

    /// Advances the mode and chooses an action. `waiting` is the number of queued writes, and is at least 1.
    pub(super) fn decide(
        &mut self,
        now: Instant,
        waiting: usize,
        links_allow_bulk: impl FnOnce() -> bool,
        streams_are_ready: impl Fn() -> bool,
    ) -> Action {
        let is_full = waiting >= BATCH_WRITES;
        let full_batch = |mut sent: [Instant; WINDOW]| {
            sent[0] = now;
            sent.rotate_left(1);
            (Self::Bulk { sent, due: None }, Action::SendBatch)
        };
        let packets_for = |time| (Self::Packets { until: now + time }, Action::SendPackets);
        let (mode, action) = match *self {
            Self::Packets { until } if !is_full || now < until => (*self, Action::SendPackets),
            Self::Packets { .. } if links_allow_bulk() => {
                (Self::Probing { deadline: now + STALL_TIMEOUT }, Action::SendProbes)
            }
            Self::Packets { .. } => packets_for(RETRY_AFTER_CHECK),
            Self::Probing { .. } if streams_are_ready() => full_batch([now; WINDOW]),
            Self::Probing { deadline } if now < deadline => (*self, Action::Wait),
            Self::Probing { .. } => packets_for(RETRY_AFTER_FAILURE),
            Self::Bulk { sent: [oldest, ..], .. } if !streams_are_ready() => {
                let is_stalled = now >= oldest + STALL_TIMEOUT;
                if is_stalled { packets_for(RETRY_AFTER_FAILURE) } else { (*self, Action::Wait) }
            }
            // No batch has been sent for a while, so leave bulk mode. The links must be checked again before it
            // resumes.
            Self::Bulk { sent: [.., last], .. } if now >= last + 2 * STALL_TIMEOUT => {
                (Self::Packets { until: now }, Action::Wait)
            }
            Self::Bulk { sent, .. } if is_full => full_batch(sent),
            Self::Bulk { .. } if !self.is_bulk(now) => packets_for(Duration::ZERO),
            Self::Bulk { sent, due: Some(due) } if due <= now => {
                (Self::Bulk { sent, due: None }, Action::SendBatch)
            }
            Self::Bulk { sent, due } => {
                (Self::Bulk { sent, due: due.or(Some(now + LINGER)) }, Action::Wait)
            }
        };
        *self = mode;
        action
    }

    /// Falls back to packets after stream messages to a peer of the network were lost.
    pub(super) fn on_stream_failure(&mut self, now: Instant) {
        if matches!(self, Self::Probing { .. } | Self::Bulk { .. }) {
            *self = Self::Packets { until: now + RETRY_AFTER_FAILURE };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(now: Instant) -> Mode {
        let mut mode = Mode::Packets { until: now };
        let actions = [(); 2].map(|()| mode.decide(now, BATCH_WRITES, || true, || true));
        assert_eq!(actions, [Action::SendProbes, Action::SendBatch]);
        mode
    }

    #[test]
    fn writes_fall_back_to_packets_if_peers_do_not_acknowledge_the_stream_probes() {
        let now = Instant::now();
        let mut mode = Mode::Packets { until: now };
        let actions = [Duration::ZERO, LINGER, STALL_TIMEOUT]
            .map(|after| mode.decide(now + after, BATCH_WRITES, || true, || false));
        assert_eq!(actions, [Action::SendProbes, Action::Wait, Action::SendPackets]);
    }

    #[test]
    fn bulk_mode_is_allowed_if_only_a_minority_of_links_is_slow() {
        let link = |rtt_ms, loss, responsive| LinkInfo {
            queued: 0,
            bytes: 0,
            in_flight: 0,
            window: 64,
            rtt: Some(Duration::from_millis(rtt_ms)),
            late: 0,
            responsive,
            loss,
        };
        let (fast, slow, lossy) = (link(1, 0, true), link(40, 0, true), link(1, 100, true));
        assert!(is_suitable_for(&[fast]) && is_suitable_for(&[fast, fast, slow]));
        assert!(!is_suitable_for(&[fast, slow]) && !is_suitable_for(&[fast, slow, lossy]));
        assert!(!is_suitable_for(&[fast, link(1, 0, false)]));
    }

    #[test]
    fn bulk_mode_needs_a_long_backlog_and_good_links() {
        let now = Instant::now();
        let mut mode = Mode::Packets { until: now };
        assert_eq!(mode.decide(now, BATCH_WRITES - 1, || true, || true), Action::SendPackets);
        assert_eq!(mode.decide(now, BATCH_WRITES, || false, || true), Action::SendPackets);
        assert_eq!(mode.decide(now, BATCH_WRITES, || true, || true), Action::SendPackets);
        let later = now + RETRY_AFTER_CHECK;
        assert_eq!(mode.decide(later, BATCH_WRITES, || true, || true), Action::SendProbes);
    }

    #[test]
    fn a_partial_batch_is_sent_after_a_delay_and_bulk_mode_ends_when_idle() {
        let now = Instant::now();
        let mut mode = bulk(now);
        let mut one_write = |after| mode.decide(now + after, 1, || true, || true);
        assert_eq!(one_write(LINGER), Action::Wait);
        assert_eq!(one_write(LINGER * 2), Action::SendBatch);
        assert_eq!(one_write(IDLE_TIMEOUT), Action::SendPackets);
        assert!(!bulk(now).is_bulk(now + IDLE_TIMEOUT));
    }

    #[test]
    fn a_stalled_or_broken_stream_ends_bulk_mode() {
        let now = Instant::now();
        let (mut stalled, mut broken) = (bulk(now), bulk(now));
        let mut no_room = |after| stalled.decide(now + after, BATCH_WRITES, || true, || false);
        assert_eq!(no_room(IDLE_TIMEOUT), Action::Wait);
        assert_eq!(no_room(STALL_TIMEOUT), Action::SendPackets);
        broken.on_stream_failure(now);
        for mut mode in [stalled, broken] {
            let mut healthy = |after| mode.decide(now + after, BATCH_WRITES, || true, || true);
            assert_eq!(healthy(RETRY_AFTER_FAILURE / 2), Action::SendPackets);
            assert_eq!(healthy(RETRY_AFTER_FAILURE * 2), Action::SendProbes);
        }
    }

    #[test]
    fn a_stream_that_is_slow_but_steady_ends_bulk_mode() {
        let now = Instant::now();
        let mut mode = bulk(now);
        let mut decide =
            |after, has_room| mode.decide(now + after, BATCH_WRITES, || true, || has_room);
        for step in 1..=4 {
            assert_eq!(decide(STALL_TIMEOUT / 4 * step, true), Action::SendBatch);
        }
        assert_eq!(decide(STALL_TIMEOUT, false), Action::SendPackets);
    }

    #[test]
    fn link_quality_is_checked_again_before_bulk_mode_resumes_after_an_idle_period() {
        let now = Instant::now();
        let (mut mode, later) = (bulk(now), now + Duration::from_mins(5));
        let actions = [(); 2].map(|()| mode.decide(later, BATCH_WRITES, || false, || true));
        assert_eq!(actions, [Action::Wait, Action::SendPackets]);
    }
}
