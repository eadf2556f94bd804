//! The containers of this host's engine, shared in memory with netnode's resolver, its published ports and the
//! read-only Docker API.
//!
//! | module | purpose |
//! | --- | --- |
//! | `described` | the model of one container |
//! | `file` | keeps the descriptions over a restart of netnode |
//! | `port_facts` | the facts that limit the addresses of service ports |
//! | `guarded` | the ports whose IPv6 clients must not reach Docker's proxy |
//! | `projects` | finds the containers and placed services of a Compose project by name |
//! | `resolve` | resolves a name in the order that Docker uses |

mod described;
mod file;
mod guarded;
mod listing;
mod port_facts;
mod projects;
mod resolve;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
    time::Duration,
};

pub use described::{BoundRange, LocalContainer};
pub(crate) use described::{bound_ports, docker_ports};
pub use listing::Listing;
use netnode_api::{compose::Projects, services::PublishedPort};
use netnode_lifecycle::docker::EngineNetwork;
pub use port_facts::{BindAnswer, PortFacts};
pub use resolve::{Resolution, Resolver};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use crate::{
    discovery::{Attachment, LocalNetwork},
    engine::{ContainerSummary, DefaultsCache},
};

/// The longest time that a starting container waits for netnode to release its ports.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// A shared handle to the list of local Docker containers.
#[derive(Clone, Debug, Default)]
pub struct Inventory(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    index: RwLock<Index>,
    /// Shares those entries of `index` that were inspected since connecting to Docker.
    listing: watch::Sender<Listing>,
    /// Notified when the inventory needs to be saved.
    needs_save: Notify,
    /// Incremented whenever the ports that Docker publishes change.
    ports_version: watch::Sender<u64>,
    /// The latest `ports_version` that netnode has acted on, by releasing the host ports that Docker needs to bind.
    released_version: watch::Sender<u64>,
    defaults: DefaultsCache,
    port_facts: watch::Sender<PortFacts>,
}

/// A consistent view of the inventory.
#[derive(Debug, Default)]
pub struct Index {
    containers: BTreeMap<String, Arc<LocalContainer>>,
    /// The container of each endpoint key.
    by_endpoint: BTreeMap<String, String>,
    /// Container IDs by DNS name, for networks that Docker manages.
    by_name: BTreeMap<String, BTreeSet<String>>,
    /// The IDs of the containers that withhold names.
    copies: BTreeSet<String>,
    /// The service name of each newly created container that has not been inspected yet, by container ID. Docker
    /// doesn't answer an inspection while the container starts.
    created: BTreeMap<String, String>,
    by_project: projects::ProjectIndex,
    placed: projects::PlacedServices,
    is_connected: bool,
    /// Containers not yet inspected since connecting to Docker; `None` until Docker has listed its
    /// containers.
    uninspected: Option<BTreeSet<String>>,
}

/// A port that Docker publishes for a container, with `ports:` or `-p`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerPort {
    /// The name of the container's service.
    pub service: String,
    /// The published port. `None` if the container is new and its ports are not known yet, so that it may need any
    /// port.
    pub port: Option<PublishedPort>,
}

impl Inventory {
    /// Locks the inventory for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.0.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to the containers and networks that the running Docker has confirmed.
    pub fn subscribe(&self) -> watch::Receiver<Listing> {
        self.0.listing.subscribe()
    }

    /// The running engine's defaults for new networks.
    pub(crate) fn defaults(&self) -> &DefaultsCache {
        &self.0.defaults
    }

    /// A number that grows whenever [`Index::ports`] changes.
    pub fn ports_version(&self) -> watch::Receiver<u64> {
        self.0.ports_version.subscribe()
    }

    /// Reports that netnode has released the ports that Docker needs, as of this value of `ports_version`.
    pub fn set_released(&self, version: u64) {
        self.0.released_version.send_replace(version);
    }

    /// Replaces the description of a container; `None` removes it.
    pub(crate) fn put(&self, id: &str, described: Option<LocalContainer>) {
        let described = described.map(Arc::new);
        self.change(|index| index.put(id, described.clone()));
        self.0.listing.send_if_modified(|listing| {
            let is_new = listing.containers.remove(id) != described;
            listing.containers.extend(described.map(|it| (id.to_owned(), it)));
            is_new
        });
    }

    /// Stops the listing from waiting for a container, even if its inspection failed. An incomplete listing would hide
    /// all other containers.
    pub(crate) fn mark_inspected(&self, id: &str) {
        self.0.listing.send_if_modified(|listing| {
            listing.uninspected.as_mut().is_some_and(|ids| ids.remove(id) && ids.is_empty())
        });
    }

