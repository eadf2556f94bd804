//! Chooses the host's rules for the ports that Docker publishes, and passes them to the planner.
//!
//! `ipv6` selects the ports whose IPv6 clients can bypass Docker's proxy, and `guard` closes the others. This module also
//! finds the containers that need rules to reach each other's ports while that proxy is off.

mod guard;
mod ipv6;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use netnode_api::doctor::Cause;
use netnode_docker::Inventory;
use netnode_kernel::{Sandboxes, docker_gateway, docker_lacks_proxy};
use netnode_plan::{
    host::{
        firewall::HairpinPeers,
        planner::{DockerGateway, DockerPortRules, Local, Locals},
    },
    records::NetworkId,
};
use tokio::time::{Instant, sleep_until};

use self::ipv6::{Candidate, Selector};
pub(crate) use self::ipv6::{Obstacle, Proxied};
use super::Endpoints;
use crate::{
    dataplane::planning::Command,
    runtime::{
        fallbacks::Fallback,
        tasks,
        timers::{Retry, next_poll},
    },
};

/// The limits of the interval at which containers are examined. The kernel doesn't announce a new listener, and most
/// servers listen soon after their containers start, so the interval grows with the time since the last change.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(5);
const AGE_PER_INTERVAL: u32 = 20;

const FIND_PEERS: Fallback = Fallback::note(
    Cause::Port,
    "find the containers on Docker's gateway bridge",
    "new containers may not reach each other's published ports, and netnode keeps trying",
);

/// The containers that the rules concern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Containers {
    candidates: Vec<Candidate>,
    /// The guarded ports of the containers that have no gateway link with IPv6.
    unlinked: Vec<Proxied>,
    /// The sandboxes on each network on which a container has published ports.
    networks: BTreeMap<NetworkId, BTreeSet<String>>,
}

/// What earlier examinations of the kernel have found.
#[derive(Default)]
struct Observer {
    selector: Selector,
    gateway: DockerGateway,
}

impl Endpoints {
    /// Spawns the task that maintains the host's rules for Docker's published ports.
    pub(crate) fn add_rules_for_docker_ports(&self, inventory: Inventory) {
        tasks::stateless("the rules for Docker's ports", &(self.clone(), inventory), follow);
    }
}

async fn follow((endpoints, inventory): (Endpoints, Inventory)) -> Option<()> {
    wait_for_inventory(&endpoints.planning.locals(), &inventory).await;
    let mut snapshot = endpoints.planning.watch();
    let (mut listing, mut ports) = (inventory.subscribe(), inventory.ports_version());
    let (mut observer, mut sent) = (Observer::default(), None);
    let (mut containers, mut changed_at, mut due) = (Containers::default(), Instant::now(), None);
    loop {
        let locals = endpoints.planning.locals();
        endpoints.update_guarded_ports(&locals, &inventory).await;
        let current = Containers::of(&locals, &inventory);
        if current != containers {
            (containers, changed_at, due) = (current.clone(), Instant::now(), Some(Instant::now()));
        }
        if sent.is_none() || due.is_some_and(|due| due <= Instant::now()) {
            let sandboxes = endpoints.sandboxes();
            let (rules, proxied);
            (rules, proxied, observer) = tasks::blocking(move || {
                let (direct, proxied) =
                    observer.selector.select(&sandboxes, &current.candidates, current.unlinked);
                let hairpin = observer.hairpin_peers(&sandboxes, &current.networks);
                (DockerPortRules { direct, hairpin }, proxied, observer)
            })
            .await;
            let interval =
                (changed_at.elapsed() / AGE_PER_INTERVAL).clamp(MIN_INTERVAL, MAX_INTERVAL);
            let is_idle = containers.candidates.is_empty() && observer.gateway.sandboxes.is_empty();
            due = (!is_idle).then(|| next_poll(interval));
            endpoints.proxied.send_replace(proxied);
            if sent.as_ref() != Some(&rules) {
                sent = Some(rules.clone());
                endpoints.planning.send(Command::DockerPortRules(rules)).await.ok()?;
            }
        }
        let is_due = async {
            match due {
                Some(due) => sleep_until(due).await,
                None => pending().await,
            }
        };
        let new_locals =
            async { snapshot.wait_for(|it| !Arc::ptr_eq(&it.locals, &locals)).await.map(drop) };
        tokio::select! {
            changed = new_locals => changed.ok()?,
            changed = listing.changed() => changed.ok()?,
            changed = ports.changed() => changed.ok()?,
            () = is_due => {}
        }
    }
}

/// Waits until the plugin has loaded the containers that may have rules from before netnode's start.
async fn wait_for_inventory(locals: &Locals, inventory: &Inventory) {
    let keys =
        || locals.values().filter(|it| it.has_ipv6_exit()).filter_map(|it| it.key.as_deref());
    let is_known = |key| inventory.read().resolver([key].into_iter()).is_some();
    let mut retry = Retry::every(MIN_INTERVAL).within(MAX_INTERVAL);
    while retry.next().await && !keys().all(is_known) {}
}

impl Containers {
    fn of(locals: &Locals, inventory: &Inventory) -> Self {
        let (index, mut all, mut served) = (inventory.read(), Self::default(), BTreeSet::new());
        for (id, local) in locals.iter().filter(|(_, it)| it.handed_over && !it.is_waiting()) {
            let Some(key) = &local.key else { continue };
            // Another endpoint of the container may have the gateway link.
            let has_link = |it: &Local| it.netns == local.netns && it.has_ipv6_exit();
            if local.has_ipv6_exit() {
                all.candidates.extend(Candidate::new(*id, local, index.ipv6_ports(key)));
            } else if local.hides_ipv6_clients() && !locals.values().any(has_link) {
                all.unlinked.extend(Proxied::without_link(local));
            }
            all.networks.entry(local.network).or_default().insert(local.netns.clone());
            served.extend((!index.other_paths(key).0.is_empty()).then_some(local.network));
        }
        all.networks.retain(|network, _| served.contains(network));
        all
    }
}

impl Observer {
    /// Finds the addresses that each network's containers have on Docker's gateway bridge, if Docker runs without its
    /// proxy. Blocks the thread.
    fn hairpin_peers(
        &mut self,
        sandboxes: &Sandboxes,
        networks: &BTreeMap<NetworkId, BTreeSet<String>>,
    ) -> HairpinPeers {
        if networks.is_empty() || !docker_lacks_proxy() {
            self.gateway = DockerGateway::default();
            return HairpinPeers::new();
        }
        let paths = networks.values().flatten().map(String::as_str).collect();
        if let Some(found) = FIND_PEERS.check(docker_gateway(sandboxes, &paths, &self.gateway)) {
            self.gateway = found;
        }
        let peers = |(network, paths): (&NetworkId, &BTreeSet<String>)| {
            let ports = paths.iter().filter_map(|path| self.gateway.sandboxes.get(path)?.as_ref());
            let v4 = |at: &IpAddr| if let IpAddr::V4(at) = at { Some(*at) } else { None };
            let addresses: BTreeSet<_> =
                ports.flat_map(|it| &it.addresses).filter_map(v4).collect();
            (!addresses.is_empty()).then_some((*network, addresses))
        };
        networks.iter().filter_map(peers).collect()
    }
}
