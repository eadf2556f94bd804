//! The DNS records of all networks that this node has joined, and each sandbox's view of them.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use ipnet::IpNet;
use netnode_api::values::names::strip_domain;
use netnode_dns::{Certainty, Family, Names, Upstreams, Verdict};
use netnode_docker::{Index, Inventory, Resolution, Resolver};
use netnode_kernel::ENGINE_RESOLVER;
use netnode_plan::{
    host::{
        dns::{
            Answer, Client, Hostname, Owner, SearchList, Searches, Seat, TASKS_PREFIX, View, Zone,
            Zones,
        },
        links::HOST,
        planner::Locals,
    },
    records::NetworkId,
    tables::catalog::Catalog,
};
use netnode_runtime::lock;
use tokio::{sync::watch, time::Instant};

use super::{
    Settings,
    access::Policies,
    arrivals::Arrivals,
    askers::Askers,
    docker::{self, Container, DescribedContainer},
    podman,
    query::AttachedNetwork,
};

/// How long after a sandbox's creation its DNS queries wait for Docker to report the container's details. There must be
/// a limit, because Docker never reports some sandboxes, such as build containers.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The properties of a network that affect lookups.
#[derive(Clone, Debug, Default)]
struct Network {
    /// The name in lower case.
    name: String,
    subnets: Vec<IpNet>,
    internal: bool,
    is_on_wire: bool,
}

/// The inputs to a lookup, which share one lock.
#[derive(Debug, Default)]
struct NameData {
    zones: Zones,
    networks: BTreeMap<NetworkId, Network>,
    /// The catalog from which `networks` was built.
    catalog: Catalog,
    /// Networks that were removed while endpoints of this host were on them.
    removed: BTreeSet<NetworkId>,
    /// The search domains from the host's `resolv.conf`.
    search_domains: Vec<String>,
    /// The name servers from the same file.
    name_servers: Vec<SocketAddr>,
    /// The host names of sandboxes, by their paths.
    hostnames: BTreeMap<String, Hostname>,
    /// The containers that the Docker plugin has attached, by namespace path.
    containers: BTreeMap<String, Container>,
    /// The upstream resolvers that endpoints have chosen, by namespace path.
    dns_servers: BTreeMap<String, Vec<IpAddr>>,
    /// The IDs of the containers that the netavark plugin has attached, by namespace path.
    podman_ids: BTreeMap<String, String>,
    podman_networks: Vec<podman::Network>,
    /// The namespace paths of device gateways, which resolve external names even on internal networks.
    device_gateways: BTreeSet<String>,
    /// The networks that `host_access` selects. The host resolves only qualified names on them, because short names
    /// would shadow machines on its LAN.
    host_access: BTreeSet<NetworkId>,
}

impl NameData {
    fn may_lack_gateway(&self, path: &str) -> bool {
        let is_on_wire = |id| self.networks.get(&id).is_some_and(|it| it.is_on_wire);
        self.containers.get(path).is_some_and(|it| it.may_lack_gateway(is_on_wire))
    }

    fn podman_container(&self, path: &str) -> Option<podman::Container<'_>> {
        Some(podman::Container { id: self.podman_ids.get(path)?, all: &self.podman_networks })
    }
}

/// The DNS records of all networks. The lock is held for one row update or one query at a time.
#[derive(Debug, Default)]
pub(super) struct NameStore {
    data: RwLock<NameData>,
    /// The networks whose tables are in sync.
    synced: watch::Sender<BTreeSet<NetworkId>>,
    inventory: Inventory,
    pub(super) arrivals: Arrivals,
    pub(super) policies: Policies,
    pub(super) lookups: Arc<super::Lookups>,
    pub(super) askers: Askers,
}

impl NameStore {
    pub(super) fn new(inventory: Inventory) -> Self {
        Self { inventory, ..Self::default() }
    }

