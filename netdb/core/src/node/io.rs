//! The inputs and outputs of a [`Node`](super::Node) as plain data.

use alloc::{boxed::Box, string::String, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    gossip::Member,
    identity::{ClusterId, Generation, Identity, Name, NodeId},
    keyring::KeyId,
    time::Wall,
    token::TokenId,
};
use rand::CryptoRng;

use crate::{
    config::Config,
    entry::{Dot, Lifetime},
    node::requests::RequestFailure,
    times::Times,
    wire::{Tallies, inspect::Answer},
};
pub use crate::{presence::MemberState, watch::WatchId};

/// The name of the built-in network that every node is attached to.
pub const CLUSTER_NETWORK: &str = "_cluster";

/// The maximum size of a stream message in bytes.
pub const MAX_STREAM_MESSAGE: usize = 1 << 20;

/// The inputs needed to start a node.
pub struct Setup {
    /// Timings and limits, already validated.
    pub config: Config,
    /// The node's keys.
    pub identity: Identity,
    /// The node's name.
    pub name: Name,
    /// The address at which other nodes reach it (UDP and TCP).
    pub addr: SocketAddr,
    /// The seed for the protocol's non-cryptographic random choices.
    pub seed: u64,
    /// Source of keys and nonces.
    pub entropy: Box<dyn CryptoRng + Send + Sync>,
    /// The content of the disk, in any order.
    pub disk: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Why a node can't start from what is on disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The disk belongs to no cluster.
    #[error(
        "this host is not in a cluster yet; create a cluster with `init`, or join one with `join`"
    )]
    NotAMember,
    /// A record on disk does not decode, or belongs to another identity.
    #[error(
        "the stored {what} is damaged; restore the state directory from a backup, or move it aside and join \
         the cluster again"
    )]
    Damaged {
        /// The damaged record.
        what: &'static str,
    },
}

/// A change of one record on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskOp {
    /// The record's key.
    pub key: Vec<u8>,
    /// The new value, or `None` to remove the record.
    pub value: Option<Vec<u8>>,
}

/// An action for the I/O layer to perform. Drain with `poll_output` after every input.
#[derive(Debug)]
pub enum Output {
    /// Send a datagram.
    Packet {
        /// The destination address.
        to: SocketAddr,
        /// The sealed packet.
        bytes: Vec<u8>,
    },
    /// Send one message on a mutually authenticated stream, at most once, in order per peer.
    Stream {
        /// The receiver, whose identity the stream must prove.
        to: NodeId,
        /// The address to connect to if there is no stream yet.
        addr: SocketAddr,
        /// At most [`MAX_STREAM_MESSAGE`] bytes.
        message: Vec<u8>,
    },
    /// Close the streams to a peer that has failed. After a restart the peer has no state for those connections, so
    /// messages written to them would be lost.
    Disconnect {
        /// The peer whose streams are closed.
        peer: NodeId,
    },
    /// Write these changes to disk atomically and in order of commit ID, then call `handle_committed`.
    Commit {
        /// The commit's ID; IDs are consecutive.
        id: u64,
        /// The records to write or remove.
        ops: Vec<DiskOp>,
    },
    /// An event for callers that may be waiting for it.
    Event(NodeEvent),
    /// The answer of a member to [`Node::ask`](super::Node::ask).
    Answer {
        /// The member that answered.
        from: NodeId,
        /// The ID that was passed with the question.
        id: u64,
        /// The content of the answer.
        answer: Answer,
    },
    /// A request from another node or from this one. Call [`Node::respond`](super::Node::respond) promptly. A
    /// request may arrive more than once.
    Request {
        /// The requesting node.
        from: NodeId,
        /// The request's ID, to be passed with the response.
        id: u64,
        /// The topic, which selects the handler.
        topic: Name,
        /// The opaque payload.
        body: Vec<u8>,
        /// Whether the request came on a stream: no third node can have read or forged it, or can read
        /// the answer.
        private: bool,
    },
    /// The result of a request of this node.
    Response {
        /// The node that was asked.
        from: NodeId,
        /// The number that [`Node::request`](super::Node::request) returned.
        id: u64,
        /// The response, or the reason why there is none.
        answer: Result<Vec<u8>, RequestFailure>,
    },
}

