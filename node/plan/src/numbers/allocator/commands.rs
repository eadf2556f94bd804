//! The commands with which the daemon opens spaces in the [`Allocator`], and allocates and releases numbers.

use alloc::{string::String, vec::Vec};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Allocator, Output, Role, Source, Ticket, open::OpenSpace};
use crate::numbers::{
    ring::{self, Requested, Ring, Space},
    spaces::SpaceId,
};

impl<Q, T> Allocator<Q, T> {
    /// Starts managing an allocation space, such as the addresses of one subnet. `called` is its name in messages.
    /// Returns `false` if the space is already open.
    pub fn open(
        &mut self,
        now: Time,
        id: SpaceId,
        called: String,
        space: Space,
        role: Role,
    ) -> bool {
        if self.spaces.contains_key(&id) {
            return false;
        }
        let rows = self.rows.range((id, 0)..=(id, u128::MAX));
        let rows = rows.map(|((_, start), row)| (*start, row.clone()));
        let mut ring = Ring::new(self.me, space, self.config, now, rows);
        for number in self.restored.remove(&id).unwrap_or_default() {
            ring.keep(number);
        }
        if role == Role::Owner {
            ring.handle_synced(now);
        } else {
            ring.handle_departing(&self.departing);
            ring.handle_peers(now, &self.peers);
        }
        if role == Role::Creator {
            ring.handle_created(now);
        }
        if self.startup_deadline.is_none() {
            ring.start_allocating(now);
        }
        self.open_count += 1;
        self.spaces.insert(id, OpenSpace::new(ring, called, role, self.open_count));
        self.report_borrowers(now, self.loans_in(id));
        self.report_inheritances(id);
        if role == Role::Member {
            self.prefetch_soon(now);
        }
        self.drain(now, id);
        true
    }

    /// Stops managing an allocation space. Set `erase` if the space was removed from the cluster, to also delete the
    /// rows of its ranges.
    pub fn close(&mut self, id: SpaceId, erase: bool) {
        if let Some(open) = self.spaces.remove(&id) {
            self.due.remove(&(open.due, id));
        }
        let rows = self.rows.range((id, 0)..=(id, u128::MAX)).filter(|_| erase);
        let write = Ticket { space: id, opening: 0, id: 0 };
        self.outputs.extend(rows.map(|((_, start), _)| Output::Write {
            write,
            key: ring::key(&id.to_bytes(), *start),
            value: None,
        }));
    }

    /// Requests the allocation of a number (an address, subnet or VNI) from the space `id`. The result arrives as an
    /// output that carries the caller's token, `taker`.
    ///
    /// # Errors
    /// The space is not open.
    pub fn take(&mut self, now: Time, id: SpaceId, wanted: Requested, taker: T) -> Result<(), T> {
        let Some(open) = self.spaces.get_mut(&id) else { return Err(taker) };
        let request = open.ring.take(now, wanted);
        open.requesters.insert(request, taker);
        self.drain(now, id);
        Ok(())
    }

    /// Releases an allocated number, which is quarantined before reuse.
    pub fn release(&mut self, now: Time, id: SpaceId, number: u128) {
        self.with_space(now, id, |open| open.ring.release(now, number));
    }

    /// Restores allocations that predate a restart, or that moved here with their endpoint.
    pub fn keep(&mut self, now: Time, id: SpaceId, numbers: Vec<u128>) {
        if self.spaces.contains_key(&id) {
            self.with_space(now, id, |open| {
                for number in numbers {
                    open.ring.keep(number);
                }
            });
            self.write_loans(id);
        } else {
            self.restored.entry(id).or_default().extend(numbers);
        }
    }

    /// Allocates a number that this node has pinned, even if its range has passed to another node. Returns `false` if
    /// the number is in use, or is not this node's pin.
    pub fn claim_pin(&mut self, now: Time, id: SpaceId, number: u128) -> bool {
        let is_free = self.spaces.get(&id).is_some_and(|it| it.is_unclaimed_pin(self.me, number));
        if is_free {
            self.keep(now, id, Vec::from([number]));
        }
        is_free
    }

    /// Restores releases that predate a restart, the oldest first, so that unused addresses are allocated before them.
    pub fn restore_released(
        &mut self,
        now: Time,
        numbers: impl IntoIterator<Item = (SpaceId, u128)>,
    ) {
        for (id, number) in numbers {
            self.with_space(now, id, |open| open.ring.restore_released(number));
        }
    }

    /// Pins a number that a user requested explicitly, such as a static IP address. It stays in this node's ranges even
    /// after its release, so that the same user can get it again.
    pub fn keep_fixed(&mut self, now: Time, id: SpaceId, number: u128) {
        self.with_space(now, id, |open| open.ring.keep_fixed(now, number));
    }

    /// Records which node uses each number, as reported by one kind of table row, `by`. A user of `None` means that no
    /// row of that kind uses the number any more.
    pub fn change_users(
        &mut self,
        now: Time,
        id: SpaceId,
        by: Source,
        changes: impl IntoIterator<Item = (u128, Option<NodeId>)>,
    ) {
        self.with_space(now, id, |open| open.change_users(now, by, changes));
    }
}
