//! The catalogue of services, which resolves conflicts over names, virtual IPs and ports, and derives each
//! service's state.
//!
//! A service's backends are the endpoints that name it, on any node. Its row defines how it is reached, and
//! backends may exist before the row does. In a conflict, the older service wins on every node. The other
//! service reports the conflict and keeps its remaining claims.

use alloc::{string::String, sync::Arc, vec::Vec};
use core::{fmt, net::IpAddr};

use netdb_gossip_core::identity::Name;
use netnode_values::DOCKER_LABEL;

pub use crate::tables::conflicts::FindError;
use crate::{
    cow_map::CowMap,
    records::{Backend, NetworkId, Protocol, PublishMode, PublishedPort, ServiceId, ServiceRecord},
    tables::conflicts::{self, Claims, find_id, lower_case},
};

/// The label in which the Docker plugin stores `SERVICE` for a service that is named `SERVICE.NETWORK`.
const FULL_NAME_LABEL: &str = "netnode.service";

/// A resource that only one service can hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The service's name, which is unique across all networks.
    Name(Name),
    /// A virtual address on a network.
    Vip(NetworkId, IpAddr),
    /// A port that is open on all hosts. Ports in `host` mode are not claimed, because they conflict only per
    /// host.
    Port(PublishedPort),
}

/// Groups the claims that may conflict with each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// One name, in lower case.
    Name(Name),
    /// One virtual IP on one network.
    Vip(NetworkId, IpAddr),
    /// All ports of one protocol. They share a key because a port range may overlap any of them.
    Ports(Protocol),
}

impl conflicts::Claim for Claim {
    type Key = Key;

    fn place(&self) -> Key {
        match self {
            Self::Name(name) => Key::Name(lower_case(name)),
            Self::Vip(network, address) => Key::Vip(*network, *address),
            Self::Port(port) => Key::Ports(port.protocol),
        }
    }

    fn clashes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Port(one), Self::Port(other)) => one.clashes(other) || one.shares_range(other),
            _ => self == other,
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "the name {name}"),
            Self::Vip(_, address) => write!(f, "the address {address}"),
            Self::Port(port) => write!(f, "port {port}"),
        }
    }
}

/// A name, virtual IP or port that a service can't use because an older service already has it.
pub type Conflict = conflicts::Conflict<Claim, ServiceId>;

/// A service in the catalogue, with its conflicts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The service's definition.
    pub record: ServiceRecord,
    /// The names, virtual IPs and ports that this service can't use, because older services already have them.
    pub conflicts: Vec<Conflict>,
}

/// All services, by ID. Cloning takes a few microseconds regardless of their number.
#[derive(Clone, Debug, Default)]
pub struct Services {
    entries: CowMap<ServiceId, Listed>,
    /// An index of `entries` by network.
    by_network: CowMap<(NetworkId, ServiceId), Listed>,
    /// The `entries` that publish a port in any mode, or have a health check port.
    with_ports: CowMap<ServiceId, Listed>,
    /// The index of the names, virtual IPs and ports that services use. In a conflict, the older service wins.
    claims: Claims<Claim, u64, ServiceId>,
}

impl Services {
    /// Builds the catalogue from rows in any order.
    pub fn new(rows: impl IntoIterator<Item = (ServiceId, ServiceRecord)>) -> Self {
        let mut services = Self::default();
        for (id, record) in rows {
            services.handle_row(id, Some(record));
        }
        services
    }

    /// Inserts or replaces a service, or removes it if `row` is `None`. Only the affected services are
    /// recomputed.
    pub fn handle_row(&mut self, id: ServiceId, row: Option<ServiceRecord>) {
        let before = self.get(id).map(|listed| (listed.record.network, claims(&listed.record)));
        let (network, before) = before.unzip();
        let now = row.as_ref().map(|record| (record.created_us, claims(record)));
        let others = self.claims.replace(id, &before.unwrap_or_default(), now);
        if let Some(network) = network {
            self.by_network.remove(&(network, id));
            self.with_ports.remove(&id);
        }
        match row {
            Some(record) => self.put(id, record),
            None => drop(self.entries.remove(&id)),
        }
        for other in others {
            if let Some(record) = self.get(other).map(|listed| listed.record.clone()) {
                self.put(other, record);
            }
        }
    }

    fn put(&mut self, id: ServiceId, record: ServiceRecord) {
        let conflicts = self.claims.conflicts(Some(id), claims(&record));
        let listed = Arc::new(Listed { record, conflicts });
        self.by_network.insert_shared((listed.record.network, id), Arc::clone(&listed));
        if !listed.record.ports.is_empty() || listed.record.health().is_some() {
            self.with_ports.insert_shared(id, Arc::clone(&listed));
        }
        self.entries.insert_shared(id, listed);
    }

