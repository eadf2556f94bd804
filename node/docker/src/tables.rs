//! The plugin's rows in the cluster's own scope. Each has the key `SUBJECT/NODE`, and outlives restarts of its node.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::{
    Payload,
    client::ClientError,
    node::MemberState,
    rows::{Lifetime, Operation, Row, RowQuery, Write},
};
use tokio::{sync::Notify, time::sleep};

use crate::{CallError, Plugin, driver::ignore_unknown};

/// The cluster's own scope of tables.
pub(crate) const SCOPE: &str = "_cluster";
/// Pause before a watch is opened again.
const RETRY: Duration = Duration::from_secs(1);

impl Plugin {
    /// Signals every change of a table, for ever.
    pub(crate) async fn watch(&self, table: &str, changed: &Notify) {
        loop {
            if let Ok(mut events) = self.node.watch(&query(table, "")).await {
                while let Ok(Some(_)) = events.next().await {
                    changed.notify_one();
                }
            }
            sleep(RETRY).await;
        }
    }

    pub(crate) async fn rows(&self, table: &str, prefix: &str) -> Result<Vec<Row>, CallError> {
        Ok(self.node.rows(&query(table, prefix)).await?.collect().await?)
    }

    pub(crate) async fn write(
        &self,
        table: &str,
        (subject, node): (&str, &str),
        operation: Operation,
        value: Option<Vec<u8>>,
    ) -> Result<(), ClientError> {
        let write = Write {
            network: SCOPE.to_owned(),
            table: table.to_owned(),
            lifetime: Lifetime::Cluster,
            operation,
            key: Payload(format!("{subject}/{node}").into_bytes()),
            value: value.map(Payload),
        };
        self.node.write(&write).await.map(|_| ())
    }

    pub(crate) async fn delete(
        &self,
        table: &str,
        subject: &str,
        node: &str,
    ) -> Result<(), CallError> {
        ignore_unknown(self.write(table, (subject, node), Operation::Delete, None).await)
    }

    /// Whether the cluster's own scope holds what the other nodes hold.
    pub(crate) async fn is_synced(&self) -> Result<bool, CallError> {
        let scopes = self.node.scopes().await?.attached;
        Ok(scopes.iter().any(|scope| scope.name == SCOPE && scope.synced))
    }

    /// Tells whether a node has left the cluster or was given up: others delete its rows. Ask after the rows were read, or
    /// a node that has just joined would count as gone.
    pub(crate) async fn is_former(&self) -> Result<impl Fn(&str) -> bool, CallError> {
        let is_synced = self.is_synced().await?;
        let members = self.node.members().await?.into_iter();
        let members = members.filter(|member| member.state != MemberState::Left);
        let members: BTreeSet<String> = members.map(|member| member.id).collect();
        Ok(move |node: &str| is_synced && !members.contains(node))
    }
}

fn query(table: &str, prefix: &str) -> RowQuery {
    RowQuery {
        network: Some(SCOPE.to_owned()),
        table: Some(table.to_owned()),
        lifetime: Some(Lifetime::Cluster),
        prefix: Some(prefix.to_owned()).filter(|prefix| !prefix.is_empty()),
        ..RowQuery::default()
    }
}
