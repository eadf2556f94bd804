//! The names of one network.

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

use super::Family;
use crate::{
    collect::CollectSmall,
    records::{
        Alias, AliasesRecord, EndpointId, EndpointRecord, ServiceId, ServiceMode, ServiceRecord,
        latest,
    },
    tables::precedence,
};

/// Prefix of the name that resolves to the backends of a service, as in Docker's swarm mode.
pub(super) const BACKENDS: &str = "tasks.";
/// The label of services that Docker's plugin keeps while their containers are stopped.
const OF_ENGINES: &str = "netnode.docker";

/// The state of an endpoint's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerStatus {
    /// It is up, or restarts.
    Up,
    /// It may have failed: its addresses come last.
    Suspected,
    /// It has failed: its addresses are not answered, but its names are still ours.
    Failed,
}

/// Something behind a name, and what it adds to the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// A service.
    Service {
        /// Its name.
        name: Name,
        /// Its id.
        id: ServiceId,
        /// Its virtual addresses; none if its name resolves to the backends.
        vips: Vec<IpAddr>,
        /// Whether it has the name, or else an older service has it.
        has_name: bool,
    },
    /// An endpoint.
    Endpoint {
        /// Its name.
        name: Name,
        /// Its node.
        node: NodeId,
        /// All its addresses.
        addresses: Vec<IpAddr>,
        /// The state of its node.
        standing: OwnerStatus,
        /// Whether it is found as a backend, or else by a name of its own.
        serves: bool,
        /// Whether its addresses are in the answer.
        told: bool,
    },
}

/// An endpoint, as far as its names and addresses go.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EndpointNames {
    node: NodeId,
    name: Name,
    aliases: Vec<Name>,
    addresses: Vec<IpAddr>,
    /// The service that it is a backend of, its name there, and whether it accepts new connections.
    serves: Option<(Name, Name, bool)>,
    moves: u32,
    standing: OwnerStatus,
}

/// Why an endpoint is behind a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// The name is its own.
    Itself,
    /// The name is that of its service.
    Serves,
}

/// Everything behind one name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Meant {
    endpoints: BTreeMap<(EndpointId, Role), Arc<EndpointNames>>,
    /// Services with this name, the oldest first: that one has it.
    services: BTreeMap<(u64, ServiceId), Arc<ServiceRecord>>,
}

/// The names of one network, all in lower case, since DNS ignores case (RFC 4343).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    endpoints: BTreeMap<EndpointId, BTreeMap<NodeId, Arc<EndpointNames>>>,
    /// Aliases beside those in the rows of endpoints, by part. They count while the row of their node does.
    alias_parts: BTreeMap<(EndpointId, NodeId, u8), Arc<AliasesRecord>>,
    services: BTreeMap<ServiceId, Arc<ServiceRecord>>,
    names: BTreeMap<String, Meant>,
    /// Services by their further names, the oldest first. The first with backends has it, unless a service is called so.
    aliases: BTreeMap<String, BTreeSet<(u64, ServiceId)>>,
    /// The endpoints and services with an address.
    holders: BTreeMap<IpAddr, BTreeSet<Holder>>,
}

/// An endpoint or service with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Endpoint(EndpointId),
    Service(ServiceId),
}

