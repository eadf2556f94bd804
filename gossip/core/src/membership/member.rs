//! Members, their states and events, and foca's view of an identity.
//!
//! In foca's sense a member's address is its [`NodeId`]: only identities of one node replace each
//! other, never two nodes at one socket address.

use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::identity::{Generation, NodeId};

/// One identity of a node: its ID at one generation, revision and address. Of two with the same ID, the
/// higher (generation, revision, address) replaces the other.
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
    /// This node needs a new generation, because a peer knows it at a higher generation or its revisions are
    /// exhausted. Call [`crate::gossip::Gossip::renew`] with a generation above the given value.
    GenerationSeen(Generation),
    /// A peer knows this node with a higher generation or revision at a different address. The cause is an
    /// earlier run or a running duplicate. Reported once per identity.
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

    // Disable foca's automatic renewal. `Membership::schedule_renewal` renews the identity instead, with a rate limit.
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
