//! The progress of a replica that gets in sync although it never equals a peer's replica.
//!
//! On a busy network, some writes are always in transit, so every comparison finds a difference. The node then fetches
//! a peer's whole replica, which has every row that the peer held before, or a newer version. The node may also hold
//! rows that the peer has deleted, and whose tombstones have expired. It is therefore in sync only when each row from
//! before the copy has been confirmed by the peer, replaced or removed. Nothing here may depend on wall clocks.

use alloc::{collections::BTreeSet, vec::Vec};
use core::{mem, time::Duration};

use netdb_gossip_core::{identity::NodeId, time::Time};

use crate::{entry::Dot, replica::Replica, wire::Holding};

/// The number of comparisons that must find a difference before the first copy. A quiet network needs fewer.
const DIFFERENCES_BEFORE_COPY: u32 = 3;
/// Each copy that fails doubles the number of differences before the next copy, at most this many times.
const MAX_DOUBLINGS: u32 = 6;
/// Differences within this time count once, because one comparison consists of several messages.
const DIFFERENCE_SPACING: Duration = Duration::from_millis(250);
/// A copy is abandoned if none of its unconfirmed rows is resolved for this long.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of rows that one request asks the peer to confirm. Later requests cover the rest.
const MAX_ROWS_PER_CONFIRMATION: usize = 2048;

/// The state of one network. It is reset whenever the network's sync state is set.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    differences: u32,
    /// No further difference is counted before this time.
    counted_until: Time,
    /// The hash of the received writes at the last difference that was counted.
    counted_hash: Option<u64>,
    failed_copies: u32,
    copy: Option<PeerCopy>,
}

/// A copy of a peer's replica, from its request until all earlier rows are confirmed.
#[derive(Debug)]
struct PeerCopy {
    peer: NodeId,
    /// The rows from before the copy that the peer has not sent since.
    unconfirmed: BTreeSet<Dot>,
    /// `None` until the last chunk has arrived.
    received: Option<Received>,
}

#[derive(Clone, Copy, Debug)]
struct Received {
    peer_is_synced: bool,
    deadline: Time,
}

/// The request to send after a comparison has found a difference.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CatchUpStep {
    /// Continue with the comparison.
    Compare,
    /// Fetch the peer's whole replica.
    Copy,
    /// Ask the peer of the copy whether it holds these rows.
    Confirm(NodeId, Vec<Holding>),
}

impl CatchUp {
    /// Decides the next step after a comparison has found a difference. No pull may be running.
    pub(crate) fn handle_difference(&mut self, now: Time, replica: &Replica) -> CatchUpStep {
        if now < self.counted_until {
            return CatchUpStep::Compare;
        }
        self.counted_until = now + DIFFERENCE_SPACING;
        if let Some(copy) = &self.copy {
            if copy.received.is_some_and(|received| now < received.deadline) {
                let rows = copy.unconfirmed.iter().filter_map(|dot| replica.dot(dot));
                let rows = rows.map(|entry| Holding { place: entry.place(), dot: entry.dot });
                return CatchUpStep::Confirm(
                    copy.peer,
                    rows.take(MAX_ROWS_PER_CONFIRMATION).collect(),
                );
            }
            (self.copy, self.differences) = (None, 0);
            self.failed_copies = (self.failed_copies + 1).min(MAX_DOUBLINGS);
        }
        // Without new writes, the network is not busy. The comparison is merely slow, or a copy would not help either.
        let hash = Some(replica.digest().hash());
        if mem::replace(&mut self.counted_hash, hash) == hash {
            return CatchUpStep::Compare;
        }
        self.differences = self.differences.saturating_add(1);
        if self.differences < DIFFERENCES_BEFORE_COPY << self.failed_copies {
            return CatchUpStep::Compare;
        }
        CatchUpStep::Copy
    }

    /// Records that the replica of `peer` was requested while this node held the rows `held`.
    pub(crate) fn start_copy(&mut self, peer: NodeId, held: BTreeSet<Dot>) {
        self.copy = Some(PeerCopy { peer, unconfirmed: held, received: None });
    }

