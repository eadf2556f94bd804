//! Snapshots of a node's internal state, for debugging.

use netdb_core::node::Insides as NodeInsides;
use netdb_gossip_core::packet::Drops;

use crate::{
    db::NetDb,
    driver::{COMMAND_QUEUE_CAPACITY, Driver, MAX_COMMIT_WAITERS, MAX_QUERIES, MAX_WATCHES},
    reply::Stopped,
};

/// The internal state of a node.
#[derive(Clone, Debug)]
pub struct Insides {
    /// The state of the core's tables, timers and links.
    pub node: NodeInsides,
    /// The current length of each queue, and its limit.
    pub queues: Vec<Queue>,
    /// Packets that were dropped, by reason.
    pub drops: Drops,
    /// Events handed to watchers so far.
    pub watch_events: u64,
}

/// The occupancy of an internal queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queue {
    /// A short description of the queue's contents.
    pub name: &'static str,
    /// The current length.
    pub depth: usize,
    /// The capacity, if the queue has one. For per-peer queues, `depth` is the length of the longest queue.
    pub limit: Option<usize>,
}

impl NetDb {
    /// The node's internal state.
    #[doc(hidden)]
    pub async fn insides(&self) -> Result<Insides, Stopped> {
        self.call(|driver| {
            let node = driver.node.insides(driver.now());
            let queues = queues(driver, &node);
            let drops = driver.node.gossip().stats().drops;
            Insides { node, queues, drops, watch_events: driver.watch_events() }
        })
        .await
    }
}

fn queues(driver: &Driver, node: &NodeInsides) -> Vec<Queue> {
    let waiting = driver.queues();
    let queue = |name, depth, limit| Queue { name, depth, limit };
    let fullest = node.links.iter().map(|(_, link)| link.bytes).max().unwrap_or(0);
    vec![
        queue("calls for the node's task", waiting.calls, Some(COMMAND_QUEUE_CAPACITY)),
        queue("callers for the disk", waiting.callers, Some(MAX_COMMIT_WAITERS)),
        queue("records for the disk", waiting.records, None),
        queue("writes to be sent", node.outgoing.waiting, None),
        queue("writes until it is known to whom", node.outgoing.early, Some(node.outgoing.limit)),
        queue("bytes for the slowest peer", fullest, Some(node.queue_bytes)),
        queue("watches", driver.open_watches(), Some(MAX_WATCHES)),
        queue("watches that are behind", waiting.watches, Some(MAX_WATCHES)),
        queue("questions to members", driver.pending_query_count(), Some(MAX_QUERIES)),
    ]
}
