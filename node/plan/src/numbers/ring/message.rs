//! The wire format of the requests and responses with which nodes transfer ranges. Each exchange is
//! self-contained.

use alloc::vec::Vec;
use core::time::Duration;

use netdb_core::records;
use netdb_gossip_core::{codec::Malformed, identity::NodeId};
use serde::{Deserialize, Serialize};

/// A request to another node's ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Requests a contiguous run of free numbers.
    Share {
        /// The minimum useful length.
        least: u128,
        /// The maximum length.
        most: u128,
    },
    /// Requests one specific number.
    Exact(u128),
    /// Confirms that the row in which the sender transfers a range to the receiver is on the sender's disk, so the
    /// receiver may accept the range.
    Take {
        /// Where the range begins.
        start: u128,
        /// The version of the row that contains the promise.
        version: u64,
        /// Whether numbers in the range were recently in use, so that the range must be quarantined.
        rests: bool,
    },
    /// Asks the receiver to relay a request to a node that the sender can't reach. The reply is
    /// [`Reply::NotMine`] if the destination does not respond, or if the receiver does not support relaying.
    Through {
        /// The final destination.
        to: NodeId,
        /// The encoded request to relay.
        question: Vec<u8>,
    },
    /// A request that is relayed on behalf of another node.
    For {
        /// The original sender.
        asker: NodeId,
        /// The encoded original request.
        question: Vec<u8>,
    },
}

/// The response to an [`Ask`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The holder has durably recorded the transfer. The requester may accept the range as soon as its row
    /// has arrived.
    Confirmed {
        /// Where the range begins.
        start: u128,
        /// The version of the row that contains the promise.
        version: u64,
    },
    /// The holder has fewer contiguous free numbers than requested.
    Nothing,
    /// The holder is busy, or its numbers are quarantined. Retry after this many milliseconds.
    Later(u32),
    /// The number is in use on the specified node.
    Taken(NodeId),
    /// The responder does not hold the requested number. As a response to [`Ask::Take`], it instead means that the
    /// responder is leaving the cluster and will never accept the range.
    NotMine,
    /// Acknowledges an [`Ask::Take`].
    Heard,
}

impl Ask {
    /// Encodes the request for the wire.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// Decodes a request from a peer.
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

    /// Encodes the response for the wire.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// Decodes a response from a peer.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        records::decode(bytes)
    }
}
