//! The queries and responses with which [`crate::sync::diff`] compares two nodes on an operator's request.
//!
//! Sent on streams only. The sync protocol does not use them, and answering changes nothing.

use alloc::{sync::Arc, vec::Vec};

use netdb_gossip_core::identity::{Name, NodeId};
use serde::{Deserialize, Serialize};

use super::Want;
use crate::entry::{Dot, Entry, Lifetime, RowKey, Writer};

/// Maximum number of networks or writers in one response. The next query continues after the last.
pub const MAX_LISTED: usize = 2048;
/// Maximum number of ranges in one query about stored rows.
pub const MAX_RANGES: usize = 64;
/// A range with at most this many rows is answered by listing them. Even if all ranges of a query are full
/// and have the longest keys, the answer fits a stream message.
pub const LIST_AT_MOST: usize = 24;
/// Maximum number of key hashes in one row query.
pub const MAX_PLACES: usize = MAX_RANGES * LIST_AT_MOST;

/// A query about a node's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Requests summaries of the node's networks.
    Networks {
        /// Restricts the query to this network.
        only: Option<Name>,
        /// The summaries' `settled_*` hashes exclude writes after this timestamp, which may be in transit.
        cutoff: u64,
        /// Only networks after this name.
        after: Option<Name>,
    },
    /// Summaries of a network's writers.
    Writers {
        /// The network to query.
        network: Name,
        /// [`WriterSum::settled`] excludes writes after this timestamp, which may be in transit.
        cutoff: u64,
        /// The last writer of the previous page, if any.
        after: Option<Writer>,
    },
    /// Requests the stored rows in some sequence ranges: at most [`MAX_RANGES`], ascending and disjoint.
    Held {
        /// The network to query.
        network: Name,
        /// The sequence ranges to list or summarise.
        ranges: Vec<Want>,
    },
    /// Requests rows by key hash, at most [`MAX_PLACES`], tombstones included.
    Standing {
        /// The network to query.
        network: Name,
        /// The [key hashes](RowKey::place) of the rows.
        places: Vec<u64>,
    },
}

/// The response to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Summaries of networks, sorted by name.
    Networks {
        /// The attached networks, at most [`MAX_LISTED`].
        networks: Vec<NetworkSum>,
        /// Whether another page of networks follows.
        more: bool,
    },
    /// Summaries of writers, in order.
    Writers {
        /// One page of summaries, at most [`MAX_LISTED`].
        writers: Vec<WriterSum>,
        /// Whether another page of writers follows.
        more: bool,
    },
    /// The rows of each range.
    Held(Vec<Rows>),
    /// The row for each requested key hash.
    Standing(Vec<Option<HeldRow>>),
    /// The node is not attached to the network.
    NotAttached,
    /// The node's rate limit for queries was exceeded.
    Busy,
    /// The query exceeds a limit.
    Refused,
}

/// Summary of one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSum {
    /// The network's name.
    pub network: Name,
    /// Whether the node considers this copy in sync.
    pub synced: bool,
    /// The number of live rows.
    pub rows: u64,
    /// Hash over the stored rows.
    pub held: u64,
    /// Hash over the received writes.
    pub received: u64,
    /// Hash over the stored rows as of the cutoff.
    pub settled_held: u64,
    /// Hash over the received writes as of the cutoff.
    pub settled_received: u64,
}

/// Summary of one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterSum {
    /// The writer that is summarised.
    pub writer: Writer,
    /// The highest contiguous sequence.
    pub contiguous: u64,
    /// The highest contiguous sequence as of the cutoff.
    pub settled: u64,
    /// The number of stored rows of this writer.
    pub rows: u64,
    /// The sum of the [hashes](Entry::mark) of the stored rows.
    pub hash: u64,
    /// The highest sequence number among the stored rows.
    pub last: u64,
}

/// The rows held in a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rows {
    /// More than [`LIST_AT_MOST`] rows: their number, and the sum of their hashes.
    Sum(u64, u64),
    /// All rows in the range, sorted by sequence number.
    List(Vec<HeldRow>),
}

/// A stored row without its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldRow {
    /// The name of the row's table.
    pub table: Name,
    /// The table's lifetime.
    pub lifetime: Lifetime,
    /// The row's key within its table.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The node that owns the row; all zero in a `Cluster` table.
    pub owner: NodeId,
    /// The ID of the row's latest write.
    pub dot: Dot,
    /// The timestamp of the row's latest write.
    pub at: u64,
    /// Whether the row is a tombstone.
    pub deleted: bool,
}

impl HeldRow {
    /// The row of a write; `None` if its table name is invalid.
    pub fn of(entry: &Entry) -> Option<Self> {
        Some(Self {
            table: entry.row.table_name()?,
            lifetime: entry.row.lifetime,
            key: entry.row.key.to_vec(),
            owner: entry.row.owner,
            dot: entry.dot,
            at: entry.at,
            deleted: entry.is_tombstone(),
        })
    }

    /// The row's key.
    pub fn row(&self) -> RowKey {
        RowKey {
            table: Arc::from(self.table.as_str()),
            lifetime: self.lifetime,
            key: self.key.as_slice().into(),
            owner: self.owner,
        }
    }
}
