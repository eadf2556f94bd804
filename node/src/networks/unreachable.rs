//! Uses the remaining rows of unreachable hosts to determine whether they may still have endpoints on a
//! network.

use std::collections::{BTreeMap, BTreeSet};

use netdb::{Dot, Filter, Lifetime, MemberState, Name, NodeId};
use netnode_plan::{
    numbers::ring::Ring,
    records::{ATTACHMENTS, NetworkId},
    tables::catalog::{Listed, Scope},
};

use super::Networks;
use crate::{
    cluster::{
        network_lists,
        tables::{cluster_filter, cluster_table},
    },
    networks::scopes::{self, JoinScopeError},
};

/// The cluster-wide table in which each node publishes a record about itself.
const NODES_TABLE: &str = "_nodes";

/// Why a network is being removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// The user has asked for it, or the network is provisional.
    Requested,
    /// Docker no longer uses the network, and nothing depends on its removal.
    Unused,
    /// The network prevents Docker from creating a new network. No other host's Docker claims it.
    Replaced,
}

impl Networks {
    /// Returns the unreachable or starting hosts that may have endpoints on a network. Hosts that have left,
    /// been evicted or expired are excluded, and so are hosts that are attached only for `host_access` or devices.
    ///
    /// The rows of a failed node are kept for a day. After that, the node is assumed to use every network in
    /// which it owns address ranges, until those ranges are reclaimed. For an [unused](Removal::Unused) network, that is
    /// assumed at once, even after a shutdown, because the node may be starting the same project out of this host's
    /// reach. For a [replaced](Removal::Replaced) network, the persistent list of the node's uses outside Docker substitutes
    /// for its rows, which this host also forgets when it restarts.
    ///
    /// The `silent` hosts have not responded to a request. They count as unreachable, because the failure detector needs
    /// some seconds to notice a partition.
    pub(crate) async fn unreachable_users(
        &self,
        id: NetworkId,
        listed: &Listed,
        removal: Removal,
        silent: &[NodeId],
    ) -> Result<BTreeMap<NodeId, Name>, JoinScopeError> {
        let members = self.db.members().await?;
        let states: BTreeMap<NodeId, MemberState> =
            members.iter().map(|info| (info.member.id, info.state)).collect();
        let state = |node: &NodeId| states.get(node).copied();
        let is_away =
            |node: &NodeId| state(node) != Some(MemberState::Alive) || silent.contains(node);
        let mut away: BTreeMap<NodeId, Name> = self.db.admitted().await?.into_iter().collect();
        away.retain(|node, _| *node != self.db.id() && state(node) != Some(MemberState::Left));
        let roster = self.db.roster().await?;
        away.retain(|node, _| !roster.nodes.get(node).is_some_and(|entry| entry.is_given_up));
        if away.is_empty() || listed.scope == Scope::Local {
            return Ok(BTreeMap::new());
        }
        let host_only = cluster_table(&self.db, network_lists::HOST_ONLY).await?;
        let host_only = network_lists::read(&self.db, &host_only).await?;
        away.retain(|node, _| host_only.get(node).is_none_or(|networks| !networks.contains(&id)));
        let remembered = self.row_owners(NODES_TABLE, "").await?;
        let attached = self.row_owners(ATTACHMENTS, scopes::name_of(id)?.as_str()).await?;
        let outside_docker = cluster_table(&self.db, network_lists::OUTSIDE_DOCKER).await?;
        let outside_docker = network_lists::read(&self.db, &outside_docker).await?;
        let holders = self.range_owners(id, listed).await?;
        away.retain(|node, _| match (remembered.get(node), attached.get(node)) {
            // A live node counts only if it is still starting, because the caller has already checked the endpoints of
            // fully started nodes. A node is still starting if its attachment row is older than its node record: at
            // startup it writes the attachment rows, then the node record, and then the attachment rows again once its
            // endpoints are published.
            (Some(node_record), Some(attachment)) => is_away(node) || attachment < node_record,
            (Some(_), None) if removal != Removal::Unused => false,
            (None, None) if removal == Removal::Replaced => {
                outside_docker.get(node).is_some_and(|networks| networks.contains(&id))
            }
            _ => is_away(node) && holders.contains(node),
        });
        Ok(away)
    }

    /// Returns each node that owns a row under `key`, including failed nodes, with the ID of that write.
    async fn row_owners(
        &self,
        table: &'static str,
        key: &str,
    ) -> Result<BTreeMap<NodeId, Dot>, JoinScopeError> {
        let filter = Filter { include_failed: true, ..cluster_filter(table, Lifetime::Owner, key) };
        let rows = self.db.rows(filter).await?.into_iter();
        Ok(rows.map(|(_, row)| (row.entry.row.owner, row.entry.dot)).collect())
    }

    /// The nodes that own address ranges in a network.
    async fn range_owners(
        &self,
        id: NetworkId,
        listed: &Listed,
    ) -> Result<BTreeSet<NodeId>, JoinScopeError> {
        let spaces = listed.record.spaces(id).map(|(space, _)| space);
        let known = self.ipam.map_rings(spaces.collect(), Ring::usage).await?;
        Ok(known.into_iter().flatten().flat_map(|usage| usage.holders.into_keys()).collect())
    }
}
