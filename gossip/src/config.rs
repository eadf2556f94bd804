//! The settings with which a transport starts.

use std::net::SocketAddr;

use netdb_gossip_core::identity::{ClusterId, Identity};

use crate::limits::Limits;

/// The arguments of [`Transport::bind`](crate::Transport::bind).
#[derive(Debug)]
pub struct Config {
    /// Address and port for UDP and TCP; port 0 takes one that is free for both.
    pub listen: SocketAddr,
    /// This node's identity.
    pub identity: Identity,
    /// The cluster that peers must belong to.
    pub cluster: ClusterId,
    /// Connection limits, queue capacities and timeouts.
    pub limits: Limits,
}
