//! The outputs of an [`Allocator`], which the daemon or the simulator carries out.

use alloc::{string::String, vec::Vec};

use netdb_gossip_core::identity::NodeId;

#[cfg(doc)]
use super::{Allocator, RANGES};
use crate::numbers::{ring::Refusal, spaces::SpaceId};

/// An action for the caller to perform. Outputs must be handled in order.
#[derive(Debug)]
pub enum Output<Q, T> {
    /// Write a row of [`RANGES`] after all earlier writes, then call [`Allocator::handle_write`].
    Write {
        /// The ticket to pass back with the result.
        write: Ticket,
        /// The row key: the space and the start of the range.
        key: Vec<u8>,
        /// The new value; `None` deletes the row.
        value: Option<Vec<u8>>,
    },
    /// Write or delete a row of a persistent, cluster-wide table. The caller doesn't report the result of this write.
    Annotate {
        /// [`BORROWED`](super::BORROWED) or [`INHERITED`](super::INHERITED).
        table: &'static str,
        /// The row key: space, number and node.
        key: Vec<u8>,
        /// The new value; `None` deletes the row.
        value: Option<Vec<u8>>,
    },
    /// Send a request with the topic [`RANGES`], then call [`Allocator::handle_answer`].
    Ask {
        /// The ticket to pass back with the response.
        ask: Ticket,
        /// The destination node.
        to: NodeId,
        /// The encoded request.
        question: Vec<u8>,
    },
    /// Respond to a request from another node.
    Reply {
        /// The reply handle that was passed in with the request.
        to: Q,
        /// The encoded response.
        answer: Vec<u8>,
    },
    /// A number was allocated. Release it if the requester is no longer waiting.
    Given {
        /// The token that was passed to [`Allocator::take`].
        taker: T,
        /// The space that the number belongs to.
        space: SpaceId,
        /// The allocated number.
        number: u128,
    },
    /// An allocation request failed.
    Refused {
        /// The token that was passed to [`Allocator::take`].
        taker: T,
        /// The cause of the failure.
        why: Refusal,
    },
    /// This node has stored the first row of a new allocation space on disk, and holds the whole space as one range.
    Founded(SpaceId),
    /// A space is filling up. Emitted once for each warning level.
    Warn {
        /// The display name of the space.
        called: String,
        /// Numbers in use.
        used: u128,
        /// The count of numbers available for dynamic allocation.
        size: u128,
    },
    /// Read the whole table [`RANGES`] now, and call [`Allocator::handle_ranges`].
    ReadRanges,
}

/// Identifies a table write or a request to a peer, so that its result can be passed back to the allocation space that
/// issued it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    pub(super) space: SpaceId,
    /// A counter that differs each time the allocation space is opened, so that results from before it was closed and
    /// reopened are ignored.
    pub(super) opening: u64,
    pub(super) id: u64,
}
