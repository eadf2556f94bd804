//! Publishes the networks that Docker has created, and on which this host has endpoints that Docker doesn't know.
//!
//! Docker's own containers leave a persistent claim. With this list, another host can therefore tell that such a network
//! is unused, even after that host has restarted and lost the rows of this host's endpoints.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netdb::Stopped;
use netnode_api::{doctor::Cause, networks::DOCKER_LABEL};
use netnode_plan::{host::planner::Locals, records::NetworkId};
use tokio::time::sleep;

use super::Endpoints;
use crate::{
    cluster::{network_lists, tables::cluster_table},
    runtime::fallbacks::Fallback,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ADVERTISE: Fallback = Fallback::retried(
    Cause::Network,
    "advertise the Docker networks that have endpoints outside Docker",
);

impl Endpoints {
    /// Keeps the list up to date until the node stops.
    pub(super) async fn advertise_uses_outside_docker(self) -> Result<(), Stopped> {
        let table = cluster_table(&self.db, network_lists::OUTSIDE_DOCKER).await?;
        let mut snapshot = self.watch();
        self.gate.wait_open().await?;
        loop {
            let locals = self.planning.locals();
            let networks = self.used_outside_docker(&locals);
            let is_written =
                ADVERTISE.check(network_lists::write(&self.db, &table, &networks).await).is_some();
            let is_outdated = snapshot.wait_for(|now| {
                !Arc::ptr_eq(&now.locals, &locals)
                    && self.used_outside_docker(&now.locals) != networks
            });
            tokio::select! {
                changed = is_outdated => drop(changed.map_err(|_| Stopped)?),
                () = sleep(RETRY_INTERVAL), if !is_written => {}
            }
        }
    }

    fn used_outside_docker(&self, locals: &Locals) -> BTreeSet<NetworkId> {
        let catalog = self.networks.catalog();
        let others = locals.values().filter(|it| {
            !it.handed_over && !it.is_router() && !it.is_host_access() && !it.is_device_gateway()
        });
        let mut networks: BTreeSet<_> = others.map(|it| it.network).collect();
        networks.retain(|id| {
            catalog.get(*id).is_some_and(|it| it.record.options.labels.contains_key(DOCKER_LABEL))
        });
        networks
    }
}
