//! Decides which services answer for a name that several services claim on one network.
//!
//! A client gets its own Compose project's service. For other clients, a service's name beats an alias, and an alias
//! leads to the oldest service that has backends or data. DNS, `service ls`, `why` and `doctor` all use this decision.

use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    sync::Arc,
};

use netdb_gossip_core::identity::Name;
pub(super) use netnode_values::names::Kind;
use netnode_values::{
    DATA_ID_LABEL, DATA_LABEL, DOCKER_LABEL,
    names::{claimed, compose_project},
};

use crate::{
    records::{ServiceId, ServiceRecord},
    small_map::SmallMap,
    tables::services::full_name,
};

/// Prefix of the name that resolves to the backends of a service, as in Docker's swarm mode.
pub const TASKS_PREFIX: &str = "tasks.";

/// The sandbox that looks up a name.
#[derive(Clone, Copy, Debug, Default)]
pub struct Client<'a> {
    /// The sandbox's Compose project, and the service that has the name in that project, as far as this host's containers
    /// or placement show. That service counts even before it exists, and even if it is only on Docker's own networks.
    pub own: Owner<'a>,
    /// Whether the container was created under release 0.4.0 or earlier, which didn't prefer the client's project. Its
    /// data may be in another project's database, so its answers must not change until it is recreated. They can't be
    /// stored instead, because they depend on which services run at the time of each query.
    pub predates_upgrade: bool,
}

/// The services of a Compose project, and one further service.
#[derive(Clone, Copy, Debug, Default)]
pub struct Owner<'a> {
    /// The name of the project.
    pub project: Option<&'a str>,
    /// The name of the service, without a network.
    pub service: Option<&'a str>,
}

impl Owner<'_> {
    pub(super) fn includes(&self, service: &Claimant) -> bool {
        (self.project.is_some() && self.project == service.project.as_deref())
            || self.service == Some(&service.full_name)
    }
}

/// A service, with the properties that decide its claims.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claimant {
    pub(super) id: ServiceId,
    pub(super) record: Arc<ServiceRecord>,
    /// The name that leads to the service on each of its containers' networks.
    pub(super) full_name: String,
    pub(super) project: Option<String>,
    pub(super) has_data: bool,
    /// `tasks.NAME` in lower case.
    tasks_name: String,
}

impl Claimant {
    /// The service's name in lower case, with or without [`TASKS_PREFIX`].
    pub(super) fn dns_name(&self, is_tasks: bool) -> &str {
        let start = if is_tasks { 0 } else { TASKS_PREFIX.len() };
        self.tasks_name.get(start..).unwrap_or_default()
    }

    /// Whether both services use the same directories and volumes on the same host.
    pub(super) fn has_data_of(&self, other: &Self) -> bool {
        let id = self.record.labels.get(DATA_ID_LABEL);
        id.is_some() && id == other.record.labels.get(DATA_ID_LABEL)
    }

    pub(super) fn owner(&self) -> Owner<'_> {
        Owner { project: self.project.as_deref(), service: Some(&self.full_name) }
    }
}

/// The Compose project of a service that the Docker plugin has created.
pub fn project_of(service: &ServiceRecord) -> Option<&str> {
    service.labels.get(DOCKER_LABEL).and(compose_project(full_name(service), &service.labels))
}

/// Sorts the services with a name before all other claims, and older services first.
type ClaimKey = (bool, u64, ServiceId, Kind);

/// The claims to one name, in order of precedence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Claims(SmallMap<ClaimKey, Arc<Claimant>>);

/// The claims on one network, by name in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClaimIndex(BTreeMap<String, Claims>);

impl ClaimIndex {
    pub(super) fn insert(&mut self, id: ServiceId, record: &Arc<ServiceRecord>) {
        let claimant = Arc::new(Claimant {
            id,
            record: Arc::clone(record),
            full_name: full_name(record).to_string(),
            project: project_of(record).map(String::from),
            has_data: record.labels.contains_key(DATA_LABEL),
            tasks_name: format!("{TASKS_PREFIX}{}", record.name).to_ascii_lowercase(),
        });
        for (name, key) in keys(id, record) {
            self.0.entry(name).or_default().0.put(key, Some(Arc::clone(&claimant)));
        }
    }