    /// Replaces the networks. `cluster_id` takes a Docker network ID.
    pub(crate) fn set_networks(
        &self,
        all: &[EngineNetwork],
        cluster_id: impl Fn(&str) -> Option<String>,
    ) {
        let networks = all.iter().map(|EngineNetwork { id, driver, spec, .. }| {
            let network = LocalNetwork {
                id: id.to_string(),
                cluster_id: cluster_id(id),
                driver: driver.clone(),
                is_internal: spec.internal,
                labels: spec.labels.clone(),
            };
            (spec.name.clone(), network)
        });
        let networks = Arc::new(networks.collect());
        self.0.listing.send_if_modified(|listing| {
            let is_new = !listing.has_networks || listing.networks != networks;
            (listing.networks, listing.has_networks) = (networks, true);
            is_new
        });
    }

    /// Replaces the services of the projects that are placed on this host.
    pub(crate) fn set_placed(&self, projects: &Projects) {
        self.change(|index| {
            index.placed = projects::PlacedServices::new(projects);
            false
        });
    }

    /// Records that the engine has created a container of a service.
    pub(crate) fn record_created(&self, id: &str, service: String) {
        self.change(|index| index.created.insert(id.to_owned(), service).is_none());
    }

    /// Stores the result of inspecting a new container, unless a more recent entry already exists.
    pub(crate) fn add(&self, id: &str, described: Option<LocalContainer>) {
        let described = described.map(Arc::new);
        if let Some(new) = described.clone() {
            self.0.listing.send_modify(|listing| {
                listing.containers.entry(id.to_owned()).or_insert(new);
            });
        }
        self.change(|index| {
            let was_announced = index.created.remove(id).is_some();
            (!index.containers.contains_key(id) && index.put(id, described)) || was_announced
        });
    }

    /// Waits until netnode has released the ports that Docker may need.
    pub(crate) async fn wait_for_port_release(&self) {
        let version = *self.0.ports_version.borrow();
        let mut released = self.0.released_version.subscribe();
        // Continue after the timeout. If a port is still in use, Docker reports that itself.
        let _ = timeout(RELEASE_TIMEOUT, released.wait_for(|released| *released >= version)).await;
    }

    /// Records whether the event stream is open. Entries are kept on disconnection, because containers may
    /// outlive Docker, but they leave the listing.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        self.0.defaults.forget();
        if !is_connected {
            self.0.listing.send_replace(Listing::default());
        }
        self.change(|index| {
            (index.is_connected, index.uninspected) = (is_connected, None);
            !std::mem::take(&mut index.created).is_empty()
        });
    }

    /// Starts a full refresh of the inventory from Docker's list of containers. Returns the IDs to inspect,
    /// which also include previously known containers, because these containers may have been removed.
    pub(crate) fn begin_resync(&self, all: &[ContainerSummary]) -> BTreeSet<String> {
        let running = all.iter().filter(|it| it.is_running());
        let mut ids: BTreeSet<_> = running.map(|it| it.id.clone()).collect();
        self.change(|index| {
            ids.extend(index.containers.keys().cloned());
            index.uninspected.get_or_insert_with(|| ids.clone());
            false
        });
        ids.extend(all.iter().map(|it| it.id.clone()));
        self.0.listing.send_modify(|listing| {
            listing.uninspected.get_or_insert_with(|| ids.clone());
        });
        ids
    }

    /// Modifies the index. The closure returns whether Docker's published ports have changed.
    fn change(&self, change: impl FnOnce(&mut Index) -> bool) {
        if change(&mut self.0.index.write().unwrap_or_else(PoisonError::into_inner)) {
            self.0.ports_version.send_modify(|version| *version += 1);
        }
        self.0.needs_save.notify_one();
    }
}