/// A notification for the application, which may wait for it or display it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// A watch has events to fetch.
    WatchReady(WatchId),
    /// This node's copy of the network holds all rows that its peers hold (or there are no peers).
    Synced(Name),
    /// A member appeared, left, or changed its state or address.
    Member {
        /// The member's ID.
        node: NodeId,
        /// The member's new state.
        state: MemberState,
    },
    /// A key was installed, made primary or removed, or a rotation reached its next step.
    Keys,
    /// Two live nodes have the same name or address, and both keep working. If both IDs are this node's own, another
    /// host runs with this node's keys, and one of the two hosts has gone on standby.
    Conflict {
        /// The claimed name or address; or the address of the other node with this node's keys.
        claimed: String,
        /// The nodes that claim it.
        nodes: [NodeId; 2],
    },
    /// A peer had writes in this node's name that it never made (an older copy of its disk was
    /// restored), so it continues under this new generation.
    Reborn(Generation),
}

/// A member as seen from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member's ID, generation and address.
    pub member: Member,
    /// The member's name, once its record has arrived.
    pub name: Option<Name>,
    /// The member's liveness state.
    pub state: MemberState,
    /// Smoothed round-trip time, if measured.
    pub rtt: Option<Duration>,
    /// Whether another live member claims the same name or address.
    pub conflict: bool,
}

/// An attached network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkInfo {
    /// The network's name.
    pub name: Name,
    /// Whether this node's copy holds all rows that its peers hold.
    pub synced: bool,
    /// Whether this replica was synced only with nodes that had also just started, or with no node at all. Nodes that
    /// are down may then hold rows that this replica lacks.
    pub alone: bool,
    /// The number of live rows, including those of failed nodes.
    pub entries: usize,
    /// The size of the live rows' keys and values in bytes.
    pub bytes: usize,
    /// The number of stored tombstones.
    pub tombstones: usize,
    /// The number of writes quarantined because their timestamps are too far in the future.
    pub aside: usize,
    /// Hash over the stored rows, equal on all nodes that are in sync.
    pub hash: u64,
    /// The number of other live nodes attached to the network.
    pub peers: usize,
}

/// The kind of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creates the row; fails if it already exists locally.
    Create,
    /// Updates the row; fails if it does not exist locally.
    Update,
    /// Creates or updates the row.
    Upsert,
    /// Deletes the row; fails if it does not exist locally.
    Delete,
}

/// A write requested by a caller.
#[derive(Clone, Debug)]
pub struct Write {
    /// The network to write to. The node must be attached to it.
    pub network: Name,
    /// The table's name, which must not start with an underscore.
    pub table: Name,
    /// The table's lifetime.
    pub lifetime: Lifetime,
    /// The row's key, 1 to 256 bytes.
    pub key: Vec<u8>,
    /// The kind of write.
    pub operation: Operation,
    /// The value; ignored for a delete.
    pub value: Arc<[u8]>,
}

/// Confirms that a write was applied locally and queued for the peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    version: Dot,
    /// The write's stamp, microseconds since the Unix epoch.
    pub at: u64,
    /// For `Cluster` rows, the ID of the disk commit that stores the write. Acknowledge the write to the caller only
    /// once that commit is durable.
    pub commit: Option<u64>,
}

impl Receipt {
    /// A receipt for a write with this version, stamp and commit.
    pub fn new(version: Dot, at: u64, commit: Option<u64>) -> Self {
        Self { version, at, commit }
    }

    /// The version that the row has after the write, which is also the write's unique ID.
    pub fn version(&self) -> Dot {
        self.version
    }
}

