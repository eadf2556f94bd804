//! Applies a container's first ingress rule to the connections that the container already has.

use std::{collections::BTreeSet, sync::Arc};

use ipnet::IpNet;
use netdb::Stopped;
use netnode_plan::{
    host::firewall::{Firewall, PortMode},
    records::EndpointId,
};

use super::Endpoints;
use crate::{
    dataplane::planning::EndpointsSnapshot,
    runtime::{fallbacks::Fallback, tasks},
};

const TRACK: Fallback = Fallback::degraded(
    "apply the ingress rules to the container's open connections",
    "restart the container to end them",
);

impl Endpoints {
    /// Examines each endpoint once it is restricted, until the node stops.
    pub(super) async fn follow_first_rules(self) -> Result<(), Stopped> {
        self.gate.wait_open().await?;
        let (mut snapshots, mut examined, mut plan) =
            (self.planning.watch(), BTreeSet::new(), None);
        loop {
            let is_new = |it: &Arc<EndpointsSnapshot>| {
                plan.as_ref().is_none_or(|plan| !Arc::ptr_eq(plan, &it.desired))
            };
            let snapshot = Arc::clone(&*snapshots.wait_for(is_new).await.map_err(|_| Stopped)?);
            let restricted = restricted(&snapshot);
            let new = &restricted - &examined;
            if !new.is_empty() {
                let applied = snapshots.wait_for(|it| it.has_settled_since(snapshot.settlements));
                applied.await.map_err(|_| Stopped)?;
                self.track_open_connections(new).await;
            }
            (examined, plan) = (restricted, Some(Arc::clone(&snapshot.desired)));
        }
    }

    /// Corrects the tracked connections of those of the endpoints that have ingress rules.
    pub(crate) async fn track_open_connections(&self, ids: BTreeSet<EndpointId>) {
        if ids.is_empty() {
            return;
        }
        let snapshot = self.planning.snapshot();
        for id in ids.intersection(&restricted(&snapshot)) {
            let Some(local) = snapshot.locals.get(id) else { continue };
            // A container that has ended has no connections.
            let Some(container) = self.container_of(local) else { continue };
            let addresses: Vec<_> = local.addresses.iter().map(IpNet::addr).collect();
            let (flows, network) = (Arc::clone(&self.flows), local.network);
            let track =
                move || flows.kernel()?.track_open_connections(network, &container, &addresses);
            TRACK.check_for(&id.to_string(), tasks::blocking(track).await);
        }
    }
}

/// The endpoints that are in their containers and have ingress rules.
fn restricted(snapshot: &EndpointsSnapshot) -> BTreeSet<EndpointId> {
    let overlays = snapshot.desired.firewalls.values().filter_map(|it| match it {
        Firewall::Overlay(access) => access.as_ref(),
        _ => None,
    });
    let ports = overlays.flat_map(|it| it.ports.iter());
    let ids = ports.filter(|(_, it)| matches!(it.mode, PortMode::Restricted(_))).map(|(id, _)| *id);
    ids.filter(|id| snapshot.locals.get(id).is_some_and(|it| !it.is_waiting())).collect()
}
