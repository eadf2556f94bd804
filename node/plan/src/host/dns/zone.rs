//! The DNS zone of one network: an index of its endpoint and service rows by name and by address.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    sync::Arc,
    vec::Vec,
};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::{Name, NodeId};
use netnode_values::CONTAINER_NAMES_LABEL;

use super::Family;
use crate::{
    multi_map::MultiMap,
    records::{
        Alias, AliasesRecord, Backend, EndpointId, EndpointRecord, ServiceId, ServiceMode,
        ServiceRecord, latest,
    },
    small_map::SmallMap,
    tables::precedence,
};

/// Prefix of the name that resolves to the backends of a service, as in Docker's swarm mode.
pub(super) const TASKS_PREFIX: &str = "tasks.";
/// The label that marks a service which netnode's Docker plugin keeps even while the service's containers are stopped.
const DOCKER_LABEL: &str = "netnode.docker";

/// The state of an endpoint's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerStatus {
    /// The node is up or restarting.
    Up,
    /// The node may have failed, so its addresses are listed last.
    Suspected,
    /// The node has failed. Its addresses are omitted, but its names are still not forwarded upstream.
    Failed,
}

/// A service or endpoint that matches a name, and its contribution to the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// A matching service.
    Service {
        /// The service's name.
        name: Name,
        /// The service's ID.
        id: ServiceId,
        /// The virtual addresses. Empty if the name resolves to the backends.
        vips: Vec<IpAddr>,
        /// Whether the name resolves to this service. It doesn't if an older service has the same name.
        has_name: bool,
    },
    /// A matching endpoint.
    Endpoint {
        /// The endpoint's name.
        name: Name,
        /// The node that hosts the endpoint.
        node: NodeId,
        /// The endpoint's addresses of both families.
        addresses: Vec<IpAddr>,
        /// The state of the endpoint's node.
        standing: OwnerStatus,
        /// Whether the endpoint matches as a service backend rather than by one of its own names.
        serves: bool,
        /// Whether the response includes the endpoint's addresses.
        told: bool,
    },
}

/// An endpoint's row, whose record is shared with the tables.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EndpointNames {
    node: NodeId,
    record: Arc<EndpointRecord>,
    standing: OwnerStatus,
}

/// The reason why an endpoint matches a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MatchKind {
    /// The name belongs to the endpoint.
    OwnName,
    /// The name belongs to the endpoint's service.
    ServiceName,
}

/// The endpoints and services that match one name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct NameEntry {
    endpoints: SmallMap<(EndpointId, MatchKind), Arc<EndpointNames>>,
    /// Services with this name, oldest first. The oldest owns the name.
    services: SmallMap<(u64, ServiceId), Arc<ServiceRecord>>,
}

/// The names of one network, all in lower case, since DNS ignores case (RFC 4343).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    endpoints: BTreeMap<(EndpointId, NodeId), Arc<EndpointNames>>,
    /// The aliases that are stored in separate rows from their endpoint, keyed by endpoint, node and part number. They
    /// apply only while the endpoint's current row comes from the same node.
    alias_parts: BTreeMap<(EndpointId, NodeId, u8), Arc<AliasesRecord>>,
    services: BTreeMap<ServiceId, Arc<ServiceRecord>>,
    names: BTreeMap<String, NameEntry>,
    /// Services by alias, oldest first. The first service with backends owns the alias, unless it is also a
    /// service name.
    aliases: MultiMap<String, (u64, ServiceId)>,
    /// Reverse index from an address to the endpoints and services that claim it.
    holders: MultiMap<IpAddr, Holder>,
}

/// An endpoint or service with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Endpoint(EndpointId),
    Service(ServiceId),
}

