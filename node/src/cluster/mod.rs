//! Working with other hosts: requests, locks, and differences between releases. Nothing here manages networks.

pub(crate) mod bursts;
pub(crate) mod clock;
pub(crate) mod compat;
pub(crate) mod contacts;
pub(crate) mod former;
pub(crate) mod ipv6;
pub(crate) mod locks;
pub(crate) mod machine;
pub(crate) mod members;
pub(crate) mod network_lists;
pub(crate) mod own_writes;
pub(crate) mod projects;
pub(crate) mod rpc;
pub(crate) mod shutdowns;
pub(crate) mod tables;

use std::io;

use netdb::{NameError, ServeError, Stopped, WatchError};
use netnode_plan::{numbers::ring::SpaceError, records::PoolError};

use crate::runtime::state_file::StateFileError;

/// Why a component of the daemon failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Watch(#[from] WatchError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Space(#[from] SpaceError),
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error("failed to open the network namespaces of containers: {0}")]
    Sandboxes(#[source] io::Error),
    #[error("failed to create a worker thread: {0}")]
    Worker(#[source] io::Error),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}
