//! Rows with their owners, and which of several endpoints has what they all claim.

use core::cmp::Reverse;

use netdb_gossip_core::identity::NodeId;

use crate::records::EndpointId;

/// A row as the view shows it.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a, T> {
    /// The node that wrote it.
    pub owner: NodeId,
    /// False if the owner failed. Its host may still be up.
    pub live: bool,
    /// Its content.
    pub record: &'a T,
}

/// An endpoint on a node.
pub type Holder = (NodeId, EndpointId);

/// Precedence of an endpoint: the greater one wins.
pub(crate) type Precedence = (bool, Reverse<Option<u64>>, u32, Holder);

/// The precedence of an endpoint among those that claim the same. Endpoints of unknown age are from an earlier
/// release, so they are older than all others; among themselves they have the order of that release.
pub(crate) fn precedence(place: Holder, live: bool, moves: u32) -> Precedence {
    (live, Reverse(place.1.attached_ms()), moves, place)
}
