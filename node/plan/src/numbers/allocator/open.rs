//! The allocator's state for one open space: its ring, pending requesters, and the users of its numbers.

use alloc::{collections::BTreeMap, string::String};

use netdb_gossip_core::{identity::NodeId, time::Time};

use crate::numbers::{ring::Ring, usage::Alarm};

/// A kind of table row that can mark addresses, subnets or VNIs as used. A number is in use as long as a row of any
/// kind uses it.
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
    /// The addresses that a node has pinned to a service. Only that node can [claim](super::Allocator::claim_pin) them.
    Pins,
}

/// Whether and when this node initialises an allocation space, by writing its first range.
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

/// The state of one allocation space that this node is managing. `T` is the caller's token for a pending allocation.
#[derive(Debug)]
pub(super) struct OpenSpace<T> {
    pub(super) ring: Ring,
    /// The name used in warnings.
    pub(super) display_name: String,
    pub(super) is_local: bool,
    /// A sequence number that distinguishes reopenings of the same space.
    pub(super) opening: u64,
    /// The time under which this space is listed in the allocator's timeout queue.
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

    /// Writes the first range of the allocation space, if that is this node's task. This waits until the node is in
    /// sync with its peers, because another node may already have written it.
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

    /// Whether node `me` has pinned a number, and nothing else uses it. An endpoint row of `me` is only a leftover if
    /// the number is not allocated.
    pub(super) fn is_unclaimed_pin(&self, me: NodeId, number: u128) -> bool {
        let user = |source| self.users.get(&source).and_then(|it| it.get(&number)).copied();
        user(Source::Pins) == Some(me)
            && !self.ring.is_allocated(number)
            && [Source::Services, Source::Borrowed].map(user) == [None, None]
            && user(Source::Endpoints).is_none_or(|user| user == me)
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