impl Zone {
    /// Applies the row of an endpoint; `None`: the row is gone.
    pub fn put_endpoint(
        &mut self,
        node: NodeId,
        id: EndpointId,
        row: Option<(&EndpointRecord, OwnerStatus)>,
    ) {
        let before = self.current_row(id).cloned();
        let rows = self.endpoints.entry(id).or_default();
        match row {
            Some((record, standing)) => {
                rows.insert(node, Arc::new(EndpointNames::new(node, record, standing)));
            }
            None => drop(rows.remove(&node)),
        }
        if rows.is_empty() {
            self.endpoints.remove(&id);
        }
        let after = self.current_row(id).cloned();
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.forget_endpoint(id, &before);
        }
        if let Some(after) = after {
            self.learn_endpoint(id, &after);
        }
    }

    /// Applies a row with a part of an endpoint's aliases; `None`: the row is gone.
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
            self.forget_endpoint(id, held);
        }
        match row {
            Some(row) => self.alias_parts.insert((id, node, part), row),
            None => self.alias_parts.remove(&(id, node, part)),
        };
        if let Some(held) = &held {
            self.learn_endpoint(id, held);
        }
    }

    /// Applies the row of a service on this network; `None`: the row is gone.
    pub fn put_service(&mut self, id: ServiceId, row: Option<&ServiceRecord>) {
        if let Some(before) = self.services.remove(&id) {
            for name in service_names(&before.name) {
                self.narrow(&name, |meant| drop(meant.services.remove(&(before.created_us, id))));
            }
            for alias in before.aliases().map(str::to_ascii_lowercase) {
                let services = self.aliases.entry(alias.clone()).or_default();
                services.remove(&(before.created_us, id));
                if services.is_empty() {
                    self.aliases.remove(&alias);
                }
            }
            self.drop_holder(Holder::Service(id), &before.vips);
        }
        let Some(record) = row else { return };
        let record = Arc::new(record.clone());
        for name in service_names(&record.name) {
            let meant = self.names.entry(name).or_default();
            meant.services.insert((record.created_us, id), Arc::clone(&record));
        }
        for alias in record.aliases().map(str::to_ascii_lowercase) {
            self.aliases.entry(alias).or_default().insert((record.created_us, id));
        }
        for vip in &record.vips {
            self.holders.entry(*vip).or_default().insert(Holder::Service(id));
        }
        self.services.insert(id, record);
    }

    /// The row that counts for an endpoint, by the same rule as for the overlay's forwarding entries.
    fn current_row(&self, id: EndpointId) -> Option<&Arc<EndpointNames>> {
        latest(self.endpoints.get(&id)?, |held| held.moves).map(|(_, held)| held)
    }

    /// All names of an endpoint.
    fn names_of(&self, id: EndpointId, held: &EndpointNames) -> BTreeSet<(String, Role)> {
        let parts = self.alias_parts.range((id, held.node, 0)..=(id, held.node, u8::MAX));
        held.names(parts.flat_map(|(_, part)| &part.aliases))
    }

    fn learn_endpoint(&mut self, id: EndpointId, held: &Arc<EndpointNames>) {
        for (name, role) in self.names_of(id, held) {
            let meant = self.names.entry(name).or_default();
            meant.endpoints.insert((id, role), Arc::clone(held));
        }
        for address in &held.addresses {
            self.holders.entry(*address).or_default().insert(Holder::Endpoint(id));
        }
    }

    fn forget_endpoint(&mut self, id: EndpointId, held: &EndpointNames) {
        for (name, role) in self.names_of(id, held) {
            self.narrow(&name, |meant| drop(meant.endpoints.remove(&(id, role))));
        }
        self.drop_holder(Holder::Endpoint(id), &held.addresses);
    }

    fn narrow(&mut self, name: &str, narrow: impl FnOnce(&mut Meant)) {
        if let Some(meant) = self.names.get_mut(name) {
            narrow(meant);
            if *meant == Meant::default() {
                self.names.remove(name);
            }
        }
    }

    fn drop_holder(&mut self, holder: Holder, addresses: &[IpAddr]) {
        for address in addresses {
            if let Some(holders) = self.holders.get_mut(address) {
                holders.remove(&holder);
                if holders.is_empty() {
                    self.holders.remove(address);
                }
            }
        }
    }

    /// Adds the addresses of a name: those on nodes that are up to `up`, those on suspected nodes to `late`. Returns
    /// whether the name exists, even if only on failed nodes.
    ///
    /// The name is in lower case and without the network's.
    pub(super) fn addresses(
        &self,
        name: &str,
        family: Family,
        up: &mut Vec<IpAddr>,
        late: &mut Vec<IpAddr>,
    ) -> bool {
        let own = self.name_of_service(name);
        let name = own.as_deref().unwrap_or(name);
        let Some(meant) = self.names.get(name) else { return false };
        if let Some(service) = meant.by_address(name) {
            up.extend(service.vips.iter().filter(|vip| family.has(vip)));
            return true;
        }
        let any_ready = meant.any_ready();
        for ((id, role), held) in &meant.endpoints {
            let out = match held.standing {
                OwnerStatus::Up => &mut *up,
                OwnerStatus::Suspected => &mut *late,
                OwnerStatus::Failed => continue,
            };
            if held.is_told_as(*role, any_ready) {
                let own = held.addresses.iter().filter(|address| self.has(*id, held, address));
                out.extend(own.filter(|address| family.has(address)));
            }
        }
        true
    }

    /// The own name of the service that has this as a further name.
    fn name_of_service(&self, name: &str) -> Option<String> {
        let (backends, alias) = match name.strip_prefix(BACKENDS) {
            Some(service) => (BACKENDS, service),
            None => ("", name),
        };
        let claimants = self.aliases.get(alias)?;
        if self.names.get(alias).is_some_and(|meant| !meant.services.is_empty()) {
            return None;
        }
        let mut services = claimants.iter().filter_map(|(_, id)| self.services.get(id));
        let oldest = services.clone().next()?;
        let service = services.find(|service| claimants.len() > 1 && self.has_backends(service));
        let service = service.unwrap_or(oldest);
        let yields = self.names.get(alias).is_some_and(Meant::has_endpoints)
            && outlasts_backends(service)
            && !self.has_backends(service);
        (!yields).then(|| format!("{backends}{}", lower(&service.name)))
    }

    /// Whether several services have this alias, as Compose projects on a shared network do.
    pub(super) fn is_contested(&self, name: &str) -> bool {
        let alias = name.strip_prefix(BACKENDS).unwrap_or(name);
        self.aliases.get(alias).is_some_and(|claimants| claimants.len() > 1)
    }

    /// Whether a service has backends, whatever their state.
    fn has_backends(&self, service: &ServiceRecord) -> bool {
        self.names.get(&lower(&service.name)).is_some_and(Meant::has_backends)
    }

    /// Whether an endpoint has an address that it claims. If two claim one, packets reach only the winner: clients of
    /// the other would talk to a stranger.
    fn has(&self, id: EndpointId, held: &EndpointNames, address: &IpAddr) -> bool {
        let rank = |id: EndpointId, held: &EndpointNames| {
            precedence((held.node, id), held.standing != OwnerStatus::Failed, held.moves)
        };
        let first = |holder: &Holder| match holder {
            Holder::Endpoint(other) if *other != id => self
                .current_row(*other)
                .is_none_or(|other_held| rank(*other, other_held) < rank(id, held)),
            Holder::Endpoint(_) | Holder::Service(_) => true,
        };
        self.holders.get(address).is_none_or(|holders| holders.iter().all(first))
    }

    /// Everything behind a name, and what it adds to [`Zone::addresses`].
    pub(super) fn parts(&self, name: &str) -> Vec<Part> {
        let own = self.name_of_service(name);
        let name = own.as_deref().unwrap_or(name);
        let Some(meant) = self.names.get(name) else { return Vec::new() };
        let (by_address, any_ready) = (meant.by_address(name), meant.any_ready());
        let mut services = meant.services.iter().filter(|(_, s)| is_called(s, name)).peekable();
        let holder = services.peek().map(|((_, id), _)| *id);
        let service = |((_, id), service): (&(u64, ServiceId), &Arc<ServiceRecord>)| {
            let (name, vips) = (service.name.clone(), service.vips.clone());
            Part::Service { name, id: *id, vips, has_name: holder == Some(*id) }
        };
        let endpoint =
            |((_, role), held): (&(EndpointId, Role), &Arc<EndpointNames>)| Part::Endpoint {
                name: held.name.clone(),
                node: held.node,
                addresses: held.addresses.clone(),
                standing: held.standing,
                serves: *role == Role::Serves,
                told: by_address.is_none()
                    && held.standing != OwnerStatus::Failed
                    && held.is_told_as(*role, any_ready),
            };
        services.map(service).chain(meant.endpoints.iter().map(endpoint)).collect()
    }

    /// Adds the names of an address on this network to `out`.
    pub(super) fn pointers(&self, address: IpAddr, out: &mut Vec<String>) {
        for holder in self.holders.get(&address).into_iter().flatten() {
            match holder {
                Holder::Service(id) => {
                    out.extend(self.services.get(id).map(|service| lower(&service.name)));
                }
                Holder::Endpoint(id) => {
                    let held =
                        self.current_row(*id).filter(|held| held.standing != OwnerStatus::Failed);
                    let held = held.filter(|held| self.has(*id, held, &address));
                    out.extend(held.map(|held| lower(&held.name)));
                }
            }
        }
    }

    /// Whether a name exists, even if only on failed nodes.
    pub(super) fn has_name(&self, name: &str) -> bool {
        self.names.contains_key(name) || self.name_of_service(name).is_some()
    }

    /// Whether a name leads to endpoints, even if only on failed nodes, and is not an alias of several services.
    pub fn has_endpoints(&self, name: &str) -> bool {
        let service = self.name_of_service(name);
        let meant = self.names.get(service.as_deref().unwrap_or(name));
        meant.is_some_and(Meant::has_endpoints) && !self.is_contested(name)
    }

    /// Whether there is a service of this name, or backends of it.
    pub(super) fn has_service(&self, name: &str) -> bool {
        self.aliases.contains_key(name)
            || self
                .names
                .get(name)
                .is_some_and(|meant| !meant.services.is_empty() || meant.has_backends())
    }
}

