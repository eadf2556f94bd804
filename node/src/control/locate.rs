//! Points the user to the right host when a request names an endpoint of another host.
//!
//! Must never query other hosts: runtimes often name endpoints that are gone, and need the error immediately.

use std::collections::BTreeSet;

use netdb::{Name, NodeId};
use netnode_api::error::{Code, Problem};

use super::{Control, names::Names, problem::ApiError};
use crate::cluster::members::host_list;

impl Control {
    /// If an endpoint is not found on this host, but the replicated tables list it on another host, replaces the "not
    /// found" error with an error that names that host.
    pub(super) async fn with_host_hint<T>(
        &self,
        endpoint: &str,
        result: Result<T, impl Into<ApiError>>,
    ) -> Result<T, ApiError> {
        match result.map_err(Into::into) {
            Err(ApiError(problem)) if problem.code == Code::NotFound => {
                Err(self.wrong_host_problem(endpoint).await.unwrap_or(problem).into())
            }
            other => other,
        }
    }

    async fn wrong_host_problem(&self, endpoint: &str) -> Option<Problem> {
        let name = Name::new(endpoint).ok()?;
        let tables = self.networks.tables().latest().await.ok()?;
        let mut hosts = BTreeSet::<NodeId>::new();
        for (_, rows) in tables.iter() {
            let named = rows.records().filter(|(_, record)| record.name == name);
            hosts.extend(named.map(|(place, _)| place.0));
        }
        if hosts.is_empty() || hosts.contains(&self.db.id()) {
            return None;
        }
        let names = Names::load(&self.db).await.ok()?;
        let place = if hosts.len() == 1 { "that host" } else { "one of those hosts" };
        let hosts = host_list(hosts.iter().map(|id| names.name_or_short_id(*id)));
        let problem = Problem::new(Code::NotFound, format!("endpoint {name} is on {hosts}"));
        Some(problem.with_hint(format!("run this command on {place}")))
    }
}