    /// The services that were added, removed or changed since the snapshot `before`, with their old and new
    /// values.
    pub fn changes_since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (ServiceId, Option<&'a Listed>, Option<&'a Listed>)> {
        let changes = self.entries.changes_since(&before.entries).into_iter();
        changes.map(|(id, old, new)| (*id, old, new))
    }

    /// Iterates over all services in order of ID.
    pub fn iter(&self) -> impl Iterator<Item = (ServiceId, &Listed)> {
        self.entries.iter().map(|(id, listed)| (*id, listed))
    }

    /// Looks up a service by its full ID.
    pub fn get(&self, id: ServiceId) -> Option<&Listed> {
        self.entries.get(&id)
    }

    /// The service that holds this resource or a conflicting resource.
    pub fn holder(&self, claim: &Claim) -> Option<ServiceId> {
        self.claims.holder(claim)
    }

    /// Looks up the service that holds a name.
    pub fn named(&self, name: &Name) -> Option<(ServiceId, &Listed)> {
        let id = self.holder(&Claim::Name(name.clone()))?;
        Some((id, self.get(id)?))
    }

    /// The services whose names match case-insensitively, oldest first. Each has its own backends, address
    /// and ports.
    pub fn called_like(&self, name: &Name) -> impl Iterator<Item = (ServiceId, &Listed)> + use<'_> {
        let all = self.claims.claimants_with_same_key(&Claim::Name(name.clone()));
        all.filter_map(|id| Some((id, self.get(id)?)))
    }

    /// The services on a network.
    pub fn on(&self, network: NetworkId) -> impl Iterator<Item = (ServiceId, &Listed)> {
        let from = self.by_network.from_key(&(network, ServiceId::default()));
        let on = from.take_while(move |((of, _), _)| *of == network);
        on.map(|((_, id), listed)| (*id, listed))
    }

    /// The services that publish a port in any mode, or have a health check port.
    pub fn with_ports(&self) -> impl Iterator<Item = (ServiceId, &Listed)> {
        self.with_ports.iter().map(|(id, listed)| (*id, listed))
    }

    /// The services that have ingress ports or a health check port.
    pub fn in_mesh(&self) -> impl Iterator<Item = (ServiceId, &Listed)> {
        let ids = self.claims.claimants_from(&Key::Ports(Protocol::Tcp));
        ids.into_iter().filter_map(|id| Some((id, self.get(id)?)))
    }

    /// The conflicts that `record` would have with other services. Pass `id` when updating an existing
    /// service.
    pub fn taken(&self, id: Option<ServiceId>, record: &ServiceRecord) -> Vec<Conflict> {
        self.claims.conflicts(id, claims(record))
    }

    /// Finds a service by name, or else by an ID prefix of at least
    /// [`MIN_ID_DIGITS`](crate::tables::conflicts::MIN_ID_DIGITS).
    ///
    /// # Errors
    /// No service matches, or the prefix is ambiguous.
    pub fn find(&self, text: &str) -> Result<ServiceId, FindError> {
        let by_name = Name::new(text).ok().and_then(|name| self.holder(&Claim::Name(name)));
        // API clients pass the full ID, which needs no scan.
        let by_id = || text.parse().ok().filter(|id| self.get(*id).is_some());
        by_name
            .or_else(by_id)
            .or_else(|| self.find_without_host(text))
            .map_or_else(|| find_id("service", self.iter().map(|(id, _)| id), text), Ok)
    }

    /// Finds the service `PROJECT_SERVICE-HOST` by its alias `PROJECT_SERVICE`, unless several hosts have such a service.
    fn find_without_host(&self, text: &str) -> Option<ServiceId> {
        let mut all = self.iter().filter(|(_, Listed { record, .. })| {
            let name = record.name.as_str();
            name.strip_prefix(text).is_some_and(|host| host.starts_with('-'))
                && full_name(record) == name
                && text.contains('_')
                && netnode_values::names::aliases(&record.labels).any(|it| it == text)
        });
        all.next().filter(|_| all.next().is_none()).map(|(id, _)| id)
    }
}

/// The name that leads to a service of the Docker plugin on each of its containers' networks.
pub(crate) fn full_name(service: &ServiceRecord) -> &str {
    let stored = service.labels.get(DOCKER_LABEL).and(service.labels.get(FULL_NAME_LABEL));
    stored.map_or(service.name.as_str(), String::as_str)
}