impl Zone {
    /// Inserts or updates an endpoint row, or removes it if `row` is `None`.
    pub fn put_endpoint(
        &mut self,
        node: NodeId,
        id: EndpointId,
        row: Option<(&Arc<EndpointRecord>, OwnerStatus)>,
    ) {
        let before = self.current_row(id).cloned();
        match row {
            Some((record, standing)) => {
                let held = EndpointNames { node, record: Arc::clone(record), standing };
                self.endpoints.insert((id, node), Arc::new(held));
            }
            None => drop(self.endpoints.remove(&(id, node))),
        }
        let after = self.current_row(id).cloned();
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.unindex_endpoint(id, &before);
        }
        if let Some(after) = after {
            self.index_endpoint(id, &after);
        }
    }

    /// Inserts or updates one part of an endpoint's aliases, or removes it if `row` is `None`.
    pub fn put_aliases(
        &mut self,
        (node, id): (NodeId, EndpointId),
        part: u8,
        row: Option<Arc<AliasesRecord>>,
    ) {
        if self.alias_parts.get(&(id, node, part)) == row.as_ref() {
            return;
        }
        let held = self.current_row(id).filter(|held| held.node == node).cloned();
        if let Some(held) = &held {
            self.unindex_endpoint(id, held);
        }
        match row {
            Some(row) => self.alias_parts.insert((id, node, part), row),
            None => self.alias_parts.remove(&(id, node, part)),
        };
        if let Some(held) = &held {
            self.index_endpoint(id, held);
        }
    }

    /// Inserts or updates a service on this network, or removes it if `row` is `None`.
    pub fn put_service(&mut self, id: ServiceId, row: Option<&ServiceRecord>) {
        if let Some(before) = self.services.remove(&id) {
            for name in indexed_names(&before) {
                self.shrink_entry(&name, |entry| entry.services.put((before.created_us, id), None));
            }
            for alias in before.aliases().map(str::to_ascii_lowercase) {
                self.aliases.remove(&alias, &(before.created_us, id));
            }
            for vip in &before.vips {
                self.holders.remove(vip, &Holder::Service(id));
            }
        }
        let Some(record) = row else { return };
        let record = Arc::new(record.clone());
        for name in indexed_names(&record) {
            let entry = self.names.entry(name).or_default();
            entry.services.put((record.created_us, id), Some(Arc::clone(&record)));
        }
        for alias in record.aliases().map(str::to_ascii_lowercase) {
            self.aliases.insert(alias, (record.created_us, id));
        }
        for vip in &record.vips {
            self.holders.insert(*vip, Holder::Service(id));
        }
        self.services.insert(id, record);
    }

    /// Returns an endpoint's current row. An endpoint that is moving has a row from each node, and the row of its
    /// latest move wins, as it does for the overlay's forwarding entries.
    fn current_row(&self, id: EndpointId) -> Option<&Arc<EndpointNames>> {
        latest(&self.endpoints, id, |held| held.record.moves).map(|(_, held)| held)
    }

    fn names_of(&self, id: EndpointId, held: &EndpointNames) -> BTreeSet<(String, MatchKind)> {
        let parts = self.alias_parts.range((id, held.node, 0)..=(id, held.node, u8::MAX));
        held.names(parts.flat_map(|(_, part)| &part.aliases))
    }

    fn index_endpoint(&mut self, id: EndpointId, held: &Arc<EndpointNames>) {
        for (name, role) in self.names_of(id, held) {
            let entry = self.names.entry(name).or_default();
            entry.endpoints.put((id, role), Some(Arc::clone(held)));
        }
        for address in held.addresses() {
            self.holders.insert(address, Holder::Endpoint(id));
        }
    }

    fn unindex_endpoint(&mut self, id: EndpointId, held: &EndpointNames) {
        for (name, role) in self.names_of(id, held) {
            self.shrink_entry(&name, |entry| entry.endpoints.put((id, role), None));
        }
        for address in held.addresses() {
            self.holders.remove(&address, &Holder::Endpoint(id));
        }
    }

    fn shrink_entry(&mut self, name: &str, shrink: impl FnOnce(&mut NameEntry)) {
        if let Some(entry) = self.names.get_mut(name) {
            shrink(entry);
            if *entry == NameEntry::default() {
                self.names.remove(name);
            }
        }
    }

    /// Appends the addresses of a name to `up`, or to `late` if their node is suspected. Returns whether the
    /// name exists, even if only on failed nodes.
    ///
    /// `name` is in lower case, without the network suffix.
    pub(super) fn addresses(
        &self,
        name: &str,
        family: Family,
        up: &mut Vec<IpAddr>,
        late: &mut Vec<IpAddr>,
    ) -> bool {
        let own = self.resolve_service_alias(name);
        let name = own.as_deref().unwrap_or(name);
        let Some(entry) = self.names.get(name) else { return false };
        if let Some(service) = entry.vip_service(name) {
            up.extend(service.vips.iter().filter(|vip| family.has(vip)));
            return true;
        }
        let (any_ready, is_lenient) = (entry.any_ready(), entry.includes_unready(name));
        for ((id, role), held) in entry.endpoints.iter() {
            let out = match held.standing {
                OwnerStatus::Up => &mut *up,
                OwnerStatus::Suspected => &mut *late,
                OwnerStatus::Failed => continue,
            };
            if held.is_in_response(*role, any_ready, is_lenient) {
                let asked = held.addresses().filter(|address| family.has(address));
                out.extend(asked.filter(|address| self.owns_address(*id, held, address)));
            }
        }
        true
    }

    /// Resolves a service alias to the service's primary name.
    pub(super) fn resolve_service_alias(&self, name: &str) -> Option<String> {
        let (backends, alias) = match name.strip_prefix(TASKS_PREFIX) {
            Some(service) => (TASKS_PREFIX, service),
            None => ("", name),
        };
        let claimants = Some(self.aliases.get(alias)).filter(|it| !it.is_empty())?;
        // A name from `CONTAINER_NAMES_LABEL` is not redirected, but its `tasks.` name is.
        let mut holders = self.names.get(alias).into_iter().flat_map(|it| it.services.values());
        if holders.any(|it| backends.is_empty() || is_named(it, alias)) {
            return None;
        }
        let mut services = claimants.iter().filter_map(|(_, id)| self.services.get(id));
        let oldest = services.clone().next()?;
        let service = services.find(|service| claimants.len() > 1 && self.has_backends(service));
        let service = service.unwrap_or(oldest);
        let yields = self.names.get(alias).is_some_and(NameEntry::has_endpoints)
            && outlasts_backends(service)
            && !self.has_backends(service);
        (!yields).then(|| format!("{backends}{}", to_lowercase(&service.name)))
    }

    /// Whether several services have this alias, as Compose projects on a shared network do.
    pub(super) fn is_shared_alias(&self, name: &str) -> bool {
        let alias = name.strip_prefix(TASKS_PREFIX).unwrap_or(name);
        self.aliases.get(alias).len() > 1
    }

    /// Whether a service has backends, whatever their state.
    fn has_backends(&self, service: &ServiceRecord) -> bool {
        self.names.get(&to_lowercase(&service.name)).is_some_and(NameEntry::has_backends)
    }

    /// Whether an endpoint has won any conflict over this address. Packets for the address reach only the winner, so
    /// resolving the loser's name to it would send clients to the wrong endpoint.
    fn owns_address(&self, id: EndpointId, held: &EndpointNames, address: &IpAddr) -> bool {
        let rank = |id: EndpointId, held: &EndpointNames| {
            precedence((held.node, id), held.standing != OwnerStatus::Failed, held.record.moves)
        };
        let first = |holder: &Holder| match holder {
            Holder::Endpoint(other) if *other != id => self
                .current_row(*other)
                .is_none_or(|other_held| rank(*other, other_held) < rank(id, held)),
            Holder::Endpoint(_) | Holder::Service(_) => true,
        };
        self.holders.get(address).iter().all(first)
    }

    /// Lists the services and endpoints that match a name, with their contributions to [`Zone::addresses`].
    pub(super) fn parts(&self, name: &str) -> Vec<Part> {
        let own = self.resolve_service_alias(name);
        let name = own.as_deref().unwrap_or(name);
        let Some(entry) = self.names.get(name) else { return Vec::new() };
        let (vip_service, any_ready) = (entry.vip_service(name), entry.any_ready());
        let mut services = entry.services.iter().filter(|(_, s)| is_named(s, name)).peekable();
        let holder = services.peek().map(|((_, id), _)| *id);
        let service = |((_, id), service): (&(u64, ServiceId), &Arc<ServiceRecord>)| {
            let (name, vips) = (service.name.clone(), service.vips.clone());
            Part::Service { name, id: *id, vips, has_name: holder == Some(*id) }
        };
        let endpoint =
            |((_, role), held): (&(EndpointId, MatchKind), &Arc<EndpointNames>)| Part::Endpoint {
                name: held.record.name.clone(),
                node: held.node,
                addresses: held.addresses().collect(),
                standing: held.standing,
                serves: *role == MatchKind::ServiceName,
                told: vip_service.is_none()
                    && held.standing != OwnerStatus::Failed
                    && held.is_in_response(*role, any_ready, entry.includes_unready(name)),
            };
        services.map(service).chain(entry.endpoints.iter().map(endpoint)).collect()
    }

    /// Adds the names of an address on this network to `out`.
    pub(super) fn pointers(&self, address: IpAddr, out: &mut Vec<String>) {
        for holder in self.holders.get(&address) {
            match holder {
                Holder::Service(id) => {
                    out.extend(self.services.get(id).map(|service| to_lowercase(&service.name)));
                }
                Holder::Endpoint(id) => {
                    let held =
                        self.current_row(*id).filter(|held| held.standing != OwnerStatus::Failed);
                    let held = held.filter(|held| self.owns_address(*id, held, &address));
                    out.extend(held.map(|held| to_lowercase(&held.record.name)));
                }
            }
        }
    }

    /// Whether a service lists this name in its [`CONTAINER_NAMES_LABEL`].
    pub(super) fn reserves(&self, name: &str) -> bool {
        let mut services = self.names.get(name).into_iter().flat_map(|it| it.services.values());
        services.any(|it| it.labels.contains_key(CONTAINER_NAMES_LABEL))
    }

    /// Whether a name exists, even if only on failed nodes.
    pub(super) fn has_name(&self, name: &str) -> bool {
        self.names.contains_key(name) || self.resolve_service_alias(name).is_some()
    }

    /// Whether a name maps to endpoints, even if only on failed nodes, and is not an alias of several
    /// services.
    pub fn has_endpoints(&self, name: &str) -> bool {
        let service = self.resolve_service_alias(name);
        let entry = self.names.get(service.as_deref().unwrap_or(name));
        entry.is_some_and(NameEntry::has_endpoints) && !self.is_shared_alias(name)
    }

    /// Whether there is a service of this name, or backends of it.
    pub(super) fn has_service(&self, name: &str) -> bool {
        !self.aliases.get(name).is_empty()
            || self
                .names
                .get(name)
                .is_some_and(|entry| !entry.services.is_empty() || entry.has_backends())
    }
}

