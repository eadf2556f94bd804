//! Link impairments besides cuts: loss in bursts, links that stall and then deliver everything at once,
//! and hosts behind NAT.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netdb_gossip_core::time::{Time, micros};

use crate::seed::{Draws, Seed};

/// The maximum number of bytes of datagrams that a stalled link holds; more are lost.
pub const CLOG_BYTES: usize = 1 << 20;
/// How long NAT keeps a mapping after the last packet from inside.
pub const NAT_MEMORY: Duration = Duration::from_secs(30);

/// Loss in bursts, after Gilbert and Elliott: each direction of each link alternates between a good and
/// a bad state. The states last for a time and not for a number of packets, so that a link with little
/// traffic does not stay bad for hours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bursts {
    /// The mean duration of the good state.
    pub well: Duration,
    /// The mean duration of the bad state.
    pub bad: Duration,
    /// The loss in the bad state, in millionths.
    pub loss: u32,
}

/// The current state of one direction of a link.
struct Burst {
    draws: Draws,
    bad: bool,
    until: Time,
}

struct Clog {
    until: Time,
    bytes: usize,
}

/// The impairments of all links.
pub struct Impairments {
    seed: Seed,
    bursts: Option<Bursts>,
    burst_states: BTreeMap<(usize, usize), Burst>,
    clogs: BTreeMap<(usize, usize), Clog>,
    nats: BTreeSet<usize>,
    /// When each host behind NAT last sent to each peer, by (host, peer).
    last_sent: BTreeMap<(usize, usize), Time>,
}

impl Impairments {
    /// No impairments.
    pub(crate) fn new(seed: Seed) -> Self {
        Self {
            seed,
            bursts: None,
            burst_states: BTreeMap::new(),
            clogs: BTreeMap::new(),
            nats: BTreeSet::new(),
            last_sent: BTreeMap::new(),
        }
    }

    /// Enables or disables burst loss on all links.
    pub fn set_bursts(&mut self, bursts: Option<Bursts>) {
        self.bursts = bursts;
        self.burst_states.clear();
    }

    /// Stalls the link from `from` to `to` until `until`; then everything arrives.
    pub fn clog(&mut self, from: usize, to: usize, until: Time) {
        self.clogs.insert((from, to), Clog { until, bytes: 0 });
    }

    /// Sets whether a host is behind NAT.
    pub fn set_nat(&mut self, host: usize, behind: bool) {
        if behind {
            self.nats.insert(host);
        } else {
            self.nats.remove(&host);
        }
        self.last_sent.retain(|(speaker, _), _| *speaker != host);
    }

    /// Ends all impairments. Datagrams held in a stalled link still arrive as scheduled.
    pub fn clear(&mut self) {
        self.set_bursts(None);
        self.clogs.clear();
        self.nats.clear();
        self.last_sent.clear();
    }

    /// Whether any impairment is active that may prevent hosts from communicating.
    pub fn any(&self) -> bool {
        self.bursts.is_some() || !self.clogs.is_empty() || !self.nats.is_empty()
    }

    /// The current probability, in millionths, that burst loss drops a packet on the link from `from` to `to`.
    pub(crate) fn loss(&mut self, now: Time, from: usize, to: usize) -> u32 {
        let Some(bursts) = self.bursts else { return 0 };
        let seed = self.seed;
        let burst = self.burst_states.entry((from, to)).or_insert_with(|| {
            let mut draws = seed.stream("bursts", ((from as u64) << 32) | to as u64);
            // Start the link at a random point within a period without burst loss.
            let until = now + Duration::from_micros(draws.below(micros(bursts.well)));
            Burst { draws, bad: false, until }
        });
        // After a long time without traffic, start a new good period instead of simulating every missed transition.
        if now.since(burst.until) > (bursts.well + bursts.bad) * 16 {
            burst.bad = false;
            burst.until = now + Duration::from_micros(burst.draws.below(micros(bursts.well)));
        }
        while burst.until <= now {
            burst.bad = !burst.bad;
            let mean = micros(if burst.bad { bursts.bad } else { bursts.well });
            burst.until += Duration::from_micros(burst.draws.between(1, mean.max(1) * 2));
        }
        if burst.bad { bursts.loss } else { 0 }
    }

