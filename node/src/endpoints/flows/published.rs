//! Counts the traffic of published ports. That traffic crosses no bridge of the container's networks, and Docker
//! forwards its own `ports:` to an address that netnode doesn't know, so the counters are in the containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use netnode_kernel::{FlowCounter, Sandboxes};
use netnode_plan::{
    host::{
        planner::{Local, Locals},
        publish::Published,
    },
    records::NetworkId,
    tables::services::Services,
};

use super::{Counts, read_increase};

/// The number of a container's port mappings that are counted. Each one adds rules that every packet passes.
const MAX_MAPPINGS: usize = 16;

/// The counters of the containers that publish ports, by the path of the container's namespace.
#[derive(Default)]
pub(super) struct PublishedCounters(BTreeMap<String, ContainerCounter>);

struct ContainerCounter {
    counter: FlowCounter,
    ports: Vec<Published>,
    before: Counts,
}

impl PublishedCounters {
    /// Adds the traffic since the previous call to `counted`, as traffic between the unspecified address and one of each
    /// container's endpoints. Blocks the thread.
    pub(super) fn read(
        &mut self,
        locals: &Locals,
        services: &Services,
        sandboxes: &Sandboxes,
        counted: &mut BTreeMap<NetworkId, Counts>,
    ) {
        let mut containers = BTreeMap::<&String, Vec<&Local>>::new();
        for local in locals.values() {
            containers.entry(&local.netns).or_default().push(local);
        }
        let mut previous = std::mem::take(&mut self.0);
        for (netns, endpoints) in containers {
            let ports = container_ports(&endpoints, services);
            let namespace = sandboxes.find(netns).ok();
            let Some(namespace) = namespace.filter(|it| !ports.is_empty() && !it.is_hosts()) else {
                continue;
            };
            let kept = previous
                .remove(netns)
                .filter(|it| it.ports == ports && it.counter.is_in(&namespace));
            // A container may exit at any time. After a failure, the next call starts a new counter.
            let start = || {
                let fresh = FlowCounter::start_published(&namespace, &ports).ok()?;
                Some(ContainerCounter { counter: fresh, ports, before: Counts::new() })
            };
            let Some(mut own) = kept.or_else(start) else { continue };
            let Ok(counts) = read_increase(&mut own.counter, &mut own.before) else { continue };
            add_counts(&endpoints, counts, counted);
            self.0.insert(netns.clone(), own);
        }
    }
}

/// Returns one mapping for each of a container's own ports that is published.
fn container_ports(endpoints: &[&Local], services: &Services) -> Vec<Published> {
    let all = endpoints.iter().flat_map(|local| {
        let service = local.backend.as_ref().and_then(|it| services.named(&it.service));
        let of_service = service.into_iter().flat_map(|(_, it)| &it.record.ports);
        let own = local.published.iter().chain(&local.docker_ports.published);
        own.cloned().chain(of_service.map(|it| Published::from(*it)))
    });
    let mut seen = BTreeSet::new();
    all.filter(|it| seen.insert((it.front.protocol, it.to))).take(MAX_MAPPINGS).collect()
}

/// Attributes a container's counts to its endpoint in a service, or else to its first endpoint.
fn add_counts(endpoints: &[&Local], counts: Counts, counted: &mut BTreeMap<NetworkId, Counts>) {
    let Some(local) = endpoints.iter().min_by_key(|it| it.backend.is_none()) else { return };
    let Some(own) = local.addresses.first().map(ipnet::IpNet::addr) else { return };
    // The clients of these addresses are the container itself and its neighbours, which the network's bridge counts.
    let is_inside = |at: IpAddr| at.is_loopback() || endpoints.iter().any(|it| it.has_address(at));
    for ((from, to), count) in counts {
        if !is_inside(from) && !is_inside(to) {
            let pair = if from.is_unspecified() { (from, own) } else { (own, to) };
            let sum = counted.entry(local.network).or_default().entry(pair).or_default();
            sum.bytes += count.bytes;
            sum.opened += count.opened;
        }
    }
}
