//! Acks that arrive after the retransmission timeout: they reveal the round trip of a slow peer.

use alloc::collections::BTreeMap;

use super::ack::Ack;
use crate::time::Time;

/// Maximum number of timed-out packets whose send time is remembered. At the limit, every second entry is dropped.
const MAX_TRACKED_PACKETS: usize = 8;

/// Send times of packets that timed out, by packet number.
#[derive(Debug, Default)]
pub(super) struct LateAcks(BTreeMap<u64, Time>);

impl LateAcks {
    pub(super) fn add(&mut self, number: u64, sent: Time) {
        if self.0.len() >= MAX_TRACKED_PACKETS {
            let mut kept = false;
            self.0.retain(|_, _| {
                kept = !kept;
                kept
            });
        }
        self.0.insert(number, sent);
    }

    /// Counts the packets that had timed out but that this late `ack` acknowledges. The highest packet number in the
    /// ack is not counted.
    pub(super) fn count_acked_below_largest(&self, ack: &Ack) -> u32 {
        self.0.range(..ack.largest).map(|(number, _)| u32::from(ack.covers(*number))).sum()
    }

    /// Handles an ack whose highest packet number is `largest`. If that packet had already timed out, returns its send
    /// time or an upper bound on it, for use in an RTT sample.
    ///
    /// A slow peer acknowledges many packets at once. If the entry for `largest` has been dropped, the send time of the
    /// next remembered packet is returned.
    pub(super) fn take_send_time(&mut self, largest: u64) -> Option<Time> {
        self.0 = self.0.split_off(&largest);
        let left = self.0.first_key_value().map(|(_, sent)| *sent);
        self.0.remove(&largest);
        left
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_ack_for_a_forgotten_packet_is_timed_from_the_next_remembered_packet() {
        let mut late = LateAcks::default();
        assert_eq!(late.take_send_time(7), None);
        (10..=100).for_each(|number| late.add(number, Time(number * 10)));
        assert!(late.0.len() <= MAX_TRACKED_PACKETS);
        let left = late.take_send_time(50).unwrap();
        assert!((Time(500)..=Time(1000)).contains(&left), "{left:?}");
        assert_eq!(late.take_send_time(100), Some(Time(1000)), "the last is always there");
        assert_eq!(late.take_send_time(100), None, "and counts once");
        late.add(101, Time(2000));
        assert_eq!(
            late.take_send_time(102),
            None,
            "what came in time says nothing of those before"
        );
        assert!(late.0.is_empty());
    }
}
