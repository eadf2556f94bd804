//! Publishes how this host uses networks, in persistent lists. From these lists, another host can tell that a network is
//! unused, even after that host has restarted and lost the rows of this host's endpoints.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netdb::Stopped;
use netnode_api::{doctor::Cause, networks::DOCKER_LABEL};
use netnode_plan::{host::planner::Locals, records::NetworkId};
use tokio::time::sleep;

use super::Endpoints;
use crate::{
    cluster::{
        network_lists,
        tables::{cluster_table, watch_when_possible},
    },
    runtime::fallbacks::Fallback,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ADVERTISE_HOST_ONLY: Fallback =
    Fallback::retried(Cause::Network, "advertise the networks that only `host_access` uses");
const ADVERTISE_OUTSIDE_DOCKER: Fallback = Fallback::retried(
    Cause::Network,
    "advertise the Docker networks that have endpoints outside Docker",
);

impl Endpoints {
    /// Lists the networks on which this host's only endpoints are for `host_access` or for device gateways. Other hosts
    /// may remove these networks.
    pub(super) async fn advertise_host_only_networks(self) -> Result<(), Stopped> {
        self.advertise(network_lists::HOST_ONLY, ADVERTISE_HOST_ONLY, host_only_networks).await
    }

    /// Lists the networks that Docker has created, and on which this host has endpoints that Docker doesn't know. Docker's
    /// own containers leave a persistent claim instead.
    pub(super) async fn advertise_uses_outside_docker(self) -> Result<(), Stopped> {
        let select = |locals: &Locals| self.used_outside_docker(locals);
        self.advertise(network_lists::OUTSIDE_DOCKER, ADVERTISE_OUTSIDE_DOCKER, select).await
    }

    /// Keeps this host's list in `table` equal to the result of `select`, until the node stops.
    async fn advertise(
        &self,
        table: &'static str,
        fallback: Fallback,
        select: impl Fn(&Locals) -> BTreeSet<NetworkId>,
    ) -> Result<(), Stopped> {
        let (table, mut snapshot) = (cluster_table(&self.db, table).await?, self.watch());
        // After a restore from a backup, this host's own later list arrives from another host, and must be corrected.
        let mut rows = watch_when_possible(&table, &self.db.id().0, fallback).await?;
        self.gate.wait_open().await?;
        loop {
            let locals = self.planning.locals();
            let networks = select(&locals);
            let is_written =
                fallback.check(network_lists::write(&self.db, &table, &networks).await).is_some();
            let is_outdated = snapshot.wait_for(|now| {
                !Arc::ptr_eq(&now.locals, &locals) && select(&now.locals) != networks
            });
            tokio::select! {
                changed = is_outdated => drop(changed.map_err(|_| Stopped)?),
                event = rows.next() => drop(event.ok_or(Stopped)?),
                () = sleep(RETRY_INTERVAL), if !is_written => {}
            }
        }
    }

    fn used_outside_docker(&self, locals: &Locals) -> BTreeSet<NetworkId> {
        let catalog = self.networks.catalog();
        let others = locals.values().filter(|it| !it.handed_over && !it.is_automatic());
        let mut networks: BTreeSet<_> = others.map(|it| it.network).collect();
        networks.retain(|id| {
            catalog.get(*id).is_some_and(|it| it.record.options.labels.contains_key(DOCKER_LABEL))
        });
        networks
    }
}

fn host_only_networks(locals: &Locals) -> BTreeSet<NetworkId> {
    let (own, others): (Vec<_>, Vec<_>) =
        locals.values().partition(|it| it.is_host_access() || it.is_device_gateway());
    let mut networks: BTreeSet<_> = own.iter().map(|it| it.network).collect();
    for local in others {
        networks.remove(&local.network);
    }
    networks
}