impl Meant {
    fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    fn has_backends(&self) -> bool {
        self.endpoints.keys().any(|(_, role)| *role == Role::Serves)
    }

    /// Whether one of its endpoints accepts new connections.
    fn any_ready(&self) -> bool {
        self.endpoints.values().any(|held| held.standing != OwnerStatus::Failed && held.is_ready())
    }

    /// The service that has a name, if the name resolves to virtual addresses. That of its backends (`tasks.`) never
    /// does.
    fn by_address(&self, name: &str) -> Option<&ServiceRecord> {
        let holder = self.services.values().find(|service| is_called(service, name));
        let yields =
            |service| outlasts_backends(service) && self.has_endpoints() && !self.has_backends();
        holder
            .filter(|service| service.mode == ServiceMode::Vip && !yields(service))
            .map(|service| &**service)
    }
}

/// Whether a service may outlast its backends for long. Without any, it leaves its names to containers that run.
fn outlasts_backends(service: &ServiceRecord) -> bool {
    service.labels.contains_key(OF_ENGINES)
}

fn is_called(service: &ServiceRecord, name: &str) -> bool {
    service.name.as_str().eq_ignore_ascii_case(name)
}

impl EndpointNames {
    fn new(node: NodeId, record: &EndpointRecord, standing: OwnerStatus) -> Self {
        let serves = record
            .backend
            .as_ref()
            .map(|backend| (backend.service.clone(), backend.task.clone(), backend.takes_new()));
        Self {
            node,
            name: record.name.clone(),
            aliases: record.aliases.clone(),
            addresses: record.addresses.iter().map(IpNet::addr).collect(),
            serves,
            moves: record.moves,
            standing,
        }
    }

