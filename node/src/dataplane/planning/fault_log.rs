//! Logs each endpoint conflict and path fault once, with the names of the hosts involved.

use std::collections::BTreeSet;

use netdb::{NodeId, Stopped};
use netnode_plan::{
    host::{
        paths::Advice,
        planner::{Host, Planner},
    },
    records::EndpointId,
};

use super::task::Planning;
use crate::cluster::members::host_name;

/// Faults that have already been logged.
#[derive(Default)]
pub(super) struct LoggedFaults {
    conflicts: BTreeSet<(EndpointId, String)>,
    paths: Vec<Advice>,
}

impl Planning {
    /// Logs new conflicts and path faults, after looking up the names of the hosts involved.
    pub(super) async fn log_conflicts(&mut self) -> Result<(), Stopped> {
        let others = |planner: &Planner| -> BTreeSet<NodeId> {
            planner.latest().rivals.values().flatten().map(|rival| rival.node).collect()
        };
        let mut nodes = others(&self.planner);
        nodes.extend(self.paths.faults.borrow().keys().map(|path| path.node));
        if nodes.iter().any(|node| !self.planner.host().names.contains_key(node)) {
            let members = self.db.members().await?;
            let known = members.iter().map(|info| (info.member.id, host_name(info)));
            let unknown = nodes.into_iter().map(|node| (node, node.to_string()));
            let names = unknown.chain(known).collect();
            self.planner.handle_host(Host { names, ..self.planner.host().clone() });
            self.replan();
            self.publish_path_faults();
        }
        let rivals = self.planner.latest().rivals.iter();
        let current: BTreeSet<(EndpointId, String)> = rivals
            .flat_map(|(id, of)| of.iter().map(|rival| (*id, self.planner.describe(rival))))
            .collect();
        for (id, why) in current.difference(&self.logged.conflicts) {
            let name = self.planner.locals().get(id).map(|local| local.name.to_string());
            tracing::warn!(endpoint = name, %id, "endpoint conflict: {why}");
        }
        self.logged.conflicts = current;
        self.log_paths();
        Ok(())
    }

    /// Logs new and resolved path faults.
    fn log_paths(&mut self) {
        let advice = self.snapshot.borrow().paths.advice.clone();
        for fault in advice.iter().filter(|advice| !self.logged.paths.contains(advice)) {
            tracing::warn!(cause = fault.cause.name(), "{fault}");
        }
        for resolved in self.logged.paths.iter().filter(|before| !advice.contains(before)) {
            tracing::info!(cause = resolved.cause.name(), "fault resolved: {}", resolved.what);
        }
        self.logged.paths = advice;
    }
}
