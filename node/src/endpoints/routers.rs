//! Keeps this host attached to every routed network. The host's endpoint, its *router*, carries the traffic of
//! the local containers, and lets a host without containers reach the network too.

use std::{collections::BTreeMap, time::Duration};

use netdb::Name;
use netnode_plan::{
    host::{links::HOST, planner::State, routed::router_name},
    records::{EndpointId, NetworkId, host_endpoint_name},
    tables::catalog::{Listed, Overlap},
};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};

use super::{AttachError, AttachRequest, Endpoints};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Tracks this host's attempts to attach itself to each routed network. The host's endpoint on such a network is called
/// its router.
#[derive(Debug, Default)]
pub(super) struct Routers {
    /// Prevents the background task and a container's attach from both creating a router.
    attaching: Mutex<()>,
    /// The error for each routed network to which this host failed to attach itself.
    errors: watch::Sender<BTreeMap<Name, String>>,
}

/// Why a sandbox can't be attached to a routed network.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RoutedError {
    #[error(
        "Docker containers cannot use a routed network; use a network without the routed option"
    )]
    HandOver,
    #[error(
        "every host is attached to a routed network automatically; run `netdbctl ps` to see its address"
    )]
    Host,
    #[error("the container is already attached to this routed network, as endpoint {0}")]
    Twice(Name),
    #[error(
        "{0}, which this host also routes; recreate one of the networks with a different subnet"
    )]
    Overlap(Overlap),
}

impl Endpoints {
    /// The routed networks to which this host failed to attach itself, each with the error.
    pub(crate) fn router_errors(&self) -> BTreeMap<Name, String> {
        self.routers.errors.borrow().clone()
    }

    /// Attaches and detaches routers as networks are created and removed, until the node stops.
    pub(super) async fn maintain_routers(self) {
        let (mut snapshot, mut catalog) = (self.planning.watch(), self.networks.watch());
        // A daemon without privileges only serves tables.
        if self.gate.wait_open().await.is_err() || self.planning.check_kernel().is_err() {
            return;
        }
        loop {
            snapshot.mark_unchanged();
            let networks = catalog.borrow_and_update().clone();
            let is_clean = self.detach_stale_routers().await;
            let (mut errors, mut has_routed) = (BTreeMap::new(), false);
            for (id, listed) in networks.iter().filter(|(_, listed)| listed.record.is_routed()) {
                has_routed = true;
                if let Err(error) = self.ensure_router(id, listed).await {
                    errors.insert(listed.record.name.clone(), error.to_string());
                }
            }
            let is_done = is_clean && errors.is_empty();
            self.routers.errors.send_replace(errors);
            let changed = tokio::select! {
                changed = catalog.changed() => changed,
                changed = snapshot.changed(), if is_done && has_routed => changed,
                () = sleep(RETRY_DELAY), if !is_done => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Attaches this host to a routed network, unless it is attached already.
    pub(super) async fn ensure_router(
        &self,
        id: NetworkId,
        listed: &Listed,
    ) -> Result<(), AttachError> {
        let is_attached = || self.own_routers().iter().any(|(network, _)| *network == id);
        if is_attached() {
            return Ok(());
        }
        let _attaching = self.routers.attaching.lock().await;
        if !is_attached() {
            // Check for overlapping subnets here, because the host that created the network doesn't know this host's
            // bridge networks.
            let catalog = self.networks.catalog();
            let others = catalog.iter().filter(|(other, it)| {
                it.record.driver.is_bridge() || (it.record.is_routed() && self.is_used(*other))
            });
            let subnets = others
                .flat_map(|(other, it)| it.record.subnets.iter().map(move |it| (other, it.prefix)));
            self.networks
                .check_no_overlap((id, &listed.record), subnets)
                .map_err(RoutedError::Overlap)?;
            let name = Name::new(&host_endpoint_name(self.db.id()))?;
            let request = AttachRequest::new(id.to_string(), name, HOST.into());
            let request = AttachRequest { interface: router_name(id), ..request };
            Box::pin(self.attach_to((id, listed.clone()), request)).await?;
        }
        Ok(())
    }

    /// Rejects the requests that a routed network doesn't support.
    pub(super) fn check_routed(
        &self,
        network: NetworkId,
        request: &AttachRequest,
    ) -> Result<(), RoutedError> {
        let locals = self.planning.locals();
        let sibling = locals.values().find(|it| it.network == network && it.netns == request.netns);
        match sibling {
            _ if request.hand_over => Err(RoutedError::HandOver),
            Some(_) if request.netns == HOST => Err(RoutedError::Host),
            Some(sibling) => Err(RoutedError::Twice(sibling.name.clone())),
            None => Ok(()),
        }
    }

    /// Detaches the host's own endpoints (routers) from routed networks that have been removed, or on which another
    /// endpoint has taken the router's address. Returns whether that succeeded.
    async fn detach_stale_routers(&self) -> bool {
        let (routers, catalog) = (self.own_routers(), self.networks.catalog());
        let mut is_clean = true;
        for (network, id) in routers {
            let has_lost_address = catalog.displaced(network).is_none()
                && matches!(self.planning.snapshot().states.get(&id), Some(State::Conflict(_)));
            if catalog.get(network).is_none() || has_lost_address {
                is_clean &= self.detach_by_id(network, id).await.is_ok();
            }
        }
        is_clean
    }

    fn own_routers(&self) -> Vec<(NetworkId, EndpointId)> {
        let locals = self.planning.locals();
        let routers = locals.iter().filter(|(_, local)| local.is_router());
        routers.map(|(id, local)| (local.network, *id)).collect()
    }
}
