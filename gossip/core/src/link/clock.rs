//! A peer's clock offset, measured with four timestamps as in NTP (RFC 5905, section 8).
//!
//! ```text
//! probe: t1 8
//! reply: t1 8 | t2 - t1 zigzag varint | t3 - t2 varint
//! ```
//! All in microseconds. The offset kept is the peer's wall clock minus this node's *monotonic* clock, so that
//! a jump of the local wall clock shows immediately instead of after the next measurement.

use alloc::vec::Vec;
use core::time::Duration;

use crate::{
    packet::varint,
    time::{Now, Time, Wall, micros},
};

/// How long an offset measurement remains valid.
pub(crate) const MAX_AGE: Duration = Duration::from_mins(15);
/// Once a peer's clock offset has been measured, the interval between time probes to that peer is multiplied by this
/// factor.
const MEASURED_INTERVAL_FACTOR: u32 = 8;
/// Up to this round-trip time, both directions are assumed to take equally long. A slower reply usually means that one
/// side was paused, and then nearly all of the delay is in one direction.
const MAX_SYMMETRIC_RTT: Duration = Duration::from_secs(1);

/// The wall clock minus the monotonic clock, in microseconds.
pub(crate) fn skew(now: Now) -> i64 {
    let clamp = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    clamp(now.wall.0).saturating_sub(clamp(now.mono.0))
}

/// A measured clock offset of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    /// The peer's wall clock minus this node's monotonic clock.
    pub(crate) micros: i64,
    /// The time of the measurement.
    pub(crate) at: Time,
}

/// Reads the timestamp from a probe, or from the reply that echoes it. Returns `None` if the frame is
/// malformed.
pub(crate) fn probe_timestamp(body: &[u8]) -> Option<u64> {
    body.first_chunk().map(|time| u64::from_le_bytes(*time))
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    /// The wall-clock (t1) and monotonic send times of the outstanding probe.
    pending_probe: Option<(u64, Time)>,
    last_probe: Option<Time>,
    peer_offset: Option<ClockOffset>,
    /// The peer's unanswered probe: its send timestamp (t1) and its arrival time (t2).
    reply: Option<(u64, Wall)>,
}

impl Clock {
    /// Whether the next time probe to the peer is due. `pause` is the minimum time between two probes.
    pub(crate) fn is_probe_due(&self, now: Time, pause: Duration) -> bool {
        let pause =
            if self.peer_offset.is_some() { pause * MEASURED_INTERVAL_FACTOR } else { pause };
        self.last_probe.is_none_or(|last| now >= last + pause)
    }

    pub(crate) fn has_pending_reply(&self) -> bool {
        self.reply.is_some()
    }

    /// Starts a time probe and returns its frame body.
    pub(crate) fn probe(&mut self, now: Now) -> [u8; 8] {
        self.pending_probe = Some((now.wall.0, now.mono));
        self.last_probe = Some(now.mono);
        now.wall.0.to_le_bytes()
    }

    /// Handles a probe. `None` if it is malformed.
    pub(crate) fn handle_probe(&mut self, now: Now, body: &[u8]) -> Option<()> {
        self.reply = Some((u64::from_le_bytes(body.try_into().ok()?), now.wall));
        Some(())
    }

    /// Encodes and clears the pending reply to the peer's time probe.
    pub(crate) fn take_reply(&mut self, now: Now) -> Option<Vec<u8>> {
        let (t1, t2) = self.reply.take()?;
        let mut body = Vec::with_capacity(20);
        body.extend_from_slice(&t1.to_le_bytes());
        varint::put(zigzag(difference(t2.0, t1)), &mut body);
        varint::put(now.wall.0.saturating_sub(t2.0), &mut body);
        Some(body)
    }

