//! Pairs rows with their owners, and defines the precedence among conflicting endpoints.

use core::cmp::Reverse;

use netdb_gossip_core::identity::NodeId;

use crate::records::EndpointId;

/// A borrowed record, with its owner and the owner's liveness.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a, T> {
    /// The node that wrote the row.
    pub owner: NodeId,
    /// False if the node that wrote the row has been declared failed. Its host may still be up, if only the daemon has
    /// failed.
    pub live: bool,
    /// The decoded value.
    pub record: &'a T,
}

/// Identifies an endpoint row by its owner node and endpoint ID.
pub type Holder = (NodeId, EndpointId);

/// The sort key that resolves conflicts between endpoints. The greatest key wins.
pub(crate) type Precedence = (bool, Reverse<Option<u64>>, u32, Holder);

/// The sort key that decides which of several conflicting endpoints wins. Endpoints created by an earlier release have
/// no attach time, so they count as the oldest. Among themselves, they rank as they did in that release.
pub(crate) fn precedence(holder: Holder, live: bool, moves: u32) -> Precedence {
    (live, Reverse(holder.1.attached_ms()), moves, holder)
}
