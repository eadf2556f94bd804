//! Members, their states and events, and the identity type required by foca (the SWIM library).
//!
//! The "address" that foca uses to identify a member is the [`NodeId`]. A new identity therefore replaces only an
//! earlier identity of the same node, and never another node at the same socket address.

use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::identity::{Generation, NodeId};

/// A node's ID together with its generation, revision and address at one point in time. Of two values with the same ID,
/// the one with the higher (generation, revision, address) replaces the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node's ID.
    pub id: NodeId,
    /// Increases each time the node starts.
    pub generation: Generation,
    /// Increases within a generation when the node is declared down or changes its address.
    pub revision: u16,
    /// The advertised socket address (UDP and TCP).
    pub addr: SocketAddr,
}

/// A member's state as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    /// The member responds to probes.
    Alive,
    /// A probe failed; the member still has time to refute that.
    Suspect,
    /// The member failed or left.
    Down,
}

/// A change of the member list, reported once from the local point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberEvent {
    /// An unknown or down member is alive.
    Up(Member),
    /// A live member may have failed.
    Suspected(Member),
    /// A suspected member refuted the suspicion.
    Trusted(Member),
    /// A member failed or left.
    Down(Member),
    /// A member changed its generation, revision or address without being marked as down locally.
    Renewed {
        /// The previous identity.
        old: Member,
        /// The new identity.
        new: Member,
    },
    /// Two live nodes claim one address; reported once per pair and minute while it lasts.
    AddressConflict {
        /// The address.
        address: SocketAddr,
        /// The lower ID.
        one: NodeId,
        /// The higher ID.
        other: NodeId,
    },
    /// This node needs a new generation (restart counter), because a peer knows it at a higher generation or its
    /// revision counter is exhausted. Call [`crate::gossip::Gossip::renew`] with a generation above the given value.
    GenerationSeen(Generation),
    /// A peer knows this node at the given address, which is not its current one, and with a higher generation or
    /// revision. The cause is an earlier run of this node, or a second node with the same keys. Each such identity is
    /// reported once.
    Elsewhere(SocketAddr),
}

impl Member {
    /// Whether this identity supersedes `other`, which must have the same node ID.
    pub fn replaces(&self, other: &Self) -> bool {
        (self.generation, self.revision, self.addr) > (other.generation, other.revision, other.addr)
    }

    /// Returns this identity with its revision incremented, or `None` on overflow.
    pub(crate) fn next_revision(&self) -> Option<Self> {
        Some(Self { revision: self.revision.checked_add(1)?, ..*self })
    }
}

impl foca::Identity for Member {
    type Addr = NodeId;

    // Returning `None` stops foca (the SWIM library) from giving this node a new identity when it is declared down.
    // `Membership::schedule_renewal` does that instead, with a rate limit.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> NodeId {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.replaces(adversary)
    }
}

impl From<foca::State> for MemberState {
    fn from(state: foca::State) -> Self {
        match state {
            foca::State::Alive => Self::Alive,
            foca::State::Suspect => Self::Suspect,
            foca::State::Down => Self::Down,
        }
    }
}

impl From<MemberState> for foca::State {
    fn from(state: MemberState) -> Self {
        match state {
            MemberState::Alive => Self::Alive,
            MemberState::Suspect => Self::Suspect,
            MemberState::Down => Self::Down,
        }
    }
}