    pub(super) fn remove(&mut self, id: ServiceId, record: &ServiceRecord) {
        for (name, key) in keys(id, record) {
            if let Some(Claims(claims)) = self.0.get_mut(&name) {
                claims.put(key, None);
                if claims.is_empty() {
                    self.0.remove(&name);
                }
            }
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Claims> {
        self.0.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &Claims)> {
        self.0.iter().map(|(name, claims)| (name.as_str(), claims))
    }
}

fn keys(id: ServiceId, record: &ServiceRecord) -> impl Iterator<Item = (String, ClaimKey)> {
    claimed(record.name.as_str(), &record.labels)
        .map(move |(name, kind)| (name, (kind != Kind::Name, record.created_us, id, kind)))
}

/// The outcome of the claims to a name for one client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Selection<'a> {
    claims: Option<&'a Claims>,
    /// The only services that may answer, even while they are stopped. `None` unless that excludes another service.
    pub(super) only: Option<Owner<'a>>,
    /// The service for which the name stands as an alias.
    pub(super) target: Option<&'a Claimant>,
    /// Whether the name leads to a service of the client's project.
    pub(super) is_own: bool,
}

impl Claims {
    pub(super) fn iter(&self) -> impl Iterator<Item = (Kind, &Claimant)> {
        self.0.iter().map(|((.., kind), service)| (*kind, &**service))
    }

    /// Whether the claimants belong to several projects. A service without a project counts as its own project.
    pub(super) fn is_contested(&self) -> bool {
        let first = self.iter().next().map_or_default(|(_, it)| it.owner());
        self.iter().any(|(_, it)| !first.includes(it))
    }

    /// Decides who answers a client for the name, or for `tasks.NAME`.
    pub(super) fn select<'a>(
        &'a self,
        Client { own, predates_upgrade }: Client<'a>,
        is_tasks: bool,
        has_backends: impl Fn(&Claimant) -> bool,
    ) -> Selection<'a> {
        let is_listed = |kind: Kind| kind == Kind::Listed && !is_tasks;
        let leads_to_containers = || self.iter().any(|(kind, _)| is_listed(kind));
        let has_own = !predates_upgrade && self.iter().any(|(_, it)| own.includes(it));
        let owner = if has_own || (!predates_upgrade && own.service.is_some()) {
            Some(own)
        } else if predates_upgrade && leads_to_containers() {
            // Such a client gets the containers of all projects.
            None
        } else {
            // A project that was renamed has a new service with the same data, which replaces the old service.
            let is_replaced = |old: &Claimant| {
                let mut others = self.iter().filter(|(_, it)| it.id != old.id);
                old.has_data
                    && others.any(|(_, it)| it.has_data_of(old) && has_backends(it))
                    && !has_backends(old)
            };
            let mut current =
                self.iter().filter(|(kind, it)| *kind == Kind::Name || !is_replaced(it));
            let holder = current.find(|(kind, it)| match kind {
                Kind::Name => true,
                // Among containers, a service without data would not answer alone, but together with all the others.
                Kind::Alias => it.has_data || (has_backends(it) && !leads_to_containers()),
                Kind::Listed | Kind::Container => it.has_data && !predates_upgrade,
            });
            holder.filter(|(_, it)| it.has_data).map(|(_, it)| it.owner())
        };
        let only = owner.filter(|owner| self.iter().any(|(_, it)| !owner.includes(it)));
        let selection = Selection { claims: Some(self), only, ..Selection::default() };
        let aliases = || selection.eligible().filter(|it| it.0 == Kind::Alias).map(|it| it.1);
        let alias = aliases().find(|it| has_backends(it)).or_else(|| aliases().next());
        let alias = alias.filter(|_| selection.eligible().all(|(kind, _)| kind != Kind::Name));
        Selection {
            target: alias.filter(|_| !selection.eligible().any(|(kind, _)| is_listed(kind))),
            is_own: has_own || alias.is_some_and(|it| own.includes(it)),
            ..selection
        }
    }
}

impl<'a> Selection<'a> {
    /// All claims to the name.
    pub(super) fn claims(self) -> impl Iterator<Item = (Kind, &'a Claimant)> {
        self.claims.into_iter().flat_map(Claims::iter)
    }

    /// The claims of the services that may answer.
    pub(super) fn eligible(self) -> impl Iterator<Item = (Kind, &'a Claimant)> {
        self.claims().filter(move |(_, it)| self.only.is_none_or(|only| only.includes(it)))
    }

    /// The service that answers alone, because it has the name or the alias.
    pub(super) fn holder(self) -> Option<&'a Claimant> {
        self.target.or_else(|| self.eligible().find(|it| it.0 == Kind::Name).map(|it| it.1))
    }

    /// Whether several services have the name as an alias.
    pub(super) fn is_shared_alias(self) -> bool {
        self.claims().filter(|(kind, _)| *kind == Kind::Alias).nth(1).is_some()
    }

    /// Whether the response may include a service or its backends. `None` stands for an endpoint without a service.
    pub(super) fn admits(self, service: Option<&Name>) -> bool {
        let Some(only) = self.only.filter(|_| self.target.is_none()) else { return true };
        service.is_some_and(|service| {
            // A service's label may be too short for all the names of its containers.
            let network = only.service.and_then(|it| service.as_str().strip_prefix(it));
            network.is_some_and(|it| it.is_empty() || it.starts_with('.'))
                || self.eligible().any(|(_, it)| it.record.name == *service)
        })
    }
}
