//! A host's simulated network interface (called a port), with a bandwidth and a queue in each direction.
//!
//! Datagrams have priority and only wait for other datagrams. Streams get the remaining bandwidth, much as with fair
//! queueing in the kernel. A datagram is dropped if the queue is full.

use std::time::Duration;

use netdb_gossip_core::time::{Time, micros};

/// Bytes of Ethernet, IP and UDP around a datagram.
pub const DATAGRAM_OVERHEAD: usize = 46;

/// The rate and queue of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Bits per second; `None` for no limit.
    pub bits_per_second: Option<u64>,
    /// The maximum number of bytes of waiting datagrams.
    pub queue_bytes: usize,
}

impl Rate {
    /// A gigabit port with a queue of 1 MiB.
    pub const GIGABIT: Self = Self { bits_per_second: Some(1_000_000_000), queue_bytes: 1 << 20 };

    /// How long it takes to send `bytes`.
    pub fn takes(&self, bytes: usize) -> Duration {
        let Some(rate) = self.bits_per_second else { return Duration::ZERO };
        let nanos = (bytes as u64).saturating_mul(8_000_000_000) / rate.max(1);
        Duration::from_nanos(nanos)
    }

    fn queue_time(&self) -> Duration {
        self.takes(self.queue_bytes)
    }
}

/// One direction of a port. Times are in nanoseconds, because a small packet on a gigabit port takes
/// less than a microsecond.
#[derive(Clone, Copy, Debug, Default)]
pub struct Port {
    datagrams_busy_until: u64,
    streams_busy_until: u64,
}

/// The result of queueing a datagram at a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passage {
    /// The datagram leaves the port at this time.
    At(Time),
    /// The datagram is dropped because the queue is full.
    Full,
}

fn nanos(at: Time) -> u64 {
    at.0.saturating_mul(1000)
}

fn ceil(nanos: u64) -> Time {
    Time(nanos.div_ceil(1000))
}

impl Port {
    /// Queues a datagram of `bytes` bytes, unless the queue is full.
    pub fn datagram(&mut self, rate: &Rate, now: Time, bytes: usize) -> Passage {
        let takes = rate.takes(bytes + DATAGRAM_OVERHEAD);
        if takes.is_zero() {
            return Passage::At(now);
        }
        let start = self.datagrams_busy_until.max(nanos(now));
        if start - nanos(now) > micros(rate.queue_time()).saturating_mul(1000) {
            return Passage::Full;
        }
        let takes = u64::try_from(takes.as_nanos()).unwrap_or(u64::MAX);
        self.datagrams_busy_until = start + takes;
        self.streams_busy_until = self.streams_busy_until.max(start) + takes;
        Passage::At(ceil(self.datagrams_busy_until))
    }

    /// Starts to send `bytes` bytes of a stream at `now`. Returns the time at which the last byte has left the
    /// interface.
    pub fn stream(&mut self, rate: &Rate, now: Time, bytes: usize) -> Time {
        let takes = u64::try_from(rate.takes(bytes).as_nanos()).unwrap_or(u64::MAX);
        self.streams_busy_until = self.streams_busy_until.max(nanos(now)).saturating_add(takes);
        ceil(self.streams_busy_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEGABIT: Rate = Rate { bits_per_second: Some(1_000_000), queue_bytes: 2500 };

    #[test]
    fn datagrams_queue_at_the_network_interface_and_are_dropped_when_it_is_full() {
        let mut port = Port::default();
        let size = 1250 - DATAGRAM_OVERHEAD;
        for n in 1..=3 {
            assert_eq!(port.datagram(&MEGABIT, Time(0), size), Passage::At(Time(n * 10_000)));
        }
        assert_eq!(port.datagram(&MEGABIT, Time(0), size), Passage::Full, "2,500 bytes wait");
        assert_eq!(port.datagram(&MEGABIT, Time(10_000), size), Passage::At(Time(40_000)));
    }

    #[test]
    fn streams_use_the_bandwidth_left_by_datagrams() {
        let mut port = Port::default();
        assert_eq!(port.stream(&MEGABIT, Time(0), 12_500), Time(100_000));
        let datagram = port.datagram(&MEGABIT, Time(0), 1250 - DATAGRAM_OVERHEAD);
        assert_eq!(datagram, Passage::At(Time(10_000)), "not behind the stream");
        assert_eq!(port.stream(&MEGABIT, Time(0), 1250), Time(120_000));
    }
}
