//! Questions between nodes about ranges, and their answers. A node keeps nothing between the two.

use alloc::vec::Vec;
use core::time::Duration;

use netdb_core::records;
use netdb_gossip_core::{codec::Malformed, identity::NodeId};
use serde::{Deserialize, Serialize};

/// A question to a holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Free numbers, in one piece.
    Share {
        /// The least that is of use.
        least: u128,
        /// The most that is wanted.
        most: u128,
    },
    /// This very number.
    Exact(u128),
    /// The asking node's promise is on its disk: take the range.
    Take {
        /// Where the range begins.
        start: u128,
        /// The version of its row.
        version: u64,
        /// Numbers in it were in use a moment ago.
        rests: bool,
    },
    /// Pass a question on to a node that the asker can't reach, and answer with its answer. [`Reply::NotMine`] means
    /// that there is none; nodes that don't know this question say the same.
    Through {
        /// The node that is to answer.
        to: NodeId,
        /// The question.
        question: Vec<u8>,
    },
    /// A question that is passed on.
    For {
        /// The node that asks.
        asker: NodeId,
        /// The question.
        question: Vec<u8>,
    },
}

/// An answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The promise is on the holder's disk: take the range as soon as its row has arrived.
    Confirmed {
        /// Where the range begins.
        start: u128,
        /// The version of its row.
        version: u64,
    },
    /// It has no free number, or not as many as were asked for.
    Nothing,
    /// It can't say now, or what it has still rests: ask again after so many milliseconds.
    Later(u32),
    /// The number is in use, as far as it knows at this node.
    Taken(NodeId),
    /// It does not hold that. To [`Ask::Take`]: it is leaving, has not taken the range, and never will.
    NotMine,
    /// The question was heard.
    Heard,
}

impl Ask {
    /// The bytes.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// The question of some bytes.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        records::decode(bytes)
    }
}

impl Reply {
    pub(super) fn later(delay: Duration) -> Self {
        Self::Later(u32::try_from(delay.as_millis()).unwrap_or(u32::MAX))
    }

    /// The bytes.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// The answer of some bytes.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        records::decode(bytes)
    }
}
