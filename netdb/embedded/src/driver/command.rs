//! Commands from handles to the task that owns the node.
//!
//! Handles never access the node directly. Each command runs on the node's task.

use netdb_core::node::Farewell;

use super::Driver;
use crate::{reply::Reply, storage::StorageError};

/// Maximum number of commands queued for the task; further callers wait.
pub(crate) const COMMAND_QUEUE_CAPACITY: usize = 1024;

/// A closure that runs on the node's task, and must therefore return quickly.
pub(crate) type Call = Box<dyn FnOnce(&mut Driver) + Send>;

/// A command from a handle.
pub(crate) enum Command {
    Call(Call),
    Stop(Stop),
}

/// How to stop the node.
pub(crate) struct Stop {
    /// The stop reason to announce to peers, or `None` if the last handle was dropped.
    pub(crate) how: Option<Farewell>,
    /// Receives the result once the sockets and files are closed.
    pub(crate) reply: Option<Reply<Result<(), StorageError>>>,
}

impl Stop {
    pub(crate) fn unannounced() -> Self {
        Self { how: None, reply: None }
    }
}
