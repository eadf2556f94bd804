//! Merges the containers of all hosts into the list that a client of the read-only Docker API sees.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use netnode_lifecycle::docker::COMPOSE_PROJECT;

use super::{
    Container, Description,
    labels::{Definitions, Options, are_replicas, is_enabled, is_service, service_of},
};

/// The containers that one client of the read-only Docker API sees.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The containers by ID.
    pub containers: BTreeMap<String, Container>,
    /// The containers that would be ready, but are left out because their Traefik labels conflict with another
    /// container's.
    pub conflicts: Vec<Conflict>,
    /// The addresses of all containers, including the containers that are left out.
    pub(super) addresses: BTreeSet<IpAddr>,
}

/// Two containers on different hosts define one Traefik object differently, which Traefik would then discard, or they
/// belong to unrelated projects and define one service, which Traefik would merge.
#[derive(Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The label prefix of the object.
    pub object: String,
    /// The container whose definition is used.
    pub winner: Container,
    /// The container that is left out.
    pub loser: Container,
}

impl View {
    /// Builds the view from containers with distinct IDs.
    pub fn new(mut all: Vec<Container>) -> Self {
        let addresses = all.iter().flat_map(|it| it.placement.addresses());
        let addresses = addresses.map(|(_, address)| address).collect();
        separate_host_projects(&mut all);
        drop_replaceable(&mut all);
        let spans_hosts = all.iter().any(|it| !it.is_local);
        let conflicts = if spans_hosts { drop_conflicting(&mut all) } else { Vec::new() };
        let containers = all.into_iter().map(|it| (it.id.clone(), it)).collect();
        Self { containers, conflicts, addresses }
    }

    /// Finds the Traefik services whose servers are on different hosts and have different routers, with two such
    /// servers each. Traefik merges services by name, so each of these routers leads to both containers.
    pub fn mixed_services(&self) -> BTreeMap<String, [&Container; 2]> {
        let mut servers = BTreeMap::<String, Vec<(&Container, BTreeSet<Options>)>>::new();
        let mut mixed = BTreeMap::new();
        for container in self.containers.values().filter(|it| it.description.is_ready()) {
            for (service, routers) in Definitions::of(&container.description).routes {
                let known = servers.entry(service.clone()).or_default();
                let other =
                    known.iter().find(|(it, its)| it.host != container.host && *its != routers);
                mixed.extend(other.map(|(other, _)| (service, [*other, container])));
                known.push((container, routers));
            }
        }
        mixed
    }

    /// Finds a container by ID, name or ID prefix. Among containers of one name, this host's comes first.
    pub fn find(&self, text: &str) -> Option<&Container> {
        let all = || self.containers.values();
        let named = || all().filter(|it| it.description.name == text).max_by_key(|it| it.is_local);
        let abbreviated = || all().find(|it| it.id.starts_with(text));
        self.containers.get(text).or_else(named).or_else(abbreviated)
    }
}

/// Shows a project that belongs to its host under its name in the cluster, if another host has a service of the same project
/// name. Traefik derives the default names of routers and services from that label.
fn separate_host_projects(all: &mut [Container]) {
    let mut hosts = BTreeMap::<_, BTreeSet<_>>::new();
    for it in &*all {
        hosts.entry(service_of(&it.description)).or_default().insert((it.is_local, &it.host));
    }
    let name = |it: &Container| {
        let is_contested = hosts.get(&service_of(&it.description)).is_some_and(|it| it.len() > 1);
        it.description.host_project.clone().filter(|_| is_contested)
    };
    let names: Vec<_> = all.iter().map(name).collect();
    for (container, name) in all.iter_mut().zip(names).filter_map(|(it, name)| Some((it, name?))) {
        Arc::make_mut(&mut container.description).labels.insert(COMPOSE_PROJECT.to_owned(), name);
    }
}

/// Leaves out each container that is stopping or on a suspected host, unless no other replica is ready.
fn drop_replaceable(all: &mut Vec<Container>) {
    if !all.iter().any(Container::is_doubtful) {
        return;
    }
    let sound = all.iter().filter(|it| !it.is_doubtful() && it.description.is_ready());
    let sound: Vec<_> = sound.map(|it| it.description.clone()).collect();
    let mut by_service = BTreeMap::<_, Vec<&Description>>::new();
    for container in &sound {
        by_service.entry(service_of(container)).or_default().push(container);
    }
    let has_replica = |container: &Description| {
        let mut others = by_service.get(&service_of(container)).into_iter().flatten();
        others.any(|other| are_replicas(container, other))
    };
    all.retain(|it| !(it.is_doubtful() && has_replica(&it.description)));
}

/// If containers on different hosts define the same Traefik object differently, keeps the higher-ranked container and
/// removes the other. Conflicts within one host are left alone, as they would be with plain Docker.
fn drop_conflicting(all: &mut Vec<Container>) -> Vec<Conflict> {
    all.sort_by_cached_key(|it| {
        let of = &it.description;
        // Prefer containers that set `traefik.enable`, because Traefik may be configured to ignore the others.
        let is_exposed = is_enabled(of) == Some(true);
        // A newer replica has the current labels, but a host's own project must not take a site from an older project.
        let is_local =
            it.is_local && (of.host_project.is_none() || Definitions::of(of).routes.is_empty());
        let age = (of.host_project.is_none().then(|| of.created_at()), Reverse(of.created_at()));
        Reverse((of.is_ready(), is_exposed, !it.is_doubtful(), is_local, age))
    });
    let mut defined = BTreeMap::<String, (Options, Container)>::new();
    let mut conflicts = Vec::new();
    all.retain(|container| {
        if !container.description.is_running() {
            return true;
        }
        let objects = Definitions::of(&container.description).objects;
        let lost = objects.iter().find_map(|(object, options)| {
            let (first, winner) = defined.get(object)?;
            let is_other_host =
                (&winner.host, winner.is_local) != (&container.host, container.is_local);
            let is_unrelated = winner.description.is_unrelated_to(&container.description);
            let is_conflict = first != options || (is_unrelated && is_service(object));
            (is_conflict && is_other_host).then(|| (object.clone(), winner.clone()))
        });
        if let Some((object, winner)) = lost {
            if container.description.is_ready() && !container.is_doubtful() {
                conflicts.push(Conflict { object, winner, loser: container.clone() });
            }
            return false;
        }
        for (object, options) in objects {
            defined.entry(object).or_insert_with(|| (options, container.clone()));
        }
        true
    });
    conflicts
}