/// Why a write was refused; nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The node is starting: its new generation number is not on disk yet.
    #[error("this host is still starting; try again in a moment")]
    Starting,
    /// The node is not attached to the network.
    #[error("this host is not attached to network {0}; attach it first")]
    NotAttached(Name),
    /// The row to create already exists.
    #[error("the row already exists; use update or upsert to change it")]
    Exists,
    /// The row to update or delete does not exist.
    #[error("the row does not exist, or belongs to another host; check the key and the table")]
    NotFound,
    /// The table's name starts with an underscore, which is reserved for the node.
    #[error("table {0} is an internal table and is read-only")]
    Reserved(Name),
    /// The key is empty or too long.
    #[error("the key is {0} bytes long, but must be 1 to 256 bytes")]
    KeyLength(usize),
    /// The value is too long.
    #[error("the value is {0} bytes long, but the limit is 65536 bytes")]
    ValueTooLarge(usize),
    /// The network's limit of rows is reached.
    #[error(
        "network {network} is full: the limit is {limit} rows; delete rows or raise the `max_entries` setting"
    )]
    TooManyEntries {
        /// The network that is full.
        network: Name,
        /// The value of `max_entries`.
        limit: usize,
    },
    /// The network's limit of bytes is reached.
    #[error(
        "network {network} is full: the limit is {limit} bytes; delete rows or raise the `max_bytes` setting"
    )]
    TooManyBytes {
        /// The network that is full.
        network: Name,
        /// The value of `max_bytes`.
        limit: usize,
    },
}

/// Why attaching or detaching was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The node is still starting.
    #[error("this host is still starting; try again in a moment")]
    Starting,
    /// The node is already attached to the network.
    #[error("this host is already attached to network {0}")]
    Attached(Name),
    /// The node is not attached to the network.
    #[error("this host is not attached to network {0}")]
    NotAttached(Name),
    /// The network's name starts with an underscore, which is reserved for built-in networks.
    #[error("network {0} is built in and can't be attached or detached")]
    Reserved(Name),
    /// The node is attached to [`MAX_NETWORKS`] networks.
    #[error(
        "this host is already attached to the maximum of {0} networks; detach from a network first"
    )]
    TooMany(usize),
}

/// The maximum number of networks that a node can attach to.
pub const MAX_NETWORKS: usize = 4096;

/// A key of the keyring, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// The key's random ID.
    pub id: KeyId,
    /// The key's rotation counter, one higher than that of the previous key.
    pub epoch: u64,
    /// Whether this node encrypts outgoing packets with this key.
    pub primary: bool,
    /// The number of live nodes that hold the key according to their records, this node included.
    pub held_by: usize,
}

/// The progress of a key rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// No rotation is running.
    Idle,
    /// The new key is being distributed to every live node.
    Installing {
        /// The new key.
        key: KeyId,
        /// Live nodes that have not installed the new key yet.
        waiting_for: Vec<NodeId>,
    },
    /// Every live node is switching to the new key for encryption.
    Using {
        /// The new key.
        key: KeyId,
        /// Live nodes that don't encrypt with the new key yet.
        waiting_for: Vec<NodeId>,
    },
    /// The old keys are being removed.
    Removing {
        /// The new key, which is the only one kept.
        key: KeyId,
        /// Live nodes that still hold an older key.
        waiting_for: Vec<NodeId>,
    },
}

/// The keyring and its rotation, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysInfo {
    /// The keys that this node holds.
    pub keys: Vec<KeyInfo>,
    /// The rotation's progress.
    pub rotation: RotationStep,
    /// The number of live nodes.
    pub live: usize,
}

/// Why a rotation was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RotateError {
    /// The node is still starting.
    #[error("this host is still starting; try again in a moment")]
    Starting,
    /// A rotation is running already.
    #[error(
        "a key rotation is already in progress; run `netdbctl keys list` to see which hosts it is waiting for"
    )]
    UnderWay,
    /// The 64-bit epoch is exhausted, which only a key forged by a member can cause.
    #[error(
        "the cluster key can't be rotated because its epoch counter has reached the maximum; create a new cluster"
    )]
    NoEpochLeft,
    /// This node is no longer admitted, so it would not receive the new key.
    #[error(
        "this host can't rotate the cluster key because it is no longer admitted to the cluster; join again \
         with a join token"
    )]
    NotAdmitted,
}

