//! The public view of the cluster's members and former members.

use alloc::collections::BTreeMap;

use netdb_gossip_core::{identity::NodeId, time::Wall};

/// The members of a cluster and its former ones, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Roster {
    /// Every node that is admitted or has left voluntarily.
    pub nodes: BTreeMap<NodeId, RosterEntry>,
    /// Whether this node and the nodes that it reaches are the majority. Only the majority can declare nodes
    /// dead.
    pub has_majority: bool,
    /// The cluster time from which this node may be declared dead. Set only while the unreachable nodes may
    /// be the majority.
    pub lease_ends: Option<Wall>,
    /// Whether the lease has expired and this node has not caught up with the majority since. A fenced node
    /// must not rely on owning anything that others can take over.
    pub is_fenced: bool,
}

/// One node of a [`Roster`]. Times are cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RosterEntry {
    /// When the node's admission was last written.
    pub admitted_at: Wall,
    /// When the node went down, in whole seconds.
    pub down_since: Option<Wall>,
    /// When the majority recorded its absence. It stays recorded for some seconds after its return.
    pub recorded_at: Option<Wall>,
    /// Whether the node is down and was declared dead by the majority or by an administrator.
    pub is_given_up: bool,
    /// Whether the node left voluntarily.
    pub has_left: bool,
}
