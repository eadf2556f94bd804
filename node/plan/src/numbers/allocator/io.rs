//! What comes out of an [`Allocator`], as plain data.

use alloc::{string::String, vec::Vec};

use netdb_gossip_core::identity::NodeId;

#[cfg(doc)]
use super::{Allocator, RANGES};
use crate::numbers::{ring::Refusal, spaces::SpaceId};

/// What the owner has to do, in this order.
#[derive(Debug)]
pub enum Output<Q, T> {
    /// Write this row of the table [`RANGES`] (`None`: delete it), after all that were to be written before. Then call
    /// [`Allocator::handle_write`].
    Write {
        /// Names the write.
        write: Ticket,
        /// Which row.
        key: Vec<u8>,
        /// What it becomes.
        value: Option<Vec<u8>>,
    },
    /// Write or delete a row of a `Cluster` table. Nothing waits for the result.
    Annotate {
        /// [`BORROWED`](super::BORROWED) or [`INHERITED`](super::INHERITED).
        table: &'static str,
        /// Which row.
        key: Vec<u8>,
        /// The new value; `None` deletes the row.
        value: Option<Vec<u8>>,
    },
    /// Ask a node under the topic [`RANGES`], then call [`Allocator::handle_answer`].
    Ask {
        /// Names the question.
        ask: Ticket,
        /// The node.
        to: NodeId,
        /// The question.
        question: Vec<u8>,
    },
    /// Answer a question of another node.
    Reply {
        /// What came with the question.
        to: Q,
        /// The answer.
        answer: Vec<u8>,
    },
    /// A number is given. If nobody waits for it any more, release it.
    Given {
        /// What came with the request.
        taker: T,
        /// The space.
        space: SpaceId,
        /// The number.
        number: u128,
    },
    /// A number is not given.
    Refused {
        /// What came with the request.
        taker: T,
        /// The reason.
        why: Refusal,
    },
    /// All of a new space is this node's, and that is on disk.
    Founded(SpaceId),
    /// A space is filling up. Told once for each level.
    Warn {
        /// What people call the space.
        called: String,
        /// Numbers in use.
        used: u128,
        /// Numbers that may be given unasked.
        size: u128,
    },
    /// Read the whole table [`RANGES`] now, and call [`Allocator::handle_ranges`].
    ReadRanges,
}

/// Names a write or a question of one space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    pub(super) space: SpaceId,
    /// Which opening of the space: a ring that was closed no longer hears of what it began.
    pub(super) opening: u64,
    pub(super) id: u64,
}
