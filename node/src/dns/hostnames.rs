//! The host names of this host's sandboxes, kept up with their UTS namespaces.

use std::collections::BTreeMap;

use ipnet::IpNet;
use netnode_api::endpoints::check_alias;
use netnode_plan::{dns::Hostname, planner::Locals};
use tokio::task;

use super::served::Sandboxes;
use crate::kernel::Sandboxes as Held;

/// What was read last.
#[derive(Debug)]
pub(super) struct Hostnames {
    held: Held,
    /// By the path of each sandbox that was attached by a process; `None` if it has no name of its own.
    read: BTreeMap<String, Option<String>>,
}

impl Hostnames {
    pub(super) fn new(held: Held) -> Self {
        Self { held, read: BTreeMap::new() }
    }

    /// The host names of these sandboxes. Reads those of new ones; with `again` all, since a container may rename itself.
    pub(super) async fn of(
        &mut self,
        sandboxes: &Sandboxes,
        locals: &Locals,
        again: bool,
    ) -> BTreeMap<String, Hostname> {
        self.read.retain(|path, _| !again && sandboxes.contains_key(path));
        let is_new = |path: &&String| path.starts_with("/proc/") && !self.read.contains_key(*path);
        let new: Vec<String> = sandboxes.keys().filter(is_new).cloned().collect();
        if !new.is_empty() {
            let (held, paths) = (self.held.clone(), new.clone());
            let found = task::spawn_blocking(move || held.hostnames(paths)).await;
            let mut found = found.unwrap_or_default();
            found.retain(|_, name| name != "localhost" && check_alias(name).is_ok());
            self.read.extend(new.into_iter().map(|path| (path.clone(), found.remove(&path))));
        }
        let named = locals.values().filter_map(|local| {
            let name = self.read.get(&local.sandbox)?.as_ref()?;
            let is_first = sandboxes.get(&local.sandbox)?.first() == Some(&local.network);
            let addresses = local.addresses.iter().map(IpNet::addr).collect();
            is_first.then(|| (local.sandbox.clone(), Hostname { name: name.clone(), addresses }))
        });
        named.collect()
    }
}
