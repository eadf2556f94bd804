//! Everything that goes into and comes out of a [`Ring`](super::Ring), as plain data.

use alloc::{collections::BTreeMap, vec::Vec};

use netdb_gossip_core::identity::NodeId;

use super::row::Row;
use serde::{Deserialize, Serialize};

/// The number that a caller asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// Any number of the window: the lowest that is free here, or of addresses the one that was free longest.
    Any,
    /// This number.
    Exact(u128),
}

/// What the owner has to do. Drain after every input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Write this row (`None`: delete it), at once and in this order; then call `handle_written` when it is
    /// durable, or `handle_refused` if the table did not take it.
    Write {
        /// Names the write.
        id: u64,
        /// Which row.
        start: u128,
        /// What it becomes.
        row: Option<Row>,
    },
    /// Ask a node; then call `handle_answer` with what it says, or that it does not.
    Ask {
        /// Names the question.
        id: u64,
        /// The node.
        to: NodeId,
        /// The question.
        bytes: Vec<u8>,
    },
    /// Answer the question that `handle_ask` was given with this handle.
    Reply {
        /// The handle.
        handle: u64,
        /// The answer.
        bytes: Vec<u8>,
    },
    /// A number is given. Must be on disk as given before anybody uses it, so that a restart can say so.
    Given {
        /// The request.
        request: u64,
        /// The number.
        number: u128,
    },
    /// A number is not given.
    Refused {
        /// The request.
        request: u64,
        /// The reason.
        why: Refusal,
    },
}

/// The reason why a number is not given. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Everything that may be given unasked is given, on all nodes.
    #[error("the pool is exhausted ({0})")]
    Full(Figures),
    /// This node's share is used up, and these nodes, who hold more, do not answer.
    #[error("this host's ranges are exhausted, and {} other host(s) that own ranges are not responding ({figures})", silent.len())]
    Silent {
        /// Those nodes.
        silent: Vec<NodeId>,
        /// Totals of the space.
        figures: Figures,
    },
    /// Ranges are on their way between nodes, or what is free rests. Trying again helps.
    #[error(
        "the rest of the pool is temporarily quarantined or is being transferred between hosts ({0})"
    )]
    Unsettled(Figures),
    /// The number is in use.
    #[error("it is already in use on host {0}")]
    Taken(NodeId),
    /// The number is the gateway, an auxiliary address or such.
    #[error("it is reserved")]
    Reserved,
    /// The space has no such number.
    #[error("it is outside the pool (offset {0})")]
    OutOfRange(u128),
    /// The number's holder does not answer.
    #[error("it is in a range owned by host {0}, which is not responding")]
    HolderSilent(NodeId),
    /// Nobody is known to hold the number: its range is on its way, or this node has not heard yet.
    #[error("the host that owns its range is not known yet")]
    HolderUnknown,
    /// This node needs a range of another node, and ranges don't move until it is in sync.
    #[error(
        "this host's own ranges cannot satisfy the request, and it cannot obtain more until it has synchronised with \
         the cluster"
    )]
    NotSynced,
    /// This node is leaving.
    #[error("this host is leaving the cluster")]
    Leaving,
    /// As many requests as may wait are waiting.
    #[error("too many allocation requests are pending")]
    Busy,
}

/// Totals of a space, as far as this node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Numbers that may be given unasked.
    pub size: u128,
    /// Numbers in use by this node or, as their endpoints say, by others.
    pub used: u128,
    /// What this node holds.
    pub here: u128,
    /// What others hold.
    pub elsewhere: u128,
}

impl core::fmt::Display for Figures {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { size, used, here, elsewhere } = self;
        write!(f, "{used} of {size} in use; this host owns {here}, other hosts own {elsewhere}")
    }
}

/// The ranges and users of a space, by node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The whole space.
    pub total: Figures,
    /// By holder.
    pub holders: BTreeMap<NodeId, Share>,
    /// How many of the numbers that may be given unasked each node uses.
    pub users: BTreeMap<NodeId, u128>,
    /// Numbers without a row: on their way, or not heard of yet.
    pub holes: u128,
}

/// The ranges of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// Numbers.
    pub numbers: u128,
    /// In how many ranges.
    pub ranges: u64,
}

/// The reason why ranges are not taken over. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverError {
    /// This node itself has not heard a peer since it started, or is leaving.
    #[error(
        "this host has not synchronised its address ranges with another host since netnode started"
    )]
    NotSynced,
    /// A node that still answers holds its own.
    #[error("host {0} is still running; stop netnode on that host first")]
    Alive(NodeId),
    /// These nodes are not here, and may hold ranges that the lost node gave them. They must be back, or be called down
    /// for good as well.
    #[error("{} other host(s) are also unreachable; start them, or reclaim their ranges too if they are permanently \
         down", .0.len())]
    Absent(Vec<NodeId>),
}

/// One node's report on its own part of a space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Numbers that it uses, of those that are allocated automatically.
    pub used: u128,
    /// Numbers that it could allocate now.
    pub free: u128,
}
