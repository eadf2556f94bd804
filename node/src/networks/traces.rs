//! Reads the rows from which `netnode_lifecycle::removal` judges whether an absent host may have endpoints on a network.

use std::collections::{BTreeMap, BTreeSet};

use netdb::{Dot, Filter, Lifetime, MemberState, NodeId, Stopped, Table};
use netnode_api::networks::RemovalIntent;
use netnode_lifecycle::{ids::HostId, removal::Traces};
use netnode_plan::{
    numbers::ring::Ring,
    records::{ATTACHMENTS, NODES, NetworkId},
    tables::catalog::{Listed, Scope},
};

use super::Networks;
use crate::cluster::{
    network_lists,
    tables::{cluster_filter, cluster_table},
};

/// The form in which the lifecycle's decisions identify a node.
pub(crate) fn host_id(node: NodeId) -> HostId {
    node.to_string().as_str().into()
}

impl Networks {
    /// The rows that hosts have left about their use of a cluster-wide network.
    pub(crate) async fn traces(&self, id: NetworkId, listed: &Listed) -> Result<Traces, Stopped> {
        let spaces = listed.record.spaces(id).map(|(space, _)| space);
        let rings = self.ipam.map_rings(spaces.collect(), Ring::usage).await?;
        let range_owners = rings.into_iter().flatten().flat_map(|it| it.holders.into_keys());
        let host_only = cluster_table(&self.db, network_lists::HOST_ONLY).await?;
        let outside_docker = cluster_table(&self.db, network_lists::OUTSIDE_DOCKER).await?;
        let owners = |rows: BTreeMap<_, _>| rows.into_keys().map(host_id).collect();
        Ok(Traces {
            range_owners: range_owners.map(host_id).collect(),
            remembered: owners(self.row_owners(NODES, "").await?),
            attached: owners(self.row_owners(ATTACHMENTS, &id.to_string()).await?),
            host_only: self.hosts_listing(&host_only, id).await?,
            outside_docker: self.hosts_listing(&outside_docker, id).await?,
        })
    }

    /// Whether the rows of some endpoints on a network may still be missing, because their host is absent or starting.
    pub(crate) async fn awaits_endpoints(
        &self,
        id: NetworkId,
        listed: &Listed,
    ) -> Result<bool, Stopped> {
        if listed.scope == Scope::Local {
            return Ok(false);
        }
        let traces = self.traces(id, listed).await?;
        let records = self.row_owners(NODES, "").await?;
        let attachments = self.row_owners(ATTACHMENTS, &id.to_string()).await?;
        // A starting node writes its attachments, then its record, and the attachments again once it has published its
        // endpoints.
        let is_starting =
            |node| attachments.get(&node).is_some_and(|it| Some(it) < records.get(&node));
        let mut others = self.db.members().await?;
        others.retain(|it| it.member.id != self.db.id() && it.state != MemberState::Left);
        Ok(others.iter().any(|it| {
            (it.state != MemberState::Alive || is_starting(it.member.id))
                && traces.may_have_endpoints(&host_id(it.member.id), RemovalIntent::Requested)
        }))
    }

    /// Returns each node that owns a row under `key`, including failed nodes, with the ID of that write.
    async fn row_owners(
        &self,
        table: &'static str,
        key: &str,
    ) -> Result<BTreeMap<NodeId, Dot>, Stopped> {
        let filter = Filter { include_failed: true, ..cluster_filter(table, Lifetime::Owner, key) };
        let rows = self.db.rows(filter).await?.into_iter();
        Ok(rows.map(|(_, row)| (row.entry.row.owner, row.entry.dot)).collect())
    }

    async fn hosts_listing(
        &self,
        table: &Table,
        id: NetworkId,
    ) -> Result<BTreeSet<HostId>, Stopped> {
        let lists = network_lists::read(&self.db, table).await?;
        Ok(lists.into_iter().filter(|it| it.1.contains(&id)).map(|it| host_id(it.0)).collect())
    }
}