    /// Records which of `sandboxes` are Docker containers, Podman containers or gateways for WireGuard devices.
    /// `locals` contains all endpoints of those sandboxes.
    pub(super) fn set_containers(&self, sandboxes: &BTreeSet<String>, locals: &Locals) {
        let NameData { containers, dns_servers, podman_ids, device_gateways, host_access, .. } =
            &mut *self.write();
        if sandboxes.contains(HOST) {
            *host_access =
                locals.values().filter(|it| it.is_host_access()).map(|it| it.network).collect();
        }
        for path in sandboxes {
            containers.remove(path);
            dns_servers.remove(path);
            podman_ids.remove(path);
            device_gateways.remove(path);
        }
        for local in locals.values() {
            if !local.dns_servers.is_empty() {
                dns_servers.insert(local.netns.clone(), local.dns_servers.clone());
            }
            if let Some(key) = Container::plugin_key(local) {
                containers.entry(local.netns.clone()).or_default().add(key, local);
            } else if let Some(id) = podman::container_id(local) {
                podman_ids.insert(local.netns.clone(), id.to_owned());
            } else if local.is_device_gateway() {
                device_gateways.insert(local.netns.clone());
            }
        }
    }

    /// Whether a sandbox's Docker container shares a network with a hidden copy on this host.
    pub(super) fn sees_copy(&self, path: &str) -> bool {
        let (data, index) = (self.read(), self.inventory.read());
        let described = data.containers.get(path).and_then(|it| it.find_description(&index));
        described.is_some_and(|it| it.resolver.sees_copy())
    }

    /// Whether Docker has reported that a sandbox's container is running.
    pub(super) fn is_described(&self, path: &str) -> bool {
        let (data, index) = (self.read(), self.inventory.read());
        data.containers.get(path).is_some_and(|it| it.find_description(&index).is_some())
    }

    pub(super) fn has_podman_containers(&self) -> bool {
        !self.read().podman_ids.is_empty()
    }

    pub(super) fn set_podman_networks(&self, networks: Vec<podman::Network>) {
        self.write().podman_networks = networks;
    }

    /// The addresses of Podman's resolver in each Podman container, by namespace path.
    pub(super) fn podman_resolvers(&self) -> Vec<(String, Vec<IpAddr>)> {
        let data = self.read();
        let of = |path: &String| Some((path.clone(), data.podman_container(path)?.resolvers()));
        data.podman_ids.keys().filter_map(of).collect()
    }

    /// Calls `look` with the records of each network that a sandbox of this host is on.
    pub(super) fn for_each_network(&self, mut look: impl FnMut(NetworkId, Seat<'_>)) {
        let (data, synced) = (self.read(), self.synced.borrow().clone());
        for id in synced {
            if let (Some(on), Some(zone)) = (data.networks.get(&id), data.zones.get(id)) {
                look(id, Seat { network: &on.name, subnets: &on.subnets, zone, synced: true });
            }
        }
    }

    /// Modifies the zones under the write lock.
    pub(super) fn update_zones(&self, change: impl FnOnce(&mut Zones)) {
        change(&mut self.write().zones);
    }

    /// Applies the changes since the previous catalog. A removed network is kept until it is no longer `used`
    /// on this host.
    pub(super) fn handle_catalog(&self, catalog: &Catalog, used: impl Fn(NetworkId) -> bool) {
        let mut data = self.write();
        let NameData { zones, networks, catalog: before, removed, .. } = &mut *data;
        for (id, _, now) in catalog.changes_since(before) {
            let Some(entry) = now else {
                removed.insert(id);
                continue;
            };
            let record = &entry.record;
            let name = record.name.as_str().to_ascii_lowercase();
            let subnets = record.subnets.iter().map(|subnet| subnet.prefix).collect();
            let (internal, is_on_wire) = (record.options.internal, record.driver.is_on_wire());
            networks.insert(id, Network { name, subnets, internal, is_on_wire });
            removed.remove(&id);
        }
        *before = catalog.clone();
        let unused: BTreeSet<NetworkId> = removed.extract_if(.., |id| !used(*id)).collect();
        if !unused.is_empty() {
            networks.retain(|id, _| !unused.contains(id));
            zones.retain(|id| !unused.contains(&id));
        }
    }

    /// Replaces the host names of `sandboxes` with the entries of `named`.
    pub(super) fn set_hostnames<'a>(
        &self,
        sandboxes: impl IntoIterator<Item = &'a String>,
        named: BTreeMap<String, Hostname>,
    ) {
        let hostnames = &mut self.write().hostnames;
        for path in sandboxes {
            hostnames.remove(path);
        }
        hostnames.extend(named);
    }

