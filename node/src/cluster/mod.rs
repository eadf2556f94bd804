//! Working with other hosts: requests, locks, and differences between releases. Nothing here manages networks.

pub(crate) mod clock;
pub(crate) mod compat;
pub(crate) mod contacts;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod own_writes;
pub(crate) mod rpc;

use netdb::{NameError, ServeError, Stopped, WatchError};

/// Why a component failed to open its tables, watches or request topics.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Watch(#[from] WatchError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}