    /// If the link from `from` to `to` is stalled, returns the time at which the stall ends and its datagrams are
    /// delivered.
    pub(crate) fn held_until(&self, now: Time, from: usize, to: usize) -> Option<Time> {
        self.clogs.get(&(from, to)).map(|clog| clog.until).filter(|until| *until > now)
    }

    /// Holds a datagram in a stalled link until the returned time; `Err` if there is no room for it.
    pub(crate) fn hold(
        &mut self,
        now: Time,
        from: usize,
        to: usize,
        len: usize,
    ) -> Result<Option<Time>, ()> {
        if self.held_until(now, from, to).is_none() {
            self.clogs.remove(&(from, to));
            return Ok(None);
        }
        let Some(clog) = self.clogs.get_mut(&(from, to)) else { return Ok(None) };
        if clog.bytes + len > CLOG_BYTES {
            return Err(());
        }
        clog.bytes += len;
        Ok(Some(clog.until))
    }

    /// Records that a host behind NAT sent to another one, whose answers then pass for a while.
    pub(crate) fn record_sent(&mut self, now: Time, from: usize, to: usize) {
        if self.nats.contains(&from) {
            self.last_sent.insert((from, to), now);
        }
    }

    /// Whether NAT lets packets from `from` through to `to`.
    pub(crate) fn admits(&self, now: Time, from: usize, to: usize) -> bool {
        let heard =
            || self.last_sent.get(&(to, from)).is_some_and(|at| now.since(*at) <= NAT_MEMORY);
        !self.nats.contains(&to) || heard()
    }

    /// Whether other hosts can open a connection to a host.
    pub(crate) fn accepts_connections(&self, host: usize) -> bool {
        !self.nats.contains(&host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn loss_bursts_have_the_configured_length_and_frequency() {
        let mut impairments = Impairments::new(Seed(1));
        assert_eq!(impairments.loss(Time(0), 0, 1), 0);
        let (well, bad) = (Duration::from_secs(9), Duration::from_secs(1));
        impairments.set_bursts(Some(Bursts { well, bad, loss: 700_000 }));
        let (mut lost, mut turns, mut before) = (0, 0, 0);
        for n in 0..100_000 {
            let share = impairments.loss(Time(n * SECOND / 10), 0, 1);
            lost += u32::from(share > 0);
            turns += u32::from(share != before);
            before = share;
        }
        assert!((8_000..12_000).contains(&lost), "{lost} of 100,000 moments are bad");
        assert!((1_500..2_500).contains(&turns), "{turns} turns in 10,000 s");
    }

    #[test]
    fn a_stalled_link_buffers_up_to_its_limit_until_the_stall_ends() {
        let mut impairments = Impairments::new(Seed(1));
        impairments.clog(0, 1, Time(SECOND));
        assert_eq!(impairments.hold(Time(0), 1, 0, 100), Ok(None), "the other direction is free");
        assert_eq!(impairments.hold(Time(0), 0, 1, CLOG_BYTES), Ok(Some(Time(SECOND))));
        assert_eq!(impairments.hold(Time(1), 0, 1, 1), Err(()));
        assert_eq!(impairments.hold(Time(SECOND), 0, 1, 1), Ok(None));
        assert!(!impairments.any());
    }

    #[test]
    fn a_host_behind_nat_receives_only_replies() {
        let mut impairments = Impairments::new(Seed(1));
        impairments.set_nat(0, true);
        assert!(!impairments.admits(Time(0), 1, 0) && impairments.admits(Time(0), 0, 1));
        impairments.record_sent(Time(0), 0, 1);
        assert!(impairments.admits(Time(0) + NAT_MEMORY, 1, 0));
        assert!(!impairments.admits(Time(1) + NAT_MEMORY, 1, 0));
        assert!(!impairments.admits(Time(0), 2, 0), "that one was not spoken to");
        assert!(impairments.accepts_connections(1) && !impairments.accepts_connections(0));
        impairments.clear();
        assert!(!impairments.any() && impairments.admits(Time(0), 1, 0));
    }
}