fn claims(record: &ServiceRecord) -> Vec<Claim> {
    let vips = record.vips.iter().map(|vip| Claim::Vip(record.network, *vip));
    let ingress = record.ports.iter().filter(|port| port.mode == PublishMode::Ingress);
    let name = core::iter::once(Claim::Name(record.name.clone()));
    let ports = ingress.copied().chain(record.health());
    name.chain(vips).chain(ports.map(Claim::Port)).collect()
}

/// The backend counts of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Backends that accept new connections.
    pub ready: usize,
    /// All backends, whether ready or not.
    pub all: usize,
    /// Backends for which [`Backend::is_last_resort`] holds. They don't count as ready.
    pub last_resorts: usize,
}

impl Tally {
    /// Counts a backend. `here` is `false` if its node is known to be down.
    pub fn add(&mut self, backend: &Backend, here: bool) {
        self.all += 1;
        self.ready += usize::from(here && backend.takes_new());
        self.last_resorts += usize::from(here && backend.is_last_resort());
    }

    /// Whether containers connect to the service's only backend although it is unhealthy.
    pub fn uses_last_resort(self) -> bool {
        self.all == 1 && self.last_resorts == 1
    }
}

/// The status of a service, as shown to users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The service has a ready backend, or its backends are not known on this node.
    Ready,
    /// The service has no ready backend, for the stated reason.
    Pending(&'static str),
    /// An older service already has this service's name, or one of its virtual IPs or ports.
    Conflict(Conflict),
}

