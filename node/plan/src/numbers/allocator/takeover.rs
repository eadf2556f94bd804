//! Reassigns allocation ranges in all cluster-wide spaces at once, either to take them over from permanently failed
//! nodes or to hand them over before this node leaves.

use alloc::{collections::BTreeSet, vec::Vec};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::Allocator;
use crate::numbers::{
    ring::{Heir, Ring, TakeoverError},
    spaces::SpaceId,
};

/// A range that is taken over from a permanently failed node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// The space that contains the range.
    pub space: SpaceId,
    /// The previous holder.
    pub from: NodeId,
    /// The successor, if it has been assigned.
    pub heir: Option<NodeId>,
    /// The length of the range.
    pub numbers: u128,
}

impl<Q, T> Allocator<Q, T> {
    /// Lists the ranges that would be taken over if these nodes were declared permanently down.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn lost_with(&self, down: &[NodeId]) -> Result<Vec<Takeover>, TakeoverError> {
        let mut all = Vec::new();
        for (space, ring) in self.shared_rings() {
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

    /// Assigns successors to all ranges of these nodes, either in all spaces or in none.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn reclaim(&mut self, now: Time, down: &[NodeId], heir: Heir) -> Result<(), TakeoverError> {
        // Validate every ring before changing any.
        self.lost_with(down)?;
        let mut shared = self.spaces.values_mut().filter(|open| !open.is_local);
        let done = shared.try_for_each(|open| open.ring.reclaim(down, heir).map(|_| ()));
        self.drain_all(now);
        done
    }

    /// The unreachable members that prevent taking over the ranges of the `lost` nodes, because they may have received
    /// some of those ranges.
    pub fn awaited_for(&self, lost: &[NodeId]) -> Vec<NodeId> {
        self.shared_rings().take(1).flat_map(|(_, ring)| ring.awaited_for(lost)).collect()
    }

    /// The ranges that have been assigned to a successor but not yet accepted.
    pub fn inherited(&self) -> Vec<Takeover> {
        let of_ring = |(space, ring): (SpaceId, &Ring)| {
            let ranges = ring.inherited().map(move |range| {
                let numbers = range.numbers.end - range.numbers.start;
                Takeover { space, from: range.from, heir: Some(range.heir), numbers }
            });
            ranges.collect::<Vec<_>>()
        };
        self.shared_rings().flat_map(of_ring).collect()
    }

    /// Stops allocating and hands over all ranges. Returns how many ranges this node still holds.
    pub fn leave(&mut self, now: Time) -> usize {
        let shared = self.spaces.values_mut().filter(|open| !open.is_local);
        shared.for_each(|open| open.ring.leave(now));
        self.drain_all(now);
        self.shared_rings().map(|(_, ring)| ring.holdings()).sum()
    }

    /// Whether a live node has begun to transfer an allocation range to this node. If so, this node should decline the
    /// transfer before it leaves the cluster, or the range's reassignment is delayed.
    pub fn is_promised_ranges(&self) -> bool {
        self.shared_rings().any(|(_, ring)| ring.is_promised_ranges())
    }

    /// Replaces the set of nodes that are about to leave the cluster.
    pub fn handle_departing(&mut self, now: Time, nodes: BTreeSet<NodeId>) {
        if self.departing != nodes {
            let shared = self.spaces.values_mut().filter(|open| !open.is_local);
            shared.for_each(|open| open.ring.handle_departing(&nodes));
            self.departing = nodes;
            self.drain_all(now);
        }
    }

    /// The rings of all cluster-wide spaces, excluding host-local spaces.
    pub(super) fn shared_rings(&self) -> impl Iterator<Item = (SpaceId, &Ring)> {
        let shared = self.spaces.iter().filter(|(_, open)| !open.is_local);
        shared.map(|(id, open)| (*id, &open.ring))
    }
}
