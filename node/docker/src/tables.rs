//! Reads and writes the plugin's rows in the cluster-wide scope. Each row has the key `SUBJECT/NODE` and
//! survives restarts of its node.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use netnode_api::{
    node::MemberState,
    rows::{Lifetime, Row, RowQuery},
};
use netnode_lifecycle::ids::HostId;
use serde::Serialize;
use tokio::{sync::Notify, time::sleep};

use crate::{engine::EngineError, env::Env, error::Result};

/// The gossip scope that every node replicates.
const CLUSTER_SCOPE: &str = "_cluster";
/// The delay before a watch is reopened.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Notifies `changed` whenever one of the tables changes. Never returns.
pub(crate) async fn watch(env: &Env, tables: &[&str], changed: &Notify) {
    join_all(tables.iter().map(|table| watch_table(env, table, changed))).await;
}

async fn watch_table(env: &Env, table: &str, changed: &Notify) {
    loop {
        if let Ok(mut events) = env.node.watch(&query(table, "")).await {
            while let Ok(Some(_)) = events.next().await {
                changed.notify_one();
            }
        }
        sleep(WATCH_RETRY_DELAY).await;
    }
}

pub(crate) async fn rows(env: &Env, table: &str, prefix: &str) -> Result<Vec<Row>> {
    Ok(env.node.rows(&query(table, prefix)).await?.collect().await?)
}

pub(crate) async fn has_rows(env: &Env, table: &str) -> Result<bool> {
    Ok(env.node.rows(&query(table, "")).await?.next().await?.is_some())
}

/// Writes this node's row about `subject`.
pub(crate) async fn put(env: &Env, table: &str, subject: &str, row: &impl Serialize) -> Result<()> {
    let value = serde_json::to_vec(row).map_err(EngineError::from)?;
    Ok(env.node.set_host_row(table, subject, &env.local_node().await?.id, Some(value)).await?)
}

pub(crate) async fn delete(env: &Env, table: &str, subject: &str, node: &str) -> Result<()> {
    Ok(env.node.set_host_row(table, subject, node, None).await?)
}

/// Whether this node's replica of the cluster-wide scope is in sync.
pub(crate) async fn is_synced(env: &Env) -> Result<bool> {
    let scopes = env.node.scopes().await?.attached;
    Ok(scopes.iter().any(|scope| scope.name == CLUSTER_SCOPE && scope.synced))
}

/// Returns a predicate that tells whether a node has left the cluster or expired, in which case the remaining nodes
/// delete its rows. Call this after reading the rows. Otherwise a node that joins in between would count as departed.
pub(crate) async fn departure_check(env: &Env) -> Result<impl Fn(&str) -> bool> {
    let (is_synced, members) = (is_synced(env).await?, members(env).await?);
    Ok(move |node: &str| is_synced && !members.contains(node))
}

/// The hosts that have not left the cluster or expired.
pub(crate) async fn members(env: &Env) -> Result<BTreeSet<HostId>> {
    let members = env.node.members().await?.into_iter();
    Ok(members.filter(|it| it.state != MemberState::Left).map(|it| it.id.as_str().into()).collect())
}

/// The name of an unreachable host among `nodes`.
pub(crate) async fn absent_host(env: &Env, nodes: &[String]) -> Result<Option<String>> {
    let mut hosts = env.node.members().await?.into_iter().filter(|it| nodes.contains(&it.id));
    Ok(hosts
        .find(|it| !matches!(it.state, MemberState::Alive | MemberState::Left))
        .map(|it| it.name.unwrap_or(it.id)))
}

fn query(table: &str, prefix: &str) -> RowQuery {
    RowQuery {
        network: Some(CLUSTER_SCOPE.to_owned()),
        table: Some(table.to_owned()),
        lifetime: Some(Lifetime::Cluster),
        prefix: Some(prefix.to_owned()).filter(|prefix| !prefix.is_empty()),
        ..RowQuery::default()
    }
}
