//! Collects the host names of local sandboxes from their UTS namespaces, so that a container can resolve its
//! own host name.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use netnode_api::endpoints::check_alias;
use netnode_kernel::Sandboxes as OpenSandboxes;
use netnode_plan::host::{dns::Hostname, planner::Locals};
use netnode_runtime::tasks::spawn_blocking;

use super::servers::Sandboxes;

/// Reads host names from the open sandboxes.
#[derive(Debug)]
pub(super) struct Hostnames(pub(super) OpenSandboxes);

impl Hostnames {
    /// Returns the host names of these endpoints' sandboxes. Only sandboxes attached by PID have a host name.
    pub(super) async fn read(
        &self,
        sandboxes: &Sandboxes,
        locals: &Locals,
    ) -> BTreeMap<String, Hostname> {
        let paths = locals.values().map(|local| &local.netns);
        let paths: BTreeSet<&String> = paths.filter(|path| path.starts_with("/proc/")).collect();
        if paths.is_empty() {
            return BTreeMap::new();
        }
        let (held, paths) = (self.0.clone(), paths.into_iter().cloned().collect());
        let mut found = spawn_blocking(move || held.hostnames(paths)).await.unwrap_or_default();
        found.retain(|_, name| name != "localhost" && check_alias(name).is_ok());
        let named = locals.values().filter_map(|local| {
            let name = found.get(&local.netns)?;
            let is_first = sandboxes.get(&local.netns)?.first() == Some(&local.network);
            let addresses = local.addresses.iter().map(IpNet::addr).collect();
            is_first.then(|| (local.netns.clone(), Hostname { name: name.clone(), addresses }))
        });
        named.collect()
    }
}
