//! Types that describe the internals of a node, for monitoring and debugging tools.
//!
//! They appear in [`Stats`](crate::Stats) and in the debugging commands of `netdbctl`.
//! You don't need them to read, write or watch tables.

pub use netdb_core::{
    node::{
        Child, Due, Insides as NodeInsides, NetworkInsides, NodeStats, Outgoing, PullInsides,
        WriterInsides,
    },
    records::describe,
    sync::diff::{
        Diff, MAX_ROWS as MAX_DIFF_ROWS, NetworkDiff, RowDiff, Side, Standing, Verdict, WriterDiff,
    },
    times::Times,
    wire::{
        MessageKind, Tallies, Tally,
        inspect::{HeldRow, NetworkSum, WriterSum},
    },
};
pub use netdb_gossip::Stats as TransportStats;
pub use netdb_gossip_core::{
    gossip::{LinkInfo, Member},
    packet::{DropReason, Drops, MAX_MTU},
    stats::{LinkStats, MembershipStats, Stats as GossipStats},
};
