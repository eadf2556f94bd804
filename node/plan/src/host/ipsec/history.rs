//! Tracks which node owns each tunnel address, and therefore shares its IPsec keys.
//!
//! Gossip accepts any member's claim that another node has moved. The first node that got keys for an address
//! therefore keeps the address while it is up, until it reports a move itself, or until gossip has reported
//! the move for longer than a false claim can survive.

use alloc::collections::{BTreeMap, BTreeSet};
use core::net::IpAddr;

use netdb_gossip_core::identity::NodeId;

use super::{Association, Members, Seen};

/// Seconds for which gossip must report that a node has changed its address before netnode accepts that without the
/// node's own confirmation. A node refutes a false report within half that time.
pub const HEARSAY_S: u64 = 60;

/// The owners of tunnel addresses, and the keys that need early renewal. Not persisted across restarts.
#[derive(Clone, Debug, Default)]
pub struct History {
    owners: BTreeMap<IpAddr, Owner>,
    copied: BTreeSet<Association>,
}

#[derive(Clone, Copy, Debug)]
struct Owner {
    node: NodeId,
    /// Whether the owner took this tunnel address over from another node. Such an owner is trusted less, because it may
    /// have falsely reported the previous owner as down or moved.
    took_over: bool,
    /// The last time at which gossip listed the node at this address.
    confirmed_s: u64,
    is_present: bool,
}

impl History {
    /// Records `node` as the owner of the tunnel address `at`, after IPsec keys for that address were exchanged with
    /// it.
    pub fn note_keys(&mut self, node: NodeId, at: IpAddr, now_s: u64) {
        let took_over = self.owners.get(&at).is_some_and(|old| old.node != node || old.took_over);
        self.owners.insert(at, Owner { node, took_over, confirmed_s: now_s, is_present: true });
    }

    /// Handles a node's own report that its address is `at`, by ending its ownership of any other tunnel address.
    pub fn note_own_word(&mut self, node: NodeId, at: IpAddr) {
        self.owners.retain(|address, owner| owner.node != node || *address == at);
    }

    /// Schedules all current keys for renewal, because a clone of this host may have used them with the same
    /// nonces.
    pub fn note_copy(&mut self, seen: &Seen) {
        self.copied = seen.associations.keys().copied().collect();
    }

    /// Updates the owners from gossip, and drops entries that no longer have keys.
    pub fn review(&mut self, members: &Members, up: &BTreeSet<NodeId>, seen: &Seen, now_s: u64) {
        let ends: BTreeSet<IpAddr> =
            seen.associations.keys().flat_map(|of| [of.from, of.to]).collect();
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

    /// Returns the first node that got keys for this tunnel address, if it is still up and has not moved. That node
    /// keeps the address even if other nodes claim it.
    pub(super) fn first_owner(&self, at: IpAddr) -> Option<NodeId> {
        self.owners.get(&at).filter(|owner| owner.is_present && !owner.took_over).map(|o| o.node)
    }

    pub(super) fn is_owned_by_other(&self, at: IpAddr, node: NodeId) -> bool {
        self.owners.get(&at).is_some_and(|owner| owner.is_present && owner.node != node)
    }

    pub(super) fn is_shared_with_clone(&self, association: &Association) -> bool {
        self.copied.contains(association)
    }
}
