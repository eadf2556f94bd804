//! Owners of tunnel addresses: the node that the IPsec keys of each address are shared with.
//!
//! Gossip believes any member that says another one has moved. So the first node that got keys for an address keeps it
//! while it is up, until it says itself that it is elsewhere, or gossip has said so for longer than a lie lasts.

use alloc::collections::{BTreeMap, BTreeSet};
use core::net::IpAddr;

use netdb_gossip_core::identity::NodeId;

use super::{Association, Members, Seen};
use crate::collect::CollectSmall;

/// How long others may say that a node has moved until it loses its address, in seconds. It corrects them in half of that.
pub const HEARSAY_S: u64 = 60;

/// The owners of addresses, and keys that are due before their time. It begins empty at each start.
#[derive(Clone, Debug, Default)]
pub struct History {
    owners: BTreeMap<IpAddr, Owner>,
    copied: BTreeSet<Association>,
}

#[derive(Clone, Copy, Debug)]
struct Owner {
    node: NodeId,
    /// Another node had the address before, which may have seemed down or moved by this one's doing.
    took_over: bool,
    /// When gossip last agreed.
    confirmed_s: u64,
    is_present: bool,
}

impl History {
    /// Notes that keys for an address were given to a node, or taken from it.
    pub fn note_keys(&mut self, node: NodeId, at: IpAddr, now_s: u64) {
        let took_over = self.owners.get(&at).is_some_and(|old| old.node != node || old.took_over);
        self.owners.insert(at, Owner { node, took_over, confirmed_s: now_s, is_present: true });
    }

    /// Notes that a node itself says where it is.
    pub fn note_own_word(&mut self, node: NodeId, at: IpAddr) {
        self.owners.retain(|address, owner| owner.node != node || *address == at);
    }

    /// Notes that a copy of this host may have sent with the present keys: both would use the same nonces.
    pub fn note_copy(&mut self, seen: &Seen) {
        self.copied = seen.associations.keys().copied().collect_small();
    }

    /// Follows gossip, and forgets what no keys are left of.
    pub fn review(&mut self, members: &Members, up: &BTreeSet<NodeId>, seen: &Seen, now_s: u64) {
        let ends: BTreeSet<IpAddr> =
            seen.associations.keys().flat_map(|of| [of.from, of.to]).collect_small();
        self.owners.retain(|at, _| ends.contains(at));
        self.copied.retain(|association| seen.associations.contains_key(association));
        for (at, owner) in &mut self.owners {
            if members.get(&owner.node) == Some(at) {
                owner.confirmed_s = now_s;
            }
            owner.is_present =
                up.contains(&owner.node) && owner.confirmed_s.abs_diff(now_s) < HEARSAY_S;
        }
    }

    /// The node that had an address first, and keeps it whoever else claims it.
    pub(super) fn first_owner(&self, at: IpAddr) -> Option<NodeId> {
        self.owners.get(&at).filter(|owner| owner.is_present && !owner.took_over).map(|o| o.node)
    }

    pub(super) fn is_anothers(&self, at: IpAddr, node: NodeId) -> bool {
        self.owners.get(&at).is_some_and(|owner| owner.is_present && owner.node != node)
    }

    pub(super) fn is_copied(&self, association: &Association) -> bool {
        self.copied.contains(association)
    }
}