    /// Replaces the host's DNS search domains.
    pub(super) fn set_search_domains(&self, domains: Vec<String>) {
        self.write().search_domains = domains;
    }

    /// Replaces the name servers from the host's `resolv.conf`.
    pub(super) fn set_name_servers(&self, servers: Vec<SocketAddr>) {
        self.write().name_servers = servers;
    }

    /// Records whether a network's tables are in sync.
    pub(super) fn set_synced(&self, network: NetworkId, synced: bool) {
        self.synced.send_if_modified(|data| {
            if synced { data.insert(network) } else { data.remove(&network) }
        });
    }

    /// Subscribes to the set of networks whose tables are in sync.
    pub(super) fn synced(&self) -> watch::Receiver<BTreeSet<NetworkId>> {
        self.synced.subscribe()
    }

    fn read(&self) -> RwLockReadGuard<'_, NameData> {
        // Poisoning is harmless, because the data is valid between any two statements.
        self.data.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, NameData> {
        self.data.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Resolves names for one sandbox, using only the networks that the sandbox is attached to.
#[derive(Debug)]
pub(super) struct SandboxNames {
    store: Arc<NameStore>,
    settings: Arc<Settings>,
    /// The path of the network namespace.
    path: String,
    /// The attached networks in lookup order, each with whether it was added to a running sandbox.
    networks: RwLock<Vec<(NetworkId, bool)>>,
    searches: Mutex<Searches>,
    /// When this value was created. The times in `searches` are measured from this instant.
    created_at: Instant,
    /// A counter that varies the order of addresses between responses.
    order: AtomicU64,
    /// Set once this sandbox's DNS answers no longer depend on whether Docker Engine is available. Queries then skip
    /// that check, which takes two locks.
    is_final: AtomicBool,
}

/// A consistent view of the names that one sandbox can resolve, borrowed for one lookup.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) view: View<'a>,
    pub(super) hostname: Option<&'a Hostname>,
    container: Option<&'a Container>,
    described: Option<DescribedContainer<'a>>,
    /// The inventory, if the sandbox is a container that Docker is still expected to describe.
    awaited: Option<&'a Index>,
    zones: &'a Zones,
}

impl<'a> Scope<'a> {
    /// Applies Docker's rules to a name if the sandbox is a container of Docker's plugin.
    pub(super) fn resolve<'n>(&self, name: &'n str) -> Resolution<'n> {
        let by_docker =
            self.described.map(|described| described.resolve(self.zones, self.view.client, name));
        by_docker.unwrap_or(Resolution::Cluster(name.into()))
    }

    /// Docker's description of the container.
    pub(super) fn resolver(&self) -> Option<Resolver<'a>> {
        self.described.map(|it| it.resolver)
    }

    /// The scope that the container will have once it is recreated.
    pub(super) fn recreated(mut self) -> Self {
        self.view.client.predates_upgrade = false;
        self
    }

    /// Whether the answer depends on the container's project, which Docker has not reported yet. After a reboot, Docker
    /// starts containers before its API answers, and a guess could connect an application to another project's database.
    fn needs_project(&self, name: &str) -> bool {
        let Some(index) = self.awaited else { return false };
        let (view, name) = (&self.view, strip_domain(name, self.view.domain).unwrap_or(name));
        // A project's first start creates its services only after its containers are running.
        let lacks_service = |seat: &Seat<'_>| {
            let plain = name.strip_prefix(TASKS_PREFIX).unwrap_or(name);
            let mut services = index
                .services_named(strip_domain(plain, seat.network).unwrap_or(plain), seat.network);
            services.any(|it| !seat.zone.has_service(&it.to_ascii_lowercase()))
        };
        let is_answered_on =
            |seat: &&Seat<'_>| view.contest(name).winners().any(|it| it.network == seat.network);
        view.depends_on_project(name) || view.seats.iter().filter(is_answered_on).any(lacks_service)
    }
}

