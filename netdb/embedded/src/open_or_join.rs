//! Opening a node, and joining or creating a cluster first if necessary: for applications that are always
//! started by the same command.

use std::net::SocketAddr;

use crate::{
    config::Config,
    db::NetDb,
    init::InitError,
    join::{JoinError, Joined},
    open::OpenError,
};

/// Why [`NetDb::open_or_join`] did not start the node.
#[derive(Debug, thiserror::Error)]
pub enum OpenOrJoinError {
    /// The node is a member, or has just become one, but could not be started.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node is not a member, and joining failed.
    #[error(transparent)]
    Join(#[from] JoinError),
}

/// Why [`NetDb::open_or_init`] did not start the node.
#[derive(Debug, thiserror::Error)]
pub enum OpenOrInitError {
    /// The node is a member of a cluster, perhaps a newly created one, but could not be started.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node is not a member, and creating a cluster failed.
    #[error(transparent)]
    Init(#[from] InitError),
}

impl NetDb {
    /// Starts the node in the state directory. If that belongs to no cluster yet, first joins with
    /// `token` through one of the nodes at `peers`; otherwise both are ignored. See [`NetDb::open`] and
    /// [`NetDb::join`].
    pub async fn open_or_join(
        config: Config,
        token: &str,
        peers: &[SocketAddr],
    ) -> Result<Self, OpenOrJoinError> {
        match Self::open(config.clone()).await {
            Err(OpenError::NotAMember(_)) => {}
            opened => return Ok(opened?),
        }
        match Self::join(&config, token, peers).await {
            Ok(joined) => log_join_warnings(&joined),
            // Another process was faster; `open` reports whether it still uses the directory.
            Err(JoinError::AlreadyMember(_)) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(Self::open(config).await?)
    }

    /// Starts the node, first creating a new cluster if the state directory belongs to none. Other nodes can
    /// then join with [`NetDb::token`].
    ///
    /// Call this on one node only, because each caller creates a separate cluster.
    pub async fn open_or_init(config: Config) -> Result<Self, OpenOrInitError> {
        match Self::open(config.clone()).await {
            Err(OpenError::NotAMember(_)) => {}
            opened => return Ok(opened?),
        }
        match Self::init(&config).await {
            Ok(_) | Err(InitError::AlreadyMember(_)) => Ok(Self::open(config).await?),
            Err(error) => Err(error.into()),
        }
    }
}

/// Logs the warnings that [`NetDb::join`] returns to its caller.
fn log_join_warnings(joined: &Joined) {
    if let Some(off_us) = joined.clock_off {
        tracing::warn!(
            off_us,
            "this host's clock differs from the other hosts' clocks; synchronise it with NTP"
        );
    }
    if joined.name_taken {
        tracing::warn!(
            "another running host has the same name as this host; change the `name` setting on one of them"
        );
    }
}