    /// Whether it accepts new connections. Only a backend can say that it does not.
    fn is_ready(&self) -> bool {
        self.serves.as_ref().is_none_or(|(.., takes_new)| *takes_new)
    }

    /// A backend that is not ready is found by a name of its own only if no ready endpoint shares that name.
    fn is_told_as(&self, role: Role, any_ready: bool) -> bool {
        self.is_ready() || (role == Role::Itself && !any_ready)
    }

    /// All its names, if it has these aliases as well.
    fn names<'a>(&self, aliases: impl Iterator<Item = &'a Alias>) -> BTreeSet<(String, Role)> {
        // By the name of its service it is found as long as it accepts new connections.
        let is_services = |name: &String| {
            self.serves.as_ref().is_some_and(|(service, ..)| *name == lower(service))
        };
        let own = [&self.name].into_iter().chain(&self.aliases).map(lower);
        let own = own.chain(aliases.map(|alias| alias.as_str().to_ascii_lowercase()));
        let own = own.filter(|name| !is_services(name));
        let mut names: BTreeSet<_> = own.map(|name| (name, Role::Itself)).collect_small();
        if let Some((service, task, _)) = &self.serves {
            names.extend(service_names(service).map(|name| (name, Role::Serves)));
            names.insert((format!("{}.{}", lower(task), lower(service)), Role::Itself));
        }
        names
    }
}

/// The names of a service: its own, and that of its backends.
fn service_names(service: &Name) -> [String; 2] {
    let name = lower(service);
    [format!("{BACKENDS}{name}"), name]
}

fn lower(name: &Name) -> String {
    name.as_str().to_ascii_lowercase()
}
