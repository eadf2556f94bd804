//! One space that this node takes part in.

use alloc::{collections::BTreeMap, string::String};

use netdb_gossip_core::{identity::NodeId, time::Time};

use crate::numbers::{ring::Ring, usage::Alarm};

/// Whose rows say that a number is in use. One number is in use as long as any of them says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Networks, of pools and VNIs; and routes of hosts.
    Networks,
    /// Endpoints, of addresses.
    Endpoints,
    /// Services, of virtual addresses.
    Services,
    /// Rows of the table [`BORROWED`](super::BORROWED).
    Borrowed,
}

/// What this node is to a space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Another node founds the space, or has done so.
    Member,
    /// The space is new, and all of it becomes this node's as soon as it is certain that no other has founded it.
    Founder,
    /// This node has just chosen the id of the space, so it founds the space without waiting for other nodes.
    Creator,
    /// No other node knows the space. Nobody is asked, and nothing of it is written down, so the numbers in use have to
    /// be told after each start.
    Owner,
}

/// A space that is open. `T` stands for somebody who waits for a number.
#[derive(Debug)]
pub(super) struct Open<T> {
    pub(super) ring: Ring,
    /// What people call the space.
    pub(super) called: String,
    pub(super) alone: bool,
    /// Which opening of a space this is, of all.
    pub(super) opening: u64,
    /// When the ring is due, as the allocator has noted it.
    pub(super) due: Time,
    /// By the ring's requests.
    pub(super) takers: BTreeMap<u64, T>,
    /// The space is still to be founded.
    found: bool,
    /// The first row of the space is being written.
    pub(super) is_founding: bool,
    users: BTreeMap<Source, BTreeMap<u128, NodeId>>,
    alarm: Alarm,
}

impl<T> Open<T> {
    pub(super) fn new(ring: Ring, called: String, role: Role, opening: u64) -> Self {
        let mut open = Self {
            ring,
            called,
            alone: role == Role::Owner,
            opening,
            due: Time::default(),
            takers: BTreeMap::new(),
            found: role != Role::Member,
            is_founding: false,
            users: BTreeMap::new(),
            alarm: Alarm::default(),
        };
        open.found();
        open
    }

    /// Founds the space if that is to be done. It waits until this node's rows are as new as those of its peers: another
    /// node may have founded the space.
    pub(super) fn found(&mut self) {
        if self.found && self.ring.is_synced() {
            (self.found, self.is_founding) = (false, true);
            self.ring.found();
        }
    }

    /// Numbers in use and numbers in all, if people are to be warned that the space fills up.
    pub(super) fn alarm(&mut self) -> Option<(u128, u128)> {
        let (used, size) = self.ring.fill();
        self.alarm.see(used, size).map(|_| (used, size))
    }

    pub(super) fn change_users(
        &mut self,
        now: Time,
        by: Source,
        changes: impl IntoIterator<Item = (u128, Option<NodeId>)>,
    ) {
        for (number, user) in changes {
            let users = self.users.entry(by).or_default();
            let before = match user {
                Some(user) => users.insert(number, user),
                None => users.remove(&number),
            };
            if before != user {
                let user = self.users.values().find_map(|users| users.get(&number)).copied();
                self.ring.handle_user(now, number, user);
            }
        }
    }
}