impl NameEntry {
    fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    fn has_backends(&self) -> bool {
        self.endpoints.iter().any(|((_, role), _)| *role == MatchKind::ServiceName)
    }

    /// Whether any matching endpoint accepts new connections.
    fn any_ready(&self) -> bool {
        self.endpoints.values().any(|held| held.standing != OwnerStatus::Failed && held.is_ready())
    }

    /// Whether a service's name falls back to backends that are not ready. Aliases from `links:` lead to that name.
    fn includes_unready(&self, name: &str) -> bool {
        self.services
            .values()
            .any(|it| is_named(it, name) && it.labels.contains_key(CONTAINER_NAMES_LABEL))
    }

    /// The service that owns a name, if the name resolves to virtual addresses. A `tasks.` name never does.
    fn vip_service(&self, name: &str) -> Option<&ServiceRecord> {
        let holder = self.services.values().find(|service| is_named(service, name));
        let yields =
            |service| outlasts_backends(service) && self.has_endpoints() && !self.has_backends();
        holder
            .filter(|service| service.mode == ServiceMode::Vip && !yields(service))
            .map(|service| &**service)
    }
}

/// Whether netnode's Docker plugin keeps the service while its containers are stopped. While such a service has no
/// backends, a running container with the same name or alias takes precedence in DNS.
fn outlasts_backends(service: &ServiceRecord) -> bool {
    service.labels.contains_key(DOCKER_LABEL)
}

