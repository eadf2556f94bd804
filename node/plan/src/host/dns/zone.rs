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
use netnode_values::{CONTAINER_NAMES_LABEL, DOCKER_LABEL};

use super::{
    Client, Family,
    pins::{PinIndex, SelectedPins},
    shared_names::{ClaimIndex, Claimant, Kind, Selection, TASKS_PREFIX},
};
use crate::{
    multi_map::MultiMap,
    records::{
        Alias, AliasesRecord, Backend, EndpointId, EndpointRecord, ServiceId, ServiceMode,
        ServiceRecord, latest,
    },
    small_map::SmallMap,
    tables::{away::Pinned, precedence},
};

/// The state of an endpoint's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerStatus {
    /// The node is up or restarting.
    Up,
    /// The node may have failed, so its addresses are listed last.
    Suspected,
    /// The node has failed. Only its pinned addresses are listed, but its names are still not forwarded upstream.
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
    /// A pin that answers in place of a container, because its host is away.
    Pin(Pinned),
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
    claims: ClaimIndex,
    pins: PinIndex,
    /// Reverse index from an address to the endpoints and services that claim it.
    holders: MultiMap<IpAddr, Holder>,
}

/// The records that answer one client for one name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lookup<'a> {
    zone: &'a Zone,
    /// The name of `entry`. For an alias, it is the name of the service.
    name: &'a str,
    entry: Option<&'a NameEntry>,
    pins: Option<SelectedPins<'a>>,
    pub(super) selection: Selection<'a>,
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
            self.claims.remove(id, &before);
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
        self.claims.insert(id, &record);
        for vip in &record.vips {
            self.holders.insert(*vip, Holder::Service(id));
        }
        self.services.insert(id, record);
    }

    /// Adds or removes a pin whose host is away.
    pub fn put_pin(&mut self, pin: &Arc<Pinned>, applies: bool) {
        self.pins.put(pin, applies);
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

    /// Finds the records of a name, which is in lower case and without the network suffix. Returns `None` if the name
    /// doesn't exist, unless a stopped service of the client's project claims it.
    pub(super) fn look_up<'a>(&'a self, name: &'a str, client: Client<'a>) -> Option<Lookup<'a>> {
        let alias = name.strip_prefix(TASKS_PREFIX).unwrap_or(name);
        let is_tasks = alias.len() < name.len();
        let claims = self.claims.get(alias);
        let selected = claims.map(|it| it.select(client, is_tasks, |it| self.has_backends(it)));
        let mut selection = selected.unwrap_or_default();
        let yields = |service: &Claimant| {
            selection.only.is_none()
                && outlasts_backends(&service.record)
                && !self.has_backends(service)
                && self.names.get(alias).is_some_and(NameEntry::has_endpoints)
        };
        selection.target = selection.target.filter(|it| !yields(it));
        let pins = self.pins.select(name, client, selection);
        let name = selection.target.map_or(name, |it| it.dns_name(is_tasks));
        let lookup = Lookup { zone: self, name, entry: self.names.get(name), pins, selection };
        (lookup.exists() || selection.is_own).then_some(lookup)
    }

    /// Whether a service has backends, whatever their state.
    fn has_backends(&self, service: &Claimant) -> bool {
        self.names.get(service.dns_name(false)).is_some_and(NameEntry::has_backends)
    }

    /// Whether a service has a backend on a node that has not failed.
    pub(super) fn is_running(&self, service: &Claimant) -> bool {
        let entry = self.names.get(service.dns_name(true));
        entry.is_some_and(|it| it.endpoints.values().any(|it| it.standing != OwnerStatus::Failed))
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

    /// Whether a virtual IP or a running endpoint has an address of a pin. An endpoint on the pin's node counts only
    /// once it is a backend, because the pin's own container has no names for the first seconds after a boot.
    fn is_taken(&self, pin: &Pinned) -> bool {
        pin.addresses.iter().flat_map(|it| self.holders.get(it)).any(|holder| match holder {
            Holder::Endpoint(id) => self.current_row(*id).is_some_and(|it| {
                it.standing != OwnerStatus::Failed
                    && (it.node != pin.node || it.record.backend.is_some())
            }),
            Holder::Service(_) => true,
        })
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

    /// Whether a name leads a client to endpoints, even if only on failed nodes, and is not an alias of several
    /// services.
    pub fn has_endpoints(&self, name: &str, client: Client<'_>) -> bool {
        let found = self.look_up(name, client);
        found.is_some_and(|it| it.has_endpoints() && !it.selection.is_shared_alias())
    }

    /// Whether a name leads to a service of the client's project.
    pub fn has_own_service(&self, name: &str, client: Client<'_>) -> bool {
        self.look_up(name, client).is_some_and(|it| it.selection.is_own)
    }

    /// Whether there is a service of this name, or backends of it.
    pub fn has_service(&self, name: &str) -> bool {
        self.claims.get(name).is_some_and(|all| all.iter().any(|(kind, _)| kind == Kind::Alias))
            || self
                .names
                .get(name)
                .is_some_and(|entry| !entry.services.is_empty() || entry.has_backends())
    }

    /// The names that the services of several projects claim.
    pub fn contested_names(&self) -> impl Iterator<Item = &str> {
        self.claims.iter().filter(|(_, claims)| claims.is_contested()).map(|(name, _)| name)
    }

    /// Each Compose project that has a service, once with each name that the service claims.
    pub fn project_names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.claims.iter().flat_map(|(name, claims)| {
            claims.iter().filter_map(move |(_, it)| Some((it.project.as_deref()?, name)))
        })
    }
}