    /// Records rows that `from` has sent, and therefore holds.
    pub(crate) fn confirm(&mut self, now: Time, from: NodeId, rows: impl Iterator<Item = Dot>) {
        if let Some(copy) = self.copy.as_mut().filter(|copy| copy.peer == from) {
            copy.resolve(now, |unconfirmed| {
                for dot in rows {
                    unconfirmed.remove(&dot);
                }
            });
        }
    }

    /// Records that all of the peer's writes have arrived.
    pub(crate) fn finish_copy(&mut self, now: Time, peer_is_synced: bool) {
        if let Some(copy) = &mut self.copy {
            copy.received = Some(Received { peer_is_synced, deadline: now + CONFIRMATION_TIMEOUT });
            self.counted_until = now;
        }
    }

    /// Ends a copy that has arrived and has no unconfirmed rows left. Returns its peer, and whether the peer was in
    /// sync itself.
    pub(crate) fn take_agreement(
        &mut self,
        now: Time,
        replica: &Replica,
    ) -> Option<(NodeId, bool)> {
        let copy = self.copy.as_mut()?;
        let received = copy.received.filter(|received| now < received.deadline)?;
        copy.resolve(now, |unconfirmed| unconfirmed.retain(|dot| replica.dot(dot).is_some()));
        let copy = self.copy.take_if(|copy| copy.unconfirmed.is_empty())?;
        self.counted_until = now + DIFFERENCE_SPACING;
        Some((copy.peer, received.peer_is_synced))
    }
}

impl PeerCopy {
    /// Lets `remove` resolve unconfirmed rows, and extends the deadline if it resolves any.
    fn resolve(&mut self, now: Time, remove: impl FnOnce(&mut BTreeSet<Dot>)) {
        let before = self.unconfirmed.len();
        remove(&mut self.unconfirmed);
        if let Some(received) = self.received.as_mut().filter(|received| now < received.deadline)
            && self.unconfirmed.len() < before
        {
            received.deadline = now + CONFIRMATION_TIMEOUT;
        }
    }
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Generation;

    use super::*;
    use crate::entry::{Lifetime, Writer};

    const PEER: NodeId = NodeId([1; 16]);

    /// Counts the differences until the next copy, which then never arrives.
    fn differences_until_copy(catch_up: &mut CatchUp, now: &mut Time) -> u32 {
        let mut replica = Replica::new(Duration::ZERO, 1);
        let lifetime = Lifetime::Owner;
        let writer = Writer { node: PEER, lifetime, generation: Generation(1), attachment: 1 };
        for count in 1.. {
            *now += DIFFERENCE_SPACING;
            replica.digest_mut().advance(&writer, now.0);
            if catch_up.handle_difference(*now, &replica) == CatchUpStep::Copy {
                catch_up.start_copy(PEER, BTreeSet::new());
                return count;
            }
            assert_eq!(catch_up.handle_difference(*now, &replica), CatchUpStep::Compare);
        }
        unreachable!()
    }

    #[test]
    fn failed_copies_are_repeated_less_often_up_to_a_limit() {
        let (mut catch_up, mut now) = (CatchUp::default(), Time(0));
        let counts = [(); 8].map(|()| differences_until_copy(&mut catch_up, &mut now));
        assert_eq!(counts, [3, 6, 12, 24, 48, 96, 192, 192]);
    }

    #[test]
    fn a_copy_counts_once_and_only_between_its_arrival_and_the_timeout() {
        let replica = Replica::new(Duration::ZERO, 1);
        for (delay, expected) in
            [(Duration::ZERO, Some((PEER, true))), (CONFIRMATION_TIMEOUT, None)]
        {
            let mut catch_up = CatchUp::default();
            catch_up.start_copy(PEER, BTreeSet::new());
            assert_eq!(catch_up.take_agreement(Time(0), &replica), None);
            catch_up.finish_copy(Time(0), true);
            assert_eq!(catch_up.take_agreement(Time(0) + delay, &replica), expected);
            assert_eq!(catch_up.take_agreement(Time(0) + delay, &replica), None);
        }
    }
}