fn is_named(service: &ServiceRecord, name: &str) -> bool {
    service.name.as_str().eq_ignore_ascii_case(name)
}

impl EndpointNames {
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.record.addresses.iter().map(IpNet::addr)
    }

    /// Whether the endpoint accepts new connections. Always true unless it is a backend.
    fn is_ready(&self) -> bool {
        self.record.backend.as_ref().is_none_or(Backend::takes_new)
    }

    /// Whether responses include this endpoint. A backend that is not ready resolves only by its own names, unless
    /// `is_lenient` is set or it is a last resort, and only if no ready endpoint shares the name.
    fn is_in_response(&self, role: MatchKind, any_ready: bool, is_lenient: bool) -> bool {
        let is_lenient =
            is_lenient || self.record.backend.as_ref().is_some_and(Backend::is_last_resort);
        self.is_ready() || ((role == MatchKind::OwnName || is_lenient) && !any_ready)
    }

    /// All names of the endpoint, including the additional `aliases`.
    fn names<'a>(&self, aliases: impl Iterator<Item = &'a Alias>) -> BTreeSet<(String, MatchKind)> {
        let EndpointRecord { name, backend, .. } = &*self.record;
        // Drop the endpoint's name or alias if it equals the name of its service. An endpoint's own names resolve even
        // while it is not ready, but the service name must resolve only to ready backends.
        let is_services =
            |name: &String| backend.as_ref().is_some_and(|it| *name == to_lowercase(&it.service));
        let own = [name].into_iter().chain(&self.record.aliases).map(to_lowercase);
        let own = own.chain(aliases.map(|alias| alias.as_str().to_ascii_lowercase()));
        let own = own.filter(|name| !is_services(name));
        let mut names: BTreeSet<_> = own.map(|name| (name, MatchKind::OwnName)).collect();
        if let Some(it @ Backend { service, task, .. }) = backend {
            let task = if it.health_detail().is_some() { name } else { task };
            names.extend(service_names(service).map(|name| (name, MatchKind::ServiceName)));
            names.insert((format!("{task}.{service}").to_ascii_lowercase(), MatchKind::OwnName));
        }
        names
    }
}

/// The names that exist as long as a service does.
fn indexed_names(service: &ServiceRecord) -> impl Iterator<Item = String> {
    let listed = service
        .labels
        .get(CONTAINER_NAMES_LABEL)
        .into_iter()
        .flat_map(|it| it.split_terminator(','));
    service_names(&service.name).into_iter().chain(listed.map(str::to_ascii_lowercase))
}

/// The two names of a service: `tasks.SERVICE` and `SERVICE`.
fn service_names(service: &Name) -> [String; 2] {
    let name = to_lowercase(service);
    [format!("{TASKS_PREFIX}{name}"), name]
}

fn to_lowercase(name: &Name) -> String {
    name.as_str().to_ascii_lowercase()
}