impl Index {
    /// Whether the engine's API is available, so that a new container will be described soon.
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Finds the container that owns any of these endpoint keys, and returns a resolver for the DNS names that it can
    /// see. Returns `None` until that container has been inspected.
    pub fn resolver<'k>(&self, mut keys: impl Iterator<Item = &'k str>) -> Option<Resolver<'_>> {
        let container = keys.find_map(|key| self.container_of(key))?;
        Some(Resolver { index: self, container, is_project_only: false })
    }

    /// Whether every running container has been inspected since connecting to Docker.
    pub fn is_complete(&self) -> bool {
        self.uninspected.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// The services that a lower-case name stands for in the local Compose projects on a network. They include the
    /// services of stopped containers, and all services of a placed project.
    pub fn services_named(&self, name: &str, network: &str) -> impl Iterator<Item = &str> {
        let named = self.by_project.in_any_project(name).filter_map(|id| self.containers.get(id));
        let named = named
            .filter(move |it| it.project_names.get(name).is_some_and(|on| on.contains(network)));
        let placed = self.placed.in_any_project(name).filter(move |(project, _)| {
            let members = self.by_project.members(project).filter_map(|id| self.containers.get(id));
            members.flat_map(|it| it.project_names.values()).any(|on| on.contains(network))
        });
        named.filter_map(|it| it.service.as_deref()).chain(placed.map(|(_, service)| service))
    }

    /// Whether DNS prefers a known container's own project.
    pub(crate) fn prefers_project(&self, id: &str) -> Option<bool> {
        self.containers.get(id).map(|it| it.prefers_project)
    }

    pub(crate) fn container_id(&self, key: &str) -> Option<String> {
        self.by_endpoint.get(key).cloned()
    }

    fn container_of(&self, key: &str) -> Option<&Arc<LocalContainer>> {
        self.containers.get(self.by_endpoint.get(key)?)
    }

    /// Whether Docker has finished starting or connecting the container of an endpoint.
    pub(crate) fn has_started(&self, key: &str) -> bool {
        self.by_endpoint.contains_key(key)
    }

    /// The number of running or stopped containers of a service.
    pub(crate) fn count_containers(&self, service: &str) -> usize {
        self.containers.values().filter(|it| it.service.as_deref() == Some(service)).count()
    }

    /// The ways in which an endpoint's container can get around policy rules, each with the container's name.
    pub fn bypasses(&self, key: &str) -> Vec<(&str, &str)> {
        let Some(container) = self.container_of(key) else { return Vec::new() };
        container.bypasses.iter().map(|how| (&*container.name, &**how)).collect()
    }

    /// The ways to reach an endpoint's container that don't go through netnode. Returns the ports that Docker publishes
    /// for it, and its Docker-managed networks, each with whether it has external connectivity.
    pub fn other_paths(&self, key: &str) -> (&[BoundRange], Vec<(&str, bool)>) {
        let Some(container) = self.container_of(key) else { return Default::default() };
        let networks = container.networks.iter().filter(|it| it.endpoint_key.is_none());
        (&container.bound_ports, networks.map(|it| (&*it.network_name, !it.is_internal)).collect())
    }

    /// All networks of an endpoint's container, in the order in which Docker chooses a gateway among bridges. The list
    /// is empty until the container has been inspected with that endpoint.
    pub fn networks_beside(&self, key: &str) -> &[Attachment] {
        self.container_of(key).map_or(&[], |container| &container.networks)
    }

    /// The ports that Docker publishes for service containers, including stopped containers.
    pub fn ports(&self) -> Vec<DockerPort> {
        let any = self.created.values().map(|service| (service, None));
        let known = self.containers.values().flat_map(|it| {
            it.ports.iter().filter_map(|port| Some((it.service.as_ref()?, Some(port.clone()))))
        });
        any.chain(known)
            .map(|(service, port)| DockerPort { service: service.clone(), port })
            .collect()
    }

    /// The ports of containers that have never started, each with the container's name and service.
    pub fn unstarted_ports(&self) -> impl Iterator<Item = (&str, Option<&str>, &PublishedPort)> {
        let unstarted = self.containers.values().filter(|container| container.is_unstarted);
        unstarted.map(Arc::as_ref).flat_map(|LocalContainer { name, service, ports, .. }| {
            ports.iter().map(|port| (name.as_str(), service.as_deref(), port))
        })
    }

    /// Replaces or removes a container's entry, and returns whether that changed the set of ports that Docker
    /// publishes.
    fn put(&mut self, id: &str, described: Option<Arc<LocalContainer>>) -> bool {
        if let Some(uninspected) = &mut self.uninspected {
            uninspected.remove(id);
        }
        let before = self.containers.remove(id);
        self.by_project.replace(id, before.as_deref(), described.as_deref());
        for attachment in before.iter().flat_map(|before| &before.networks) {
            attachment.endpoint_key.iter().for_each(|key| drop(self.by_endpoint.remove(key)));
            for name in &attachment.names {
                if self.by_name.get_mut(name).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
                    self.by_name.remove(name);
                }
            }
        }
        for attachment in described.iter().flat_map(|described| &described.networks) {
            self.by_endpoint.extend(attachment.endpoint_key.clone().zip(Some(id.to_owned())));
            for name in &attachment.names {
                self.by_name.entry(name.clone()).or_default().insert(id.to_owned());
            }
        }
        self.copies.remove(id);
        if described.as_ref().is_some_and(|it| !it.withheld_names.is_empty()) {
            self.copies.insert(id.to_owned());
        }
        let has_ports = |container: &Arc<LocalContainer>| !container.ports.is_empty();
        let ports_changed = before.iter().chain(&described).any(has_ports);
        self.containers.extend(described.map(|described| (id.to_owned(), described)));
        ports_changed
    }
}