impl Listed {
    /// Derives the status from the conflicts, whether the network still exists, and the backend counts if
    /// they are known.
    pub fn state(&self, network_is_there: bool, tally: Option<Tally>) -> State {
        if let Some(conflict) = self.conflicts.first() {
            return State::Conflict(conflict.clone());
        }
        match tally {
            _ if !network_is_there => State::Pending("the service's network does not exist"),
            Some(Tally { all: 0, .. }) => State::Pending("the service has no backends"),
            Some(tally) if tally.uses_last_resort() => {
                State::Pending("unhealthy, but reachable from containers")
            }
            Some(Tally { ready: 0, .. }) => State::Pending("no backend is ready"),
            _ => State::Ready,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{collections::BTreeMap, string::ToString, vec};

    use proptest::{collection::vec as many, option, prelude::*};

    use super::*;
    use crate::records::{BackendState, ServiceMode};

    fn id(n: u8) -> ServiceId {
        ServiceId([n; 16])
    }

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn port(published: u16, bind: &str) -> PublishedPort {
        let (protocol, mode) = (Protocol::Tcp, PublishMode::Ingress);
        PublishedPort { protocol, published, target: 80, mode, bind: bind.parse().ok(), count: 1 }
    }

    fn service(called: &str, vip: u8, ports: Vec<PublishedPort>, created_us: u64) -> ServiceRecord {
        ServiceRecord {
            vips: vec![IpAddr::from([10, 0, 0, vip])],
            ports,
            created_us,
            ..ServiceRecord::new(name(called), NetworkId([1; 16]), ServiceMode::Vip)
        }
    }

    #[test]
    fn older_service_wins_a_name_vip_or_port_conflict() {
        let rows = [
            (id(1), service("web", 1, vec![port(80, "any")], 20)),
            (id(2), service("web", 2, vec![port(443, "192.0.2.1")], 10)),
            (id(3), service("shop", 2, vec![port(443, "0.0.0.0"), port(80, "192.0.2.1")], 30)),
            (id(4), service("mail", 4, vec![port(443, "192.0.2.2")], 40)),
        ];
        let all = Services::new(rows);
        let conflicts_of = |n| {
            let lost = all.get(id(n)).unwrap().conflicts.iter();
            lost.map(|c| alloc::format!("{} {:?}", c.claim, c.with)).collect::<Vec<_>>()
        };
        assert_eq!(conflicts_of(1), ["the name web 02020202"]);
        assert!(
            conflicts_of(2).is_empty() && conflicts_of(4).is_empty(),
            "who lost a port does not have it"
        );
        assert_eq!(
            conflicts_of(3),
            [
                "the address 10.0.0.2 02020202",
                "port 0.0.0.0:443:80/tcp 02020202",
                "port 192.0.2.1:80:80/tcp 01010101"
            ]
        );
        assert_eq!((all.find("web"), all.find("0303")), (Ok(id(2)), Ok(id(3))));
        let unknown = all.find("db").unwrap_err();
        assert_eq!(unknown.to_string(), "no service found with name or ID db");
        assert_eq!(all.on(NetworkId([1; 16])).count(), 4);
        assert_eq!(all.on(NetworkId([2; 16])).count(), 0);
    }

    #[test]
    fn updated_service_does_not_conflict_with_its_own_name_vip_or_ports() {
        let all = Services::new([(id(1), service("web", 1, vec![port(80, "any")], 1))]);
        let clash = |id, record: &ServiceRecord| Some(all.taken(id, record).first()?.with);
        let own = service("web", 1, vec![port(80, "::"), port(81, "any")], 1);
        assert_eq!(clash(Some(id(1)), &own), None);
        assert_eq!(clash(None, &own), Some(id(1)));
        assert_eq!(clash(None, &service("db", 2, vec![port(80, "::")], 2)), Some(id(1)));
        let host = PublishedPort { mode: PublishMode::Host, ..port(80, "any") };
        assert_eq!(clash(None, &service("db", 2, vec![host], 2)), None);
    }

    #[test]
    fn published_port_range_conflicts_with_other_services_regardless_of_bind_address() {
        let range = |first, count| PublishedPort { count, ..port(first, "192.0.2.1") };
        let all = Services::new([
            (id(1), service("ftp", 1, vec![range(100, 100)], 1)),
            (id(2), service("web", 2, vec![port(200, "any")], 2)),
        ]);
        let clash = |id, port| {
            let record = service("new", 3, vec![port], 3);
            all.taken(id, &record).first().map(|conflict| conflict.with)
        };
        assert_eq!(clash(None, port(199, "192.0.2.2")), Some(id(1)));
        assert_eq!(clash(None, range(91, 10)), Some(id(1)));
        assert_eq!(clash(None, range(90, 10)), None);
        assert_eq!(clash(Some(id(1)), range(100, 101)), Some(id(2)));
    }

    #[test]
    fn service_is_ready_once_it_has_a_ready_backend() {
        let rows = [(id(1), service("web", 1, vec![], 1)), (id(2), service("web", 2, vec![], 2))];
        let all = Services::new(rows);
        let (web, other) = (all.get(id(1)).unwrap(), all.get(id(2)).unwrap());
        let mut tally = Tally::default();
        let why = |tally| web.state(true, Some(tally));
        assert_eq!(why(tally), State::Pending("the service has no backends"));
        let ready = Backend::new(name("web"), name("web.1"));
        tally.add(&Backend { state: BackendState::Draining, ..ready.clone() }, true);
        tally.add(&ready, false);
        assert_eq!(why(tally), State::Pending("no backend is ready"));
        tally.add(&ready, true);
        assert_eq!(
            (why(tally), tally),
            (State::Ready, Tally { ready: 1, all: 3, last_resorts: 0 })
        );
        assert_eq!(web.state(true, None), State::Ready);
        assert_eq!(
            web.state(false, Some(tally)),
            State::Pending("the service's network does not exist")
        );
        assert!(matches!(other.state(true, Some(tally)), State::Conflict(c) if c.with == id(1)));
    }

    proptest! {
        #[test]
        fn incremental_service_table_matches_a_full_rebuild(
            steps in many(
                (0_u8..8, option::weighted(0.8, (
                    "[ab]", 0_u8..3, many((80_u16..84, 0_usize..4, 1_u16..3), 0..3), 0_u64..4, 1_u8..3,
                ))),
                1..40,
            ),
        ) {
            let binds = ["any", "0.0.0.0", "192.0.2.1", "::"];
            let (mut services, mut rows) = (Services::default(), BTreeMap::new());
            for (n, row) in steps {
                let row = row.map(|(called, vip, ports, at, network)| {
                    let ports = ports.into_iter().map(|(number, bind, count)| {
                        PublishedPort { count, ..port(number, binds[bind]) }
                    });
                    let record = service(&called, vip, ports.collect(), at);
                    ServiceRecord { network: NetworkId([network; 16]), ..record }
                });
                services.handle_row(id(n), row.clone());
                rows.remove(&id(n));
                rows.extend(row.map(|row| (id(n), row)));
            }
            let at_once = Services::new(rows.clone().into_iter().rev());
            prop_assert!(services.iter().eq(at_once.iter()));
            for network in (0..4).map(|n| NetworkId([n; 16])) {
                let on = services.iter().filter(|(_, listed)| listed.record.network == network);
                prop_assert!(services.on(network).eq(on));
            }
            let with_ports = services.iter().filter(|(_, listed)| !listed.record.ports.is_empty());
            prop_assert!(services.in_mesh().eq(with_ports));
            for (id, record) in &rows {
                let conflicts = &services.get(*id).unwrap().conflicts;
                prop_assert_eq!(&services.taken(Some(*id), record), conflicts);
                for conflict in conflicts {
                    let older = &services.get(conflict.with).unwrap().record;
                    prop_assert!((older.created_us, conflict.with) < (record.created_us, *id));
                }
            }
        }
    }
}
