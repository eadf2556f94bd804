//! The read-only part of the [`Ring`] API: holders, usage statistics and pending takeovers.

use alloc::vec::Vec;
use core::ops::Range;

use netdb_gossip_core::identity::NodeId;

use super::{Inherited, Report, Requested, Ring, Row, State, TakeoverError, Usage, takeover};

impl Ring {
    /// Whether this node's rows are recent enough for it to change ranges.
    pub fn is_synced(&self) -> bool {
        self.ledger.mode.synced
    }

    /// All rows in this node's view, each with the first number of its range.
    pub fn rows(&self) -> impl Iterator<Item = (u128, &Row)> {
        self.ledger.ranges().iter()
    }

    /// The holder of the range that contains a number.
    pub fn holder_of(&self, number: u128) -> Option<NodeId> {
        self.ledger.holder_of(number)
    }

    /// The number of ranges that this node holds, in any state.
    pub fn holdings(&self) -> usize {
        self.ledger.own_rows().count()
    }

    /// Whether a live node has begun to transfer a range to this node.
    pub fn is_promised_ranges(&self) -> bool {
        self.ledger.incoming_rows().any(|(_, row)| self.members.is_alive(row.holder))
    }

    /// Whether the range of a number is being written or verified, or is quarantined after a transfer.
    pub fn is_changing(&self, number: u128) -> bool {
        self.ledger.ranges().containing(number).is_none_or(|(start, row)| {
            !self.ledger.is_held(start, row) || self.ledger.quarantined_until(start).is_some()
        })
    }

    /// Whether this node has allocated a number.
    pub fn is_allocated(&self, number: u128) -> bool {
        self.ledger.numbers().is_allocated(number)
    }

    /// Whether a number is in use on this node but outside this node's ranges.
    pub fn is_borrowed(&self, number: u128) -> bool {
        self.ledger.numbers().is_allocated(number)
            && self.holder_of(number) != Some(self.ledger.me())
    }

    /// All [borrowed](Self::is_borrowed) numbers, in ascending order.
    pub fn borrowed(&self) -> impl Iterator<Item = u128> {
        let allocated = self.ledger.numbers().allocated_in(0..self.ledger.space().size());
        allocated.filter(|number| self.is_borrowed(*number))
    }

    /// Chooses what to request for a restarted container that previously had the address `n`. Requests `n` again if
    /// this node can allocate it immediately, and any address otherwise.
    pub fn request_for_previous(&self, n: u128) -> Requested {
        let is_free = self.ledger.can_allocate_dynamically(n)
            && self.ledger.user_of(n).is_none()
            && !self.ledger.space().reserved().contains(&n);
        if is_free { Requested::Exact(n) } else { Requested::Any }
    }

    /// Whether this node holds a number, has not allocated it, and knows of no other node that uses it.
    pub fn is_vacant(&self, n: u128) -> bool {
        let (me, numbers) = (self.ledger.me(), self.ledger.numbers());
        self.holder_of(n) == Some(me)
            && !numbers.is_allocated(n)
            && numbers.user(n).is_none_or(|user| user == me)
    }

    /// Whether a request may have to wait for a holder that is restarting or suspected. A caller that has a choice can try
    /// another number or space first.
    pub fn awaits_holder(&self, wanted: Requested) -> bool {
        let returning = self.members.returning();
        match wanted {
            Requested::Exact(n) => {
                self.holder_of(n).is_some_and(|holder| returning.contains(&holder))
            }
            Requested::Any => {
                returning.iter().any(|holder| self.ledger.find_unused_held_by(*holder).is_some())
                    && self.free() == 0
            }
        }
    }

    /// How many numbers this node could allocate dynamically now.
    pub fn free(&self) -> u128 {
        self.ledger.free()
    }

    /// Ranges by holder and numbers in use by node, in this node's view.
    pub fn usage(&self) -> Usage {
        let (ranges, space) = (self.ledger.ranges(), self.ledger.space());
        let mut usage = Usage { total: self.ledger.figures(), ..Usage::default() };
        for (start, row) in ranges.iter() {
            let Some(span) = ranges.span(start) else { continue };
            let share = usage.holders.entry(row.holder).or_default();
            share.numbers += span.end - span.start;
            share.ranges += 1;
        }
        for user in self.ledger.numbers().users_in(space.window(), self.ledger.me()) {
            *usage.users.entry(user).or_default() += 1;
        }
        usage.holes = ranges.holes(space.size()).iter().map(|hole| hole.end - hole.start).sum();
        usage
    }

    /// This node's own usage, for nodes that ask how full the space is.
    pub fn report(&self) -> Report {
        let me = self.ledger.me();
        let users = self.ledger.numbers().users_in(self.ledger.space().window(), me);
        let used = users.filter(|user| *user == me).count();
        Report { used: u128::try_from(used).unwrap_or(u128::MAX), free: self.free() }
    }

    /// Returns how many numbers of the dynamic allocation range are in use, and how many it has in total.
    pub fn fill(&self) -> (u128, u128) {
        (self.ledger.numbers().used(), self.ledger.space().dynamic())
    }

    /// The ranges that [`reclaim`](Self::reclaim) would take over, each with the node that it would be taken from.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn lost_with(&self, down: &[NodeId]) -> Result<Vec<(NodeId, Range<u128>)>, TakeoverError> {
        takeover::reclaimable_ranges(down, &self.ledger, &self.members)
    }

    /// The unreachable members that prevent taking over the ranges of the `lost` nodes. Such a member may have received
    /// one of those ranges in a transfer that this node has not seen.
    pub fn awaited_for(&self, lost: &[NodeId]) -> impl Iterator<Item = NodeId> {
        self.members.takeover_blockers(lost)
    }

    /// The ranges that have been assigned to a successor but not yet accepted.
    pub fn inherited(&self) -> impl Iterator<Item = Inherited> {
        let ranges = self.ledger.ranges();
        ranges.iter().filter_map(|(start, row)| match row.state {
            State::Inherited { from, .. } => {
                Some(Inherited { from, heir: row.holder, numbers: ranges.span(start)? })
            }
            State::Held | State::Promised(_) => None,
        })
    }

    /// Whether a node is no longer a member.
    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        self.members.is_gone(node, &[])
    }
}
