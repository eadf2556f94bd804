//! What the services of a node ask of the [`Allocator`].

use alloc::{string::String, vec::Vec};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Allocator, Output, Role, Source, Ticket, open::Open};
use crate::numbers::{
    ring::{self, Ring, Space, Wish},
    spaces::SpaceId,
};

impl<Q, T> Allocator<Q, T> {
    /// Takes part in a space that people call so. False if it is open already.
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
        for number in self.kept.remove(&id).unwrap_or_default() {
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
        if self.startup_ends.is_none() {
            ring.start_allocating(now);
        }
        self.openings += 1;
        self.spaces.insert(id, Open::new(ring, called, role, self.openings));
        self.tell_borrowers(now, self.loans_in(id));
        self.tell_inheritances(id);
        self.drain(now, id);
        true
    }

    /// Takes no part in a space any more; `erase` deletes the rows of its ranges, because it is gone.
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

    /// Asks for a number; an output tells what came of it.
    ///
    /// # Errors
    /// The space is not open.
    pub fn take(&mut self, now: Time, id: SpaceId, wish: Wish, taker: T) -> Result<(), T> {
        let Some(open) = self.spaces.get_mut(&id) else { return Err(taker) };
        let request = open.ring.take(now, wish);
        open.takers.insert(request, taker);
        self.drain(now, id);
        Ok(())
    }

    /// Gives a number back; it rests a while.
    pub fn release(&mut self, now: Time, id: SpaceId, number: u128) {
        self.with(now, id, |open| open.ring.release(now, number));
    }

    /// These numbers are in use on this node: it gave them before it started, or they moved here with their endpoint.
    pub fn keep(&mut self, now: Time, id: SpaceId, numbers: Vec<u128>) {
        if self.spaces.contains_key(&id) {
            self.with(now, id, |open| numbers.iter().for_each(|number| open.ring.keep(*number)));
            self.write_loans(id);
        } else {
            self.kept.entry(id).or_default().extend(numbers);
        }
    }

    /// Keeps a number that a user requested on this node, also after its release.
    pub fn keep_fixed(&mut self, now: Time, id: SpaceId, number: u128) {
        self.with(now, id, |open| open.ring.keep_fixed(now, number));
    }

    /// Sets the users of single numbers, as one source knows them; `None`: it knows no user any more.
    pub fn change_users(
        &mut self,
        now: Time,
        id: SpaceId,
        by: Source,
        changes: impl IntoIterator<Item = (u128, Option<NodeId>)>,
    ) {
        self.with(now, id, |open| open.change_users(now, by, changes));
    }
}
