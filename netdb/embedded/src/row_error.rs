//! [`RowError`], the one error type of all writes.

use netdb_core::node::{Receipt, WriteError as Refused};
use netdb_gossip_core::identity::Name;

use crate::{reply::Stopped, storage::StorageError};

/// Why a write was not acknowledged. Nothing changed, except after `NotDurable` and possibly after `Stopped`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The key doesn't have the version that a conditional write expected.
    #[error("the row was written or deleted after it was read; read it again and retry")]
    Conflict,
    /// The row to create already exists.
    #[error("{}", Refused::Exists)]
    Exists,
    /// The row to update or delete does not exist.
    #[error("{}", Refused::NotFound)]
    NotFound,
    /// The row to change is another node's row in an `Owner` table.
    #[error(
        "the row belongs to another node, which alone can change it; to write a row beside it, use `Table::own`"
    )]
    OtherOwner,
    /// The value of a typed write can't be encoded, or readers couldn't decode it.
    #[error("the value can't be stored as JSON: {0}; change the value or how it is serialised")]
    Encode(String),
    /// The key has this length, and is empty or too long.
    #[error("{}", Refused::KeyLength(*.0))]
    KeyLength(usize),
    /// The value has this length, and is too long.
    #[error("{}", Refused::ValueTooLarge(*.0))]
    ValueTooLarge(usize),
    /// The network's limit of rows is reached.
    #[error("{}", Refused::TooManyEntries { network: .network.clone(), limit: *.limit })]
    TooManyEntries {
        /// The network that is full.
        network: Name,
        /// The value of `max_entries`.
        limit: usize,
    },
    /// The network's limit of bytes is reached.
    #[error("{}", Refused::TooManyBytes { network: .network.clone(), limit: *.limit })]
    TooManyBytes {
        /// The network that is full.
        network: Name,
        /// The value of `max_bytes`.
        limit: usize,
    },
    /// The table's name starts with an underscore, which is reserved for the node.
    #[error("{}", Refused::Reserved(.0.clone()))]
    Reserved(Name),
    /// The node is not attached to the network.
    #[error("{}", Refused::NotAttached(.0.clone()))]
    NotAttached(Name),
    /// The node is starting, and can't queue the write.
    #[error("{}", Refused::Starting)]
    Starting,
    /// The disk is failing, and a `Cluster` row has to be stored. Write again when
    /// [`NetDb::info`](crate::NetDb::info) reports healthy storage.
    #[error("the write was rejected because the disk is not writable: {0}")]
    Storage(StorageError),
    /// The write was made and peers may have it, but the disk failed before it was stored. The node
    /// keeps trying; writing it again does no harm.
    #[error("the write was applied, but is not saved to disk yet: {error}")]
    NotDurable {
        /// The receipt of the applied write.
        receipt: Receipt,
        /// The disk's error.
        error: StorageError,
    },
    /// The node was stopped, possibly after making the write.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl RowError {
    /// This is not a `From` implementation, which would make the core's type public.
    pub(crate) fn refused(refused: Refused) -> Self {
        match refused {
            Refused::Starting => Self::Starting,
            Refused::NotAttached(network) => Self::NotAttached(network),
            Refused::Exists => Self::Exists,
            Refused::NotFound => Self::NotFound,
            Refused::Reserved(table) => Self::Reserved(table),
            Refused::KeyLength(len) => Self::KeyLength(len),
            Refused::ValueTooLarge(len) => Self::ValueTooLarge(len),
            Refused::TooManyEntries { network, limit } => Self::TooManyEntries { network, limit },
            Refused::TooManyBytes { network, limit } => Self::TooManyBytes { network, limit },
        }
    }
}