impl<'a> Lookup<'a> {
    /// Whether the name exists, even if only on failed nodes or for other clients.
    pub(super) fn exists(self) -> bool {
        self.entry.is_some() || self.pins.is_some() || self.selection.only.is_some()
    }

    /// Whether the name leads to endpoints, even if only on failed nodes.
    pub(super) fn has_endpoints(self) -> bool {
        self.endpoints().next().is_some()
    }

    /// Appends the addresses to `up`, or to `late` if their node is suspected.
    pub(super) fn addresses(self, family: Family, up: &mut Vec<IpAddr>, late: &mut Vec<IpAddr>) {
        if let Some(service) = self.vip_service() {
            up.extend(service.vips.iter().filter(|vip| family.has(vip)));
            return;
        }
        let (any_ready, is_lenient) = (self.any_ready(), self.includes_unready());
        for (id, role, held) in self.endpoints() {
            let out = match held.standing {
                OwnerStatus::Up => &mut *up,
                OwnerStatus::Suspected => &mut *late,
                OwnerStatus::Failed => continue,
            };
            if held.is_in_response(role, any_ready, is_lenient) {
                let asked = held.addresses().filter(|address| family.has(address));
                out.extend(asked.filter(|address| self.zone.owns_address(id, held, address)));
            }
        }
        late.extend(self.answering_pins().flat_map(|it| &it.addresses).filter(|it| family.has(it)));
    }

    /// The pins that answer because no running container has the name or their addresses.
    fn answering_pins(self) -> impl Iterator<Item = &'a Pinned> {
        let pins = self.pins.filter(|_| {
            self.vip_service().is_none()
                && self.endpoints().all(|(.., held)| held.standing == OwnerStatus::Failed)
        });
        pins.into_iter().flat_map(SelectedPins::iter).filter(move |pin| !self.zone.is_taken(pin))
    }

    /// Lists the matching services and endpoints, with their contributions to [`Self::addresses`].
    pub(super) fn parts(self) -> Vec<Part> {
        let (vip_service, any_ready) = (self.vip_service(), self.any_ready());
        let services = self.services().enumerate().map(|(rank, (id, service))| Part::Service {
            name: service.name.clone(),
            id,
            vips: service.vips.clone(),
            has_name: rank == 0,
        });
        let endpoints = self.endpoints().map(|(_, role, held)| Part::Endpoint {
            name: held.record.name.clone(),
            node: held.node,
            addresses: held.addresses().collect(),
            standing: held.standing,
            serves: role == MatchKind::ServiceName,
            told: vip_service.is_none()
                && held.standing != OwnerStatus::Failed
                && held.is_in_response(role, any_ready, self.includes_unready()),
        });
        services.chain(endpoints).chain(self.answering_pins().cloned().map(Part::Pin)).collect()
    }

    fn endpoints(self) -> impl Iterator<Item = (EndpointId, MatchKind, &'a EndpointNames)> {
        let all = self.entry.into_iter().flat_map(|entry| entry.endpoints.iter());
        all.map(|((id, role), held)| (*id, *role, &**held)).filter(move |(.., held)| {
            self.selection.admits(held.record.backend.as_ref().map(|it| &it.service))
        })
    }

    /// The services with the name, oldest first.
    fn services(self) -> impl Iterator<Item = (ServiceId, &'a ServiceRecord)> {
        let all = self.entry.into_iter().flat_map(|entry| entry.services.iter());
        all.map(|((_, id), service)| (*id, &**service))
            .filter(move |(_, it)| is_named(it, self.name) && self.selection.admits(Some(&it.name)))
    }

    /// Whether any matching endpoint accepts new connections.
    fn any_ready(self) -> bool {
        self.endpoints().any(|(.., held)| held.standing != OwnerStatus::Failed && held.is_ready())
    }

    /// Whether a service's name falls back to backends that are not ready. Aliases from `links:` lead to that name.
    fn includes_unready(self) -> bool {
        self.services().any(|(_, it)| it.labels.contains_key(CONTAINER_NAMES_LABEL))
    }

    /// The service that owns the name, if the name resolves to virtual addresses. A `tasks.` name never does.
    fn vip_service(self) -> Option<&'a ServiceRecord> {
        let (_, service) = self.services().next()?;
        let yields = outlasts_backends(service)
            && self.has_endpoints()
            && !self.entry.is_some_and(NameEntry::has_backends);
        (service.mode == ServiceMode::Vip && !yields).then_some(service)
    }
}

impl NameEntry {
    fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    fn has_backends(&self) -> bool {
        self.endpoints.iter().any(|((_, role), _)| *role == MatchKind::ServiceName)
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
