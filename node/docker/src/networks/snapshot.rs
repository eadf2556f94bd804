//! Fetches the snapshots on which `netnode_lifecycle` decides.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use netnode_lifecycle::{
    cluster::{Cluster, USE_TABLES},
    docker::Container,
    ids::ClusterId,
    mirroring::is_unclaimed,
};

use crate::{
    engine::ContainerSummary, env::Env, error::Result, labels::names::compose_project, tables,
};

/// The name of the cluster's table of networks.
pub(super) const NETWORKS_TABLE: &str = "networks";

pub(super) async fn cluster(env: &Env) -> Result<Cluster> {
    // Ask first. Otherwise the first sync could end after the rows were read.
    let is_synced = tables::is_synced(env).await?;
    let (networks, projects) = (env.node.networks().await?, env.node.projects().await?);
    let own = env.local_node().await?.id.clone();
    let mut cluster = Cluster { own, is_synced, networks, projects, ..Cluster::default() };
    let mut rows = Vec::new();
    for table in USE_TABLES {
        rows.extend(tables::rows(env, table, "").await?);
    }
    let members = tables::members(env).await?;
    for row in rows {
        cluster.add_row(&row.table, &row.key.0, &row.value.0, &members);
    }
    Ok(cluster)
}

/// The unclaimed networks whose row was written by this host or by a departed host.
pub(super) async fn created_here(env: &Env, cluster: &Cluster) -> Result<BTreeSet<ClusterId>> {
    let unclaimed = cluster.networks.iter().filter(|it| is_unclaimed(cluster, it));
    let unclaimed: BTreeSet<ClusterId> = unclaimed.map(|it| it.id.as_str().into()).collect();
    if unclaimed.is_empty() {
        return Ok(unclaimed);
    }
    let rows = tables::rows(env, NETWORKS_TABLE, "").await?;
    let has_departed = tables::departure_check(env).await?;
    let written = rows.iter().filter(|it| cluster.own == it.dot.node || has_departed(&it.dot.node));
    Ok(written.filter_map(|it| unclaimed.get(&*HEXLOWER.encode(&it.key.0)).cloned()).collect())
}

pub(super) async fn containers(env: &Env) -> Result<Vec<Container>> {
    let pending = env.state.reattachments();
    let describe = |it: ContainerSummary| {
        let (project, is_running) = (compose_project(&it.labels).cloned(), it.is_running());
        let listed = it.network_settings.networks.into_iter();
        let listed = listed.flat_map(|(name, on)| [name, on.network_id]);
        // A container also needs the network to which it is about to be connected again.
        let awaited = pending.iter().filter(|pending| pending.container == it.id);
        let networks = listed.chain(awaited.map(|pending| pending.network.to_string())).collect();
        Container { project, is_running, networks }
    };
    Ok(env.engine.containers().await?.into_iter().map(describe).collect())
}