    /// Handles a reply; returns the round trip. `None` if it is malformed or was not asked for.
    pub(crate) fn handle_reply(&mut self, now: Now, body: &[u8]) -> Option<Duration> {
        let (t1, mut rest) = body.split_first_chunk::<8>()?;
        let outbound = unzigzag(varint::take(&mut rest)?);
        let held = Duration::from_micros(varint::take(&mut rest)?);
        let (asked, at) = self.pending_probe.filter(|(asked, _)| asked.to_le_bytes() == *t1)?;
        let rtt = now.mono.since(at).checked_sub(held).filter(|_| rest.is_empty())?;
        self.pending_probe = None;
        let half = i64::try_from(micros(rtt / 2)).unwrap_or(i64::MAX);
        let sent = Now { mono: at, wall: Wall(asked) };
        let mut offset = outbound.saturating_sub(half).saturating_add(skew(sent));
        if rtt > MAX_SYMMETRIC_RTT {
            // The reply only shows a range of offsets. Stay as close as possible to the last offset, or else to this
            // node's clock.
            let assumed = self.peer_offset.map_or(skew(now), |last| last.micros);
            offset = assumed.clamp(offset.saturating_sub(half), offset.saturating_add(half));
        }
        self.peer_offset = Some(ClockOffset { micros: offset, at: now.mono });
        Some(rtt)
    }

    /// The most recently measured offset of the peer's clock.
    pub(crate) fn offset(&self) -> Option<ClockOffset> {
        self.peer_offset
    }

    /// Discards all state, because the peer's clock may be different after a restart.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}

fn difference(later: u64, earlier: u64) -> i64 {
    let distance = i64::try_from(later.abs_diff(earlier)).unwrap_or(i64::MAX);
    if later >= earlier { distance } else { -distance }
}

fn zigzag(value: i64) -> u64 {
    (value.unsigned_abs() << 1).wrapping_sub(u64::from(value < 0))
}

fn unzigzag(value: u64) -> i64 {
    let half = i64::try_from(value >> 1).unwrap_or(i64::MAX);
    if value & 1 == 0 { half } else { -half - 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(mono: u64, wall: u64) -> Now {
        Now { mono: Time(mono), wall: Wall(wall) }
    }

    #[test]
    fn a_peers_measured_clock_offset_stays_correct_when_the_local_wall_clock_jumps() {
        let (mut here, mut there) = (Clock::default(), Clock::default());
        let question = here.probe(at(1_000, 5_000_000));
        // The probe takes 2 ms to arrive, the peer holds it for 1 ms, and the reply takes 2 ms. The peer's clock is 3 s
        // behind.
        there.handle_probe(at(9, 2_002_000), &question).unwrap();
        let reply = there.take_reply(at(9, 2_003_000)).unwrap();
        assert!(!there.has_pending_reply());
        let now = at(6_000, 5_005_000);
        assert_eq!(here.handle_reply(now, &reply), Some(Duration::from_millis(4)));
        let offset = |clock: &Clock, now| clock.offset().map(|ahead| ahead.micros - skew(now));
        assert_eq!(offset(&here, now), Some(-3_000_000));
        assert_eq!(offset(&here, at(7_000, 9_006_000)), Some(-7_000_000));
        assert_eq!(here.handle_reply(now, &reply), None, "answered once");
    }

    #[test]
    fn a_pause_during_a_measurement_does_not_count_as_a_clock_offset() {
        const SECOND: u64 = 1_000_000;
        // The peer is paused for 6 s before it reads the probe, so its clock is at most 6 s less ahead than it seems.
        for (peer_ahead, expected) in [(0, 0), (100 * SECOND, 100_000_000)] {
            let (mut here, mut there) = (Clock::default(), Clock::default());
            let probe = here.probe(at(0, 50 * SECOND));
            let (now, peers_now) = (at(6 * SECOND, 56 * SECOND), at(0, 56 * SECOND + peer_ahead));
            there.handle_probe(peers_now, &probe).unwrap();
            here.handle_reply(now, &there.take_reply(peers_now).unwrap()).unwrap();
            assert_eq!(here.offset().unwrap().micros - skew(now), expected);
        }
    }

    #[test]
    fn zigzag_encoding_round_trips() {
        for value in [0, 1, -1, 77, -77, i64::MAX, -i64::MAX, i64::MIN] {
            assert_eq!(unzigzag(zigzag(value)), value);
        }
    }
}
