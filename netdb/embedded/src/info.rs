//! Status and statistics types that combine data from the core, the transport and the storage.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use netdb_core::node::{NodeInfo, NodeStats};

use crate::disk::{StorageState, StorageStats};

/// Summary of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Info {
    /// Cluster, identity, name, clock and health.
    pub node: NodeInfo,
    /// The address to which the node's sockets are bound.
    pub listen: SocketAddr,
    /// The node's state directory.
    pub state_dir: PathBuf,
    /// Whether durable changes reach the disk.
    pub storage: StorageState,
}

/// Counters since the node was opened.
#[derive(Clone, Debug)]
pub struct Stats {
    /// Counters for tables and replication.
    pub node: NodeStats,
    /// Counters for packets, links and membership.
    pub gossip: netdb_gossip_core::stats::Stats,
    /// Counters for sockets and streams.
    pub transport: netdb_gossip::Stats,
    /// Counters for commits and disk transactions.
    pub storage: StorageStats,
    /// The number of open watches.
    pub watches: usize,
    /// The current length of the queues.
    pub queues: Queues,
}

/// The current length of a node's queues; every one has a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Commands waiting for the node's task.
    pub calls: usize,
    /// The number of callers that are waiting for a commit to disk, or whose write is queued because of backpressure.
    pub callers: usize,
    /// Changed records waiting for the next transaction.
    pub records: usize,
    /// Bytes of frames queued for peers or in flight.
    pub link_bytes: usize,
    /// The number of watches whose event channel is full.
    pub watches: usize,
    /// How long the slowest watcher's channel has been full.
    pub watch_lag: Duration,
}