/// Why the cluster can't move to a higher protocol version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpgradeError {
    /// This node is starting or stopping.
    #[error("this host is still starting; try again in a moment")]
    Starting,
    /// No node supports a higher version.
    #[error(
        "the cluster already uses protocol version {0}, the highest version that its hosts support"
    )]
    Finished(u8),
    /// These live nodes don't support a higher version.
    #[error(
        "some running hosts don't support a newer protocol version; upgrade netnode on those hosts first"
    )]
    Behind(Vec<NodeId>),
}

/// The token with which nodes join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenInfo {
    /// The token, to be given to joiners.
    pub text: String,
    /// The token's public ID, which is safe to log.
    pub id: TokenId,
    /// When the token expires, if ever.
    pub expires: Option<Wall>,
}

/// The result of looking up the token ID that a joiner presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenAnswer {
    /// The token is valid; this is its pre-shared key.
    Psk([u8; 32]),
    /// The token is unknown: mistyped or replaced.
    Unknown,
    /// The token has expired.
    Expired,
}

/// Why a joiner with a valid token was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request did not decode.
    #[error("the join request is malformed")]
    Malformed,
    /// The node was evicted: it can only come back with new keys.
    #[error("this host was evicted; leave the cluster, then join again as a new host")]
    Evicted,
    /// The limit of admitted nodes is reached.
    #[error(
        "the cluster is full: the limit is {0} hosts; remove a host or raise the `max_members` setting"
    )]
    Full(usize),
    /// The answering node is not ready.
    #[error("the contacted host is still starting; try again in a moment")]
    Starting,
}

/// The reason why a node stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Farewell {
    /// The node will be back soon: peers keep its rows visible for the hold time.
    Restarting,
    /// The host shuts down: the node's rows are withdrawn, but it stays admitted.
    ShuttingDown,
    /// The node leaves permanently: its rows are withdrawn and its admission ends.
    Leaving,
}

/// Counters since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// Entries received that were new.
    pub entries_fresh: u64,
    /// Entries received that were known already.
    pub entries_known: u64,
    /// The distribution of the delay from a write's timestamp to its first arrival at this node, measured in cluster
    /// time. Writes that are fetched during a network's initial sync are not counted.
    pub arrivals: Times,
    /// Messages sent, by kind.
    pub sent: Tallies,
    /// Messages received, by kind.
    pub received: Tallies,
    /// Writes forwarded for other nodes.
    pub entries_relayed: u64,
    /// How often writes were sent along another route, because the peer that should have forwarded them did not
    /// acknowledge them.
    pub takeovers: u64,
    /// Replica comparisons that this node started.
    pub compares: u64,
    /// Comparisons that found a difference.
    pub differences: u64,
    /// Rows dropped because a peer knew that they were deleted.
    pub rows_gone: u64,
    /// Chunks of rows served.
    pub chunks_served: u64,
    /// Messages that could not be sent: the peer is unknown or down, or its queue full.
    pub unsent: u64,
    /// Messages from members that did not decode or broke a limit.
    pub malformed: u64,
    /// Requests over a limit or from unknown nodes, and answers without an open request.
    pub requests_dropped: u64,
    /// Admission rows (records of membership) that this node wrote again after another member had wrongly erased them.
    pub admissions_restored: u64,
    /// Rows from peers that were rejected because the network was full.
    pub rows_refused: u64,
    /// Packets encrypted with an unknown key that did not trigger a keyring exchange, because too many recent exchanges
    /// had found no missing key.
    pub unproven_ignored: u64,
}

/// Summary of the cluster and this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// This node, with its present generation.
    pub member: Member,
    /// This node's name.
    pub name: Name,
    /// Lifeguard's local health score: 0 is healthy, 8 is worst.
    pub local_health: u8,
    /// Cluster time minus this node's wall clock, in microseconds.
    pub clock_offset: i64,
    /// Whether the node is cut off: it knows other members and none is alive.
    pub isolated: bool,
}
