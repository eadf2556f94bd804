//! A node's internal state, for debugging. Fields may change between releases.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    node::Who,
    payload::Payload,
    rows::{Dot, Lifetime},
};

/// The internal state of netnode on this host, for debugging.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Debug {
    /// The internal queues and their limits.
    pub queues: Vec<Queue>,
    /// The number of packets dropped since netnode started, by reason.
    pub drops: BTreeMap<String, u64>,
    /// The number of events delivered to watchers since netnode started.
    pub watch_events: u64,
    /// The gossip scopes that this host is attached to.
    pub networks: Vec<NetworkDebug>,
    /// The state of the gossip link to each host.
    pub links: Vec<Link>,
    /// The pending timers, earliest first. At most 1,000 are listed.
    pub timers: Vec<Timer>,
    /// The number of pending timers, excluding membership and link timers.
    pub timer_count: usize,
    /// The time until the next timer fires, in microseconds.
    pub next_deadline_us: Option<u64>,
}

/// An internal queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Queue {
    /// The name of the queue.
    pub name: String,
    /// The number of items in the queue.
    pub depth: usize,
    /// The capacity of the queue, if it has a single fixed limit.
    pub limit: Option<usize>,
}

/// The replication state of a gossip scope that this host is attached to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkDebug {
    /// The name of the scope.
    pub name: String,
    /// Whether this host's tables are in sync with its peers.
    pub synced: bool,
    /// The number that identifies this host's current attachment to the scope.
    pub attachment: u32,
    /// The number of writes that this host has made since netnode started.
    pub written: u64,
    /// A hash of the writes received, in hexadecimal.
    pub received: String,
    /// A hash of the rows stored, in hexadecimal.
    pub held: String,
    /// The replication progress of each known writer. At most 1,000 writers are listed.
    pub writers: Vec<Writer>,
    /// The total number of known writers.
    pub writer_count: usize,
    /// The number of writers (sequences of writes by one host) that have ended and own no rows, but are still tracked.
    pub retired: usize,
    /// Writes that are deferred because their timestamps are too far in the future, earliest first. At most 1,000 are
    /// listed.
    pub aside: Vec<Aside>,
    /// The total number of deferred writes.
    pub aside_count: usize,
    /// The hosts that receive this host's writes directly.
    pub children: Vec<Child>,
    /// The time until the tables are next compared with a peer, in microseconds.
    pub next_compare_us: u64,
    /// The current interval between comparisons with peers, in microseconds.
    pub compare_interval_us: u64,
    /// The row transfer in progress, if any.
    pub pull: Option<Pull>,
    /// The scheduled request for missing writes, if any.
    pub gap: Option<Gap>,
}

/// This host's progress in receiving one sequence of writes from a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Writer {
    /// The host that made the writes.
    pub writer: Who,
    /// The lifetime of the tables that the stream writes to.
    pub lifetime: Lifetime,
    /// The writer's generation, which increases each time netnode starts.
    pub generation: u64,
    /// The number that identifies the writer's attachment to the scope.
    pub attachment: u32,
    /// The sequence number up to which all writes have been received.
    pub contiguous: u64,
    /// The first gap in the received sequence numbers, if any.
    pub missing: Option<Missing>,
    /// The sequence number up to which this host may have discarded tombstones (records of deleted rows).
    pub purged: u64,
}

/// A range of sequence numbers that have not been received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Missing {
    /// The first missing sequence number.
    pub from: u64,
    /// The last missing sequence number.
    pub through: u64,
}

/// A write that is deferred because its timestamp is too far in the future.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Aside {
    /// The name of the table.
    pub table: String,
    /// The key of the row.
    pub key: Payload,
    /// The ID of the write.
    pub dot: Dot,
    /// The timestamp of the write, in microseconds since the Unix epoch.
    pub stamp_us: u64,
    /// How far the timestamp is ahead of cluster time, in milliseconds.
    pub ahead_ms: u64,
}

/// A host that receives this host's writes directly.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Child {
    /// The receiving host.
    pub node: Who,
    /// The number of hosts that the receiving host relays the writes to.
    pub passes_on_to: usize,
    /// Whether the receiving host is responding.
    pub trusted: bool,
}

/// A transfer of rows from a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Pull {
    /// The host that is sending the rows.
    pub from: Who,
    /// Whether all rows were requested.
    pub all: bool,
    /// The time until the transfer times out if no data arrives, in microseconds.
    pub patience_us: u64,
}

/// A scheduled request for missing writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Gap {
    /// The host that the request will be sent to.
    pub from: Who,
    /// The time until the request is sent, in microseconds.
    pub within_us: u64,
}

/// The state of the gossip link to one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Link {
    /// The host at the other end of the link.
    pub node: Who,
    /// The number of frames and messages waiting to be sent.
    pub queued: usize,
    /// The total size of the frames that are queued or in flight, in bytes.
    pub bytes: usize,
    /// The maximum number of bytes that can be queued or in flight.
    pub bytes_limit: usize,
    /// The number of packets sent but not yet acknowledged.
    pub in_flight: usize,
    /// The maximum number of packets currently allowed in flight.
    pub window: u32,
    /// The smoothed round-trip time in microseconds, if it has been measured.
    pub rtt_us: Option<u64>,
    /// The number of retransmitted frames that are still unacknowledged.
    pub late: usize,
    /// Whether the peer is responsive. False if the acknowledgement of the latest transmission is overdue.
    pub responsive: bool,
}

/// A pending timer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Timer {
    /// The purpose of the timer.
    pub what: String,
    /// The gossip scope that the timer belongs to, if any.
    pub network: Option<String>,
    /// The time until the timer fires, in microseconds, or 0 if it is overdue.
    pub within_us: u64,
}
