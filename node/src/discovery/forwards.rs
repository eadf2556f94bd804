//! Redirects a reverse proxy's connections from a container that has just gone to the remaining replicas, by treating
//! the container's address as a virtual IP in the proxy's network namespace.
//!
//! Only readers of the Docker socket that follow events count as proxies. Prometheus polls, and must not scrape one
//! replica in place of another.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb::Stopped;
use netnode_docker::{
    Listing,
    discovery::{Departures, Forward},
};
use netnode_plan::{
    host::{
        lb::{Kept, Spread},
        planner::{Forwards, Locals},
    },
    records::EndpointId,
};
use tokio::{sync::watch, time::Instant};

use super::{Snapshot, cluster_network};
use crate::{
    dataplane::planning::{Command, PlanningClient},
    endpoints::Endpoints,
};

/// Tracks the containers that have recently disappeared from each proxy's view.
pub(super) struct Forwarder {
    planning: PlanningClient,
    followers: watch::Sender<BTreeSet<String>>,
    departures: BTreeMap<String, Departures>,
    /// The most recent container lists that were served to proxies. They are compared with the next lists to find
    /// containers that have disappeared.
    last: Arc<Snapshot>,
    sent: Forwards,
}

impl Forwarder {
    pub(super) fn new(endpoints: &Endpoints, followers: watch::Sender<BTreeSet<String>>) -> Self {
        let (departures, last, sent) = Default::default();
        Self { planning: endpoints.planning.clone(), followers, departures, last, sent }
    }

    /// Tells the planner which addresses of departed containers to redirect. Returns the time at which the next
    /// redirect expires.
    pub(super) async fn update(
        &mut self,
        listing: &Listing,
        snapshot: Option<&Arc<Snapshot>>,
    ) -> Result<Option<Instant>, Stopped> {
        let before = Arc::clone(&self.last);
        self.last = Arc::clone(snapshot.unwrap_or(&before));
        let readers = &self.last.readers;
        self.followers.send_modify(|ids| ids.retain(|id| readers.contains_key(id)));
        self.departures.retain(|id, _| readers.contains_key(id));
        let (now, locals) = (Instant::now().into_std(), self.planning.locals());
        let mut forwards = Forwards::new();
        for id in self.followers.borrow().iter() {
            let Some((before, view)) = before.readers.get(id).zip(readers.get(id)) else {
                continue;
            };
            let departures = self.departures.entry(id.clone()).or_default();
            for Forward { network, address, to, kept } in departures.update(before, view, now) {
                let Some(endpoint) = endpoint_of(id, &network, listing, &locals) else { continue };
                let weights = to.into_iter().map(|at| (at, 1)).collect();
                let spread = Spread::new(
                    &[],
                    &weights,
                    kept.into_iter().map(|at| (at, Kept::All)).collect(),
                );
                forwards.entry(endpoint).or_default().insert(address, spread);
            }
        }
        if forwards != self.sent {
            self.sent.clone_from(&forwards);
            self.planning.send(Command::Forwards(forwards)).await?;
        }
        Ok(self
            .departures
            .values()
            .filter_map(|it| it.next_change(now))
            .min()
            .map(Instant::from_std))
    }
}

/// Returns the endpoint through which a container that mounts the read-only Docker socket is attached to a network.
fn endpoint_of(
    reader: &str,
    network: &str,
    listing: &Listing,
    locals: &Locals,
) -> Option<EndpointId> {
    let placement = listing.placement_of(listing.containers.get(reader)?);
    let found = if placement.mode == "host" {
        let network = cluster_network(listing, network)?;
        locals.iter().find(|(_, it)| it.network == network && it.is_host_access())
    } else {
        let key = placement.networks.get(network)?.endpoint_key.as_ref()?;
        locals.iter().find(|(_, it)| it.key.as_ref() == Some(key))
    };
    found.map(|(id, _)| *id)
}
