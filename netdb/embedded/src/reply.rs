//! The channel on which a caller waits for a result, and the error if the node stops first.

use tokio::sync::oneshot;

/// The node was stopped, through this handle or another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the database on this host has stopped")]
pub struct Stopped;

/// Receives the result of a command. Sending fails if the caller has gone away, which is ignored.
pub(crate) type Reply<T> = oneshot::Sender<T>;
