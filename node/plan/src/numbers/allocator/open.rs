//! The allocator's state for one open space: its ring, pending requesters, and the users of its numbers.

use alloc::{collections::BTreeMap, string::String};

use netdb_gossip_core::{identity::NodeId, time::Time};

use crate::numbers::{ring::Ring, usage::Alarm};

/// A kind of row that can use numbers. A number is in use as long as any source uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Networks, which use pool subnets and VNIs, and the routes of hosts.
    Networks,
    /// Endpoints, which use addresses.
    Endpoints,
    /// Services, which use virtual IPs.
    Services,
    /// Rows of the table [`BORROWED`](super::BORROWED).
    Borrowed,
}

/// This node's role in bootstrapping a space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Another node bootstraps the space, or has done so.
    Member,
    /// This node bootstraps the space once it is certain that no other node has done so.
    Founder,
    /// This node has just generated the space's ID, so it bootstraps the space without waiting for other
    /// nodes.
    Creator,
    /// The space is local to this node. Nothing is replicated or stored, so the caller must restore the
    /// allocations after each start.
    Owner,
}

/// An open space. `T` is the token of a pending allocation.
#[derive(Debug)]
pub(super) struct OpenSpace<T> {
    pub(super) ring: Ring,
    /// The name used in warnings.
    pub(super) display_name: String,
    pub(super) is_local: bool,
    /// A sequence number that distinguishes reopenings of the same space.
    pub(super) opening: u64,
    /// The ring's entry in the allocator's timeout queue.
    pub(super) due: Time,
    /// The tokens of pending allocations, by the ring's request ID.
    pub(super) requesters: BTreeMap<u64, T>,
    /// This node has yet to bootstrap the space.
    needs_bootstrap: bool,
    /// The first row of the space is being written.
    pub(super) is_bootstrapping: bool,
    users: BTreeMap<Source, BTreeMap<u128, NodeId>>,
    alarm: Alarm,
}

impl<T> OpenSpace<T> {
    pub(super) fn new(ring: Ring, display_name: String, role: Role, opening: u64) -> Self {
        let mut open = Self {
            ring,
            display_name,
            is_local: role == Role::Owner,
            opening,
            due: Time::default(),
            requesters: BTreeMap::new(),
            needs_bootstrap: role != Role::Member,
            is_bootstrapping: false,
            users: BTreeMap::new(),
            alarm: Alarm::default(),
        };
        open.bootstrap_if_ready();
        open
    }

    /// Bootstraps the space if necessary. This waits until the ring is in sync, because another node may have
    /// done it.
    pub(super) fn bootstrap_if_ready(&mut self) {
        if self.needs_bootstrap && self.ring.is_synced() {
            (self.needs_bootstrap, self.is_bootstrapping) = (false, true);
            self.ring.found();
        }
    }

    /// Returns the used and total counts if a usage warning is due.
    pub(super) fn poll_usage_warning(&mut self) -> Option<(u128, u128)> {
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
