//! When a container disappears, forwards a proxy's connections to that container's replicas instead.
//!
//! Traefik applies a change up to 2 s late. Its connections to an address that no longer exists would hang instead of
//! failing, so even its retries wouldn't help.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{Container, Description, View, labels::are_replicas};

/// How long connections to a departed container's address are forwarded to its replicas.
const FORWARD_TIME: Duration = Duration::from_secs(5);
/// How long a proxy may keep an idle connection that was forwarded. Traefik's default is 90 s.
const IDLE_CONNECTION_TIME: Duration = Duration::from_mins(2);
/// The maximum number of departed addresses that are forwarded for one proxy. Further addresses are not forwarded.
const MAX_DEPARTURES: usize = 1024;

/// The addresses of the containers that have disappeared from one proxy's view, each with the name of its network.
#[derive(Debug, Default)]
pub struct Departures(BTreeMap<(String, IpAddr), Departure>);

#[derive(Debug)]
struct Departure {
    container: Arc<Description>,
    /// The time at which the address disappeared from the view or, if it has returned, reappeared.
    since: Instant,
    has_returned: bool,
    /// The addresses of the replicas to which connections for the departed container may have been forwarded.
    replicas: BTreeSet<IpAddr>,
}

/// A rule that redirects a proxy's connections from a departed container's address to its replicas. The address acts as
/// a virtual IP in the proxy's network namespace.
#[derive(Debug, PartialEq, Eq)]
pub struct Forward {
    /// The network's name in Docker.
    pub network: String,
    /// The address of the container that has gone.
    pub address: IpAddr,
    /// The destinations of new connections. If there are none, connections are refused.
    pub to: BTreeSet<IpAddr>,
    /// The replicas whose already forwarded connections stay open. Forwarded connections to any other address are
    /// terminated.
    pub kept: BTreeSet<IpAddr>,
}

impl Departures {
    /// Compares the proxy's previous and current container lists to find departed containers, and returns the
    /// forwarding rules that should be in effect at `now`.
    pub fn update(&mut self, before: &View, view: &View, now: Instant) -> Vec<Forward> {
        let current = routed_addresses(view);
        for (key, container) in routed_addresses(before) {
            if !current.contains_key(&key) && self.0.len() < MAX_DEPARTURES {
                let (container, replicas) = (Arc::clone(container), BTreeSet::new());
                let departure = Departure { container, since: now, has_returned: false, replicas };
                self.0.insert((key.0.clone(), key.1), departure);
            }
        }
        let mut forwards = Vec::new();
        self.0.retain(|(network, address), departure| {
            if !departure.has_returned && current.contains_key(&(network, *address)) {
                (departure.since, departure.has_returned) = (now, true);
            }
            let age = now.duration_since(departure.since);
            if age < FORWARD_TIME {
                forwards.extend(departure.forward((network, *address), view));
                return true;
            }
            !departure.has_returned && !departure.replicas.is_empty() && age < IDLE_CONNECTION_TIME
        });
        forwards
    }

    /// The next time at which a forwarding rule expires, so that [`Self::update`] must be called even if the container
    /// list hasn't changed.
    pub fn next_change(&self, now: Instant) -> Option<Instant> {
        self.0.values().map(|it| it.since + FORWARD_TIME).filter(|end| *end > now).min()
    }
}

impl Departure {
    fn forward(&mut self, (network, address): (&String, IpAddr), view: &View) -> Option<Forward> {
        let forward = |to, kept| Forward { network: network.clone(), address, to, kept };
        if self.has_returned {
            // The departed container's address is in use again, so terminate the connections that were forwarded to
            // replicas. Otherwise the proxy would keep reusing them, and never reach the container at that address.
            return (!self.replicas.is_empty()).then(|| forward([address].into(), BTreeSet::new()));
        }
        let replicas = routed(view).filter(|it| are_replicas(&it.description, &self.container));
        let to = replicas.filter_map(|it| it.placement.networks.get(network));
        let to = to.flat_map(|on| &on.addresses).filter(|it| it.is_ipv4() == address.is_ipv4());
        let to: BTreeSet<IpAddr> = to.copied().collect();
        self.replicas.extend(&to);
        // If there is no replica to forward to, a rule would refuse connections, so create it only once the container
        // is completely gone. An earlier rule would also end the requests that the container is still answering.
        let is_needed = !to.is_empty() || !view.addresses.contains(&address);
        is_needed.then(|| forward(to, self.replicas.clone()))
    }
}

/// The containers that a proxy sends requests to.
fn routed(view: &View) -> impl Iterator<Item = &Container> {
    view.containers.values().filter(|it| it.description.is_ready() && it.description.is_labelled())
}

fn routed_addresses(view: &View) -> BTreeMap<(&String, IpAddr), &Arc<Description>> {
    routed(view).flat_map(|it| it.placement.addresses().map(|key| (key, &it.description))).collect()
}
