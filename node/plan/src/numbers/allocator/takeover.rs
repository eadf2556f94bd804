//! Ranges of all spaces that go to other nodes: a takeover, and handing over before this node leaves.

use alloc::{collections::BTreeSet, vec::Vec};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::Allocator;
use crate::numbers::{
    ring::{Heir, Ring, TakeoverError},
    spaces::SpaceId,
};

/// A range that is taken over from a node that is down for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// The space.
    pub space: SpaceId,
    /// Whose it was.
    pub from: NodeId,
    /// Who is to have it, once that is said.
    pub heir: Option<NodeId>,
    /// How many numbers it has.
    pub numbers: u128,
}

impl<Q, T> Allocator<Q, T> {
    /// What would be taken over if these nodes were called down for good.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn lost_with(&self, down: &[NodeId]) -> Result<Vec<Takeover>, TakeoverError> {
        let mut all = Vec::new();
        for (space, ring) in self.shared() {
            for (from, numbers) in ring.lost_with(down)? {
                all.push(Takeover {
                    space,
                    from,
                    heir: None,
                    numbers: numbers.end - numbers.start,
                });
            }
        }
        Ok(all)
    }

    /// Names heirs for all that these nodes held, in all spaces or in none.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn reclaim(&mut self, now: Time, down: &[NodeId], heir: Heir) -> Result<(), TakeoverError> {
        // What stands in the way of one ring is found before any is touched.
        self.lost_with(down)?;
        let mut shared = self.spaces.values_mut().filter(|open| !open.alone);
        let done = shared.try_for_each(|open| open.ring.reclaim(down, heir).map(|_| ()));
        self.drain_all(now);
        done
    }

    /// The members that heirs of these nodes wait for.
    pub fn awaited_for(&self, lost: &[NodeId]) -> Vec<NodeId> {
        self.shared().take(1).flat_map(|(_, ring)| ring.awaited_for(lost)).collect()
    }

    /// What waits for its heirs.
    pub fn inherited(&self) -> Vec<Takeover> {
        let of_ring = |(space, ring): (SpaceId, &Ring)| {
            let ranges = ring.inherited().map(move |range| {
                let numbers = range.numbers.end - range.numbers.start;
                Takeover { space, from: range.from, heir: Some(range.heir), numbers }
            });
            ranges.collect::<Vec<_>>()
        };
        self.shared().flat_map(of_ring).collect()
    }

    /// Gives nothing more, and hands everything over to others. How many ranges this node still has.
    pub fn leave(&mut self, now: Time) -> usize {
        let shared = self.spaces.values_mut().filter(|open| !open.alone);
        shared.for_each(|open| open.ring.leave(now));
        self.drain_all(now);
        self.shared().map(|(_, ring)| ring.holdings()).sum()
    }

    /// Whether live nodes promise ranges to this one. If it leaves now, they learn late that it doesn't take them.
    pub fn is_promised_ranges(&self) -> bool {
        self.shared().any(|(_, ring)| ring.is_promised_ranges())
    }

    /// These nodes are about to leave the cluster.
    pub fn handle_departing(&mut self, now: Time, nodes: BTreeSet<NodeId>) {
        if self.departing != nodes {
            let shared = self.spaces.values_mut().filter(|open| !open.alone);
            shared.for_each(|open| open.ring.handle_departing(&nodes));
            self.departing = nodes;
            self.drain_all(now);
        }
    }

    /// The rings of spaces that other nodes take part in.
    pub(super) fn shared(&self) -> impl Iterator<Item = (SpaceId, &Ring)> {
        let shared = self.spaces.iter().filter(|(_, open)| !open.alone);
        shared.map(|(id, open)| (*id, &open.ring))
    }
}