impl SandboxNames {
    /// Creates the view of a sandbox on these networks. `order` seeds the order of addresses in responses.
    pub(super) fn new(
        store: &Arc<NameStore>,
        settings: &Arc<Settings>,
        (path, networks): (String, Vec<NetworkId>),
        order: u64,
    ) -> Self {
        let (store, settings) = (Arc::clone(store), Arc::clone(settings));
        let networks = RwLock::new(networks.into_iter().map(|id| (id, false)).collect());
        let (searches, created_at) = (Mutex::default(), Instant::now());
        Self {
            store,
            settings,
            path,
            networks,
            searches,
            created_at,
            order: AtomicU64::new(order),
            is_final: AtomicBool::new(false),
        }
    }

    /// Replaces the attached networks.
    pub(super) fn set_networks(&self, networks: Vec<NetworkId>) {
        let mut own = self.networks.write().unwrap_or_else(PoisonError::into_inner);
        *own = networks.into_iter().map(|id| (id, !own.contains(&(id, false)))).collect();
    }

    /// Calls `look` with the DNS records of the networks on which the sandbox may resolve `name`. If `name` is `None`,
    /// all of the sandbox's networks are included.
    pub(super) fn with_scope<T>(&self, name: Option<&str>, look: impl FnOnce(Scope<'_>) -> T) -> T {
        let (nameless, empty) = (Network::default(), Zone::default());
        let data = self.store.read();
        let synced = self.store.synced.borrow();
        let container = data.containers.get(&self.path);
        let index = container.map(|_| self.store.inventory.read());
        let described =
            container.zip(index.as_deref()).and_then(|(it, index)| it.find_description(index));
        let networks = self.networks();
        let mut own = Cow::Borrowed(networks.as_slice());
        let is_qualified = |name: &str| {
            name.strip_suffix(&self.settings.domain)
                .is_some_and(|it| it.is_empty() || it.ends_with('.'))
        };
        if self.path == HOST && !name.is_none_or(is_qualified) {
            own.to_mut().retain(|(id, _)| !data.host_access.contains(id));
        }
        // Search a newly attached network last until its tables are in sync, so that names on the other networks keep
        // resolving.
        let position = |(id, is_added): &(NetworkId, bool)| {
            (*is_added && !synced.contains(id), described.map(|described| described.rank(*id)))
        };
        if own.len() > 1 && !own.is_sorted_by_key(position) {
            own.to_mut().sort_by_key(position);
        }
        let seat = |(id, _): &(NetworkId, bool)| {
            let Network { name, subnets, .. } = data.networks.get(id).unwrap_or(&nameless);
            let zone = data.zones.get(*id).unwrap_or(&empty);
            Seat { network: name, subnets, zone, synced: synced.contains(id) }
        };
        let seats: Vec<Seat<'_>> = own.iter().map(seat).collect();
        let domain = &self.settings.domain;
        let client = described.map(|DescribedContainer { resolver, .. }| {
            let name = name.map(|it| strip_domain(it, domain).unwrap_or(it));
            let name = name.map(|it| it.strip_prefix(TASKS_PREFIX).unwrap_or(it));
            let service = name.and_then(|it| resolver.project_service(it));
            let own = Owner { project: resolver.project(), service };
            Client { own, predates_upgrade: resolver.predates_upgrade() }
        });
        let view = View { seats: &seats, client: client.unwrap_or_default(), domain };
        let awaited = index.as_deref().filter(|index| {
            described.is_none()
                && (!index.is_complete() || self.created_at.elapsed() < DESCRIPTION_TIMEOUT)
        });
        look(Scope {
            view,
            hostname: data.hostnames.get(&self.path),
            container,
            described,
            awaited,
            zones: &data.zones,
        })
    }

    /// Looks a name up in the tables, and records that the sandbox uses it if it stays with another project's data.
    fn answer(
        &self,
        scope: &Scope<'_>,
        (name, family): (&str, Family),
        order: u64,
        out: &mut Vec<IpAddr>,
    ) -> Verdict {
        let Answer { verdict, kept_for_data } = match scope.hostname {
            Some(own) => own.answer(&scope.view, (name, family), order, out),
            None => scope.view.answer(name, family, order, out),
        };
        // A container that will switch to its own project's service is reported separately.
        let will_switch = || {
            let view = scope.recreated().view;
            scope.view.client.predates_upgrade
                && view.answer(name, family, order, &mut Vec::new()).kept_for_data.is_none()
        };
        if let Some(kept) = kept_for_data.filter(|_| scope.awaited.is_none() && !will_switch()) {
            self.store.askers.record(kept, &self.path, scope.resolver().map(|it| it.name()));
        }
        verdict
    }

    /// Describes the attached networks for diagnostics.
    pub(super) fn attached_networks(&self) -> Vec<AttachedNetwork> {
        let data = self.store.read();
        let synced = self.store.synced.borrow();
        let seen = |(id, _): &(NetworkId, bool)| {
            let Network { name, internal, .. } = data.networks.get(id)?;
            let (name, internal) = (name.clone(), *internal);
            Some(AttachedNetwork { name, synced: synced.contains(id), internal })
        };
        self.networks().iter().filter_map(seen).collect()
    }

    /// The upstream resolvers for the sandbox's external names, even if Docker forwards the queries. Returns `None` if
    /// the sandbox uses netnode's default upstream resolvers.
    pub(super) fn own_resolvers(&self, is_restricted: bool) -> Option<Vec<SocketAddr>> {
        match self.select_upstreams(is_restricted, false) {
            Upstreams::Own(servers) => Some(servers.iter().map(|it| it.address).collect()),
            _ => None,
        }
    }

    fn select_upstreams(&self, is_restricted: bool, uses_engine: bool) -> Upstreams {
        let data = self.store.read();
        let is_on_network = |address: IpAddr| {
            let networks = self.networks();
            let own = networks.iter().filter_map(|(id, _)| data.networks.get(id));
            own.flat_map(|network| &network.subnets).any(|subnet| subnet.contains(&address))
        };
        let chosen = data.dns_servers.get(&self.path).map(Vec::as_slice);
        if let Some(servers) =
            data.podman_container(&self.path).map_or(chosen, |it| it.upstreams(chosen))
        {
            // Query the container's own DNS servers from the host's namespace, as aardvark-dns does. Servers on one of
            // the container's networks are the exception, because the host can't reach an overlay.
            return docker::own_servers(servers, is_on_network);
        }
        let Some(container) = data.containers.get(&self.path) else { return Upstreams::Host };
        let index = self.store.inventory.read();
        let leaves_it_to_engine = uses_engine && !is_restricted && index.is_connected();
        if leaves_it_to_engine && !data.may_lack_gateway(&self.path) {
            return Upstreams::EngineOnly;
        }
        let described = container.find_description(&index);
        match described.as_ref().and_then(|it| it.resolver.dns_settings()) {
            Some(dns) if leaves_it_to_engine && !dns.lacks_gateway => Upstreams::EngineOnly,
            Some(dns) if is_restricted => docker::restricted_upstreams(
                dns,
                self.store.policies.limits_names(&self.path),
                is_on_network,
            ),
            Some(dns) => docker::upstreams_without_engine(dns, &data.name_servers),
            None if is_restricted || leaves_it_to_engine => Upstreams::Pending,
            None => Upstreams::EngineOnly,
        }
    }

    fn networks(&self) -> RwLockReadGuard<'_, Vec<(NetworkId, bool)>> {
        self.networks.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Names for SandboxNames {
    fn addresses(&self, name: &str, family: Family, out: &mut Vec<IpAddr>) -> Verdict {
        let order = self.order.fetch_add(1, Ordering::Relaxed);
        let found = self.with_scope(Some(name), |scope| {
            let found = match scope.resolve(name) {
                Resolution::Addresses(all) => docker::write_rotated(&all, family, order, out),
                _ if scope.needs_project(name) => Verdict::Unsure,
                Resolution::Cluster(name) => self.answer(&scope, (&name, family), order, out),
            };
            let is_withheld = || scope.described.is_some_and(|it| it.resolver.is_withheld(name));
            if found == Verdict::NotOurs && is_withheld() { Verdict::NoData } else { found }
        });
        let data = self.store.read();
        let podman = data.podman_container(&self.path).filter(|_| found == Verdict::NotOurs);
        let found = match podman.and_then(|it| it.addresses(name)) {
            Some(all) if all.is_empty() => Verdict::NoName,
            Some(all) => docker::write_rotated(&all, family, order, out),
            None => found,
        };
        if data.search_domains.is_empty() {
            return found;
        }
        let list = SearchList { own: &self.settings.domain, others: &data.search_domains };
        let now_ms = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut searches = lock(&self.searches);
        searches.handle(now_ms, list, (name, family), found)
    }

    fn pointers(&self, address: IpAddr, out: &mut Vec<String>) -> Verdict {
        if let Some(names) =
            self.store.read().podman_container(&self.path).and_then(|it| it.names(address))
        {
            out.extend_from_slice(names);
            return Verdict::Found;
        }
        self.with_scope(None, |scope| scope.view.pointers(address, out))
    }

    fn ttl(&self) -> u32 {
        self.settings.ttl_s
    }

    fn may_forward(&self) -> bool {
        let data = self.store.read();
        self.networks().iter().any(|(id, _)| data.networks.get(id).is_none_or(|on| !on.internal))
            || data.device_gateways.contains(&self.path)
            || (self.path == HOST && !data.host_access.is_empty())
            || data.podman_container(&self.path).is_some_and(podman::Container::may_forward)
    }

    fn upstreams(&self, is_restricted: bool) -> Upstreams {
        self.select_upstreams(is_restricted, self.settings.listen == Some(ENGINE_RESOLVER))
    }

    fn may_lack_gateway(&self) -> bool {
        self.store.read().may_lack_gateway(&self.path)
    }

    fn certainty(&self) -> Certainty {
        if self.is_final.load(Ordering::Relaxed) {
            return Certainty::Final;
        }
        if self.store.arrivals.is_waiting(&self.path) {
            return Certainty::Joining;
        }
        let data = self.store.read();
        let Some(container) = data.containers.get(&self.path) else { return Certainty::Final };
        let index = self.store.inventory.read();
        match container.find_description(&index) {
            Some(DescribedContainer { resolver, .. }) if resolver.is_complete() => {
                self.is_final.store(!resolver.sees_dockers_names(), Ordering::Relaxed);
                Certainty::Final
            }
            _ if index.is_connected() && self.created_at.elapsed() < DESCRIPTION_TIMEOUT => {
                Certainty::Pending
            }
            _ => Certainty::Unknown,
        }
    }

    fn prefers_engine(&self, name: &str, addresses: &[IpAddr]) -> bool {
        self.with_scope(Some(name), |scope| {
            scope.container.is_some_and(|it| it.prefers_engine(&scope.view, name, addresses))
        })
    }
}

#[cfg(test)]
mod tests {
    use netdb::Name;
    use netnode_plan::{
        records::{Driver, NetworkOptions, NetworkRecord, ServiceId, ServiceMode, ServiceRecord},
        tables::catalog::Scope,
    };

    use super::*;

    #[test]
    fn dns_records_are_kept_for_networks_that_are_not_yet_known_or_removed_but_in_use() {
        let (early, removed) = (NetworkId([1; 16]), NetworkId([2; 16]));
        let name = Name::new("web").unwrap();
        let store = NameStore::default();
        let service = ServiceRecord::new(name.clone(), early, ServiceMode::Vip);
        store.update_zones(|zones| zones.put_service(ServiceId([1; 16]), Some(&service)));
        let (options, created_us) = (NetworkOptions::default(), 1);
        let record =
            NetworkRecord { name, driver: Driver::Overlay, subnets: vec![], options, created_us };
        let mut catalog = Catalog::default();
        let data = |catalog: &Catalog, is_used: bool| {
            store.handle_catalog(catalog, |_| is_used);
            (store.read().zones.get(early).is_some(), store.read().networks.len())
        };
        catalog.handle_row(removed, Some((Scope::Cluster, record)));
        assert_eq!(data(&catalog, false), (true, 1));
        catalog.handle_row(removed, None);
        assert_eq!(data(&catalog, true), (true, 1));
        assert_eq!(data(&catalog, false), (true, 0));
    }
}
