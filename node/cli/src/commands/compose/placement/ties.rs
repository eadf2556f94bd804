//! Finds the ties between services that don't come from files. This module does no I/O.
//!
//! No function compares all pairs of services. Each returns only enough ties to connect the services concerned.

use std::collections::{BTreeMap, BTreeSet};

use crate::commands::compose::model::{Project, Service};

/// A reason why a service needs another service on its own host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tie {
    pub(crate) service: String,
    pub(crate) needs: String,
    pub(crate) kind: Kind,
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A namespace, network, socket or volume that exists only in one Docker engine.
    Engine,
    /// Files that could be on shared storage.
    Files,
    Image,
    Localhost,
    Job,
}

impl Tie {
    /// Returns `None` if both services are the same.
    pub(super) fn new(service: &str, needs: &str, kind: Kind, reason: String) -> Option<Self> {
        (service != needs).then(|| Self {
            service: service.into(),
            needs: needs.into(),
            kind,
            reason,
        })
    }
}

/// The target of a key that works only within one Docker engine.
#[derive(Clone, Copy)]
enum Reference<'a> {
    Service(&'a str),
    Container(&'a str),
}

/// Ties a service to the services that its keys name. Also returns the containers outside the project that each service
/// names.
pub(super) fn references(project: &Project) -> (Vec<Tie>, BTreeMap<String, BTreeSet<String>>) {
    let mut named = BTreeMap::<_, Vec<_>>::new();
    for (name, service) in project.services.iter().filter(|it| !it.1.container_name.is_empty()) {
        named.entry(service.container_name.as_str()).or_default().push(name.as_str());
    }
    let (mut ties, mut outside) = (Vec::new(), BTreeMap::<_, BTreeSet<_>>::new());
    for (name, service) in &project.services {
        for (key, reference) in references_of(service) {
            let others = match reference {
                Reference::Service(other) if project.services.contains_key(other) => vec![other],
                Reference::Service(_) => continue,
                Reference::Container(container) => {
                    let mut owners = named.get(container).cloned().unwrap_or_default();
                    owners.extend(numbered_owner(project, container));
                    if owners.is_empty() {
                        outside.entry(name.clone()).or_default().insert(container.to_owned());
                    }
                    owners
                }
            };
            ties.extend(
                others.iter().filter_map(|it| Tie::new(name, it, Kind::Engine, key.into())),
            );
        }
    }
    (ties, outside)
}

/// The services and containers that a service refers to, each with the key that does so.
fn references_of(service: &Service) -> Vec<(&'static str, Reference<'_>)> {
    let modes =
        [("network_mode", &service.network_mode), ("ipc", &service.ipc), ("pid", &service.pid)];
    let modes = modes.into_iter().filter_map(|(key, mode)| match mode.split_once(':')? {
        ("service", name) => Some((key, Reference::Service(name))),
        ("container", name) => Some((key, Reference::Container(name))),
        _ => None,
    });
    let volumes = service.volumes_from.iter().map(|it| match it.strip_prefix("container:") {
        Some(rest) => ("volumes_from", Reference::Container(before_colon(rest))),
        None => ("volumes_from", Reference::Service(before_colon(it))),
    });
    let links = service.links.iter().map(|it| ("links", Reference::Service(before_colon(it))));
    modes.chain(volumes).chain(links).collect()
}

fn before_colon(text: &str) -> &str {
    text.split(':').next().unwrap_or(text)
}

/// The service of a container that Compose names `PROJECT-SERVICE-NUMBER`.
fn numbered_owner<'a>(project: &Project, container: &'a str) -> Option<&'a str> {
    let (name, number) =
        container.strip_prefix(&project.name)?.strip_prefix('-')?.rsplit_once('-')?;
    (number.parse::<u32>().is_ok() && project.services.get(name)?.container_name.is_empty())
        .then_some(name)
}

/// Ties the services whose only common networks are among `local`.
pub(super) fn networks(project: &Project, local: &[&String]) -> Vec<Tie> {
    let local: BTreeSet<_> = local.iter().copied().collect();
    let mut members = BTreeMap::<_, Vec<_>>::new();
    for (name, service) in &project.services {
        let (own, spanning): (BTreeSet<_>, BTreeSet<_>) =
            service.networks.keys().partition(|it| local.contains(it));
        for key in own {
            members.entry(key).or_default().push((name, spanning.clone()));
        }
    }
    let mut ties = Vec::new();
    for (key, mut unvisited) in members {
        let (mut pending, mut compared) = (Vec::new(), BTreeSet::new());
        while let Some((name, spanning)) = pending.pop().or_else(|| unvisited.pop()) {
            // A service on the same networks has already found all services that this one would find.
            if !compared.insert(spanning.clone()) {
                continue;
            }
            for other in unvisited.extract_if(.., |it| it.1.is_disjoint(&spanning)) {
                ties.extend(Tie::new(name, other.0, Kind::Engine, format!("network {key}")));
                pending.push(other);
            }
        }
    }
    ties
}

/// Ties a service to the service that builds its image. Without that service, Compose would run whatever image has
/// that name in a registry.
pub(super) fn images(project: &Project) -> Vec<Tie> {
    let mut builders = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, service) in &project.services {
        let Some(build) = &service.build else { continue };
        let default = format!("{}-{name}", project.name);
        let image = if service.image.is_empty() { &default } else { &service.image };
        for image in build.tags.iter().chain([image]) {
            builders.entry(short_image(image).to_owned()).or_default().insert(name);
        }
    }
    let users = project.services.iter().filter(|(_, it)| it.build.is_none() && !it.always_pulls());
    let ties = users.filter_map(|(name, service)| {
        let all = builders.get(short_image(&service.image))?;
        let awaited = service.depends_on.keys().find(|it| all.contains(it));
        let builder = awaited.or(all.first().copied())?;
        Tie::new(name, builder, Kind::Image, format!("built image {}", short_image(&service.image)))
    });
    ties.collect()
}

/// Removes the parts of an image's name that Docker adds by default.
fn short_image(image: &str) -> &str {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    image.strip_suffix(":latest").unwrap_or(image)
}

/// Ties a service in host mode to the services that it can reach only through the host's own ports: those that it depends
/// on, and those whose ports it names with a loopback address.
pub(super) fn localhost(project: &Project) -> Vec<Tie> {
    let mut publishers = BTreeMap::new();
    for (name, service) in &project.services {
        publishers.extend(service.ports.iter().filter_map(|it| Some((it.number()?, name))));
    }
    let listens = |name: &&String| {
        project.services.get(*name).is_some_and(|it| it.is_in_host_mode() || !it.ports.is_empty())
    };
    let mut ties = Vec::new();
    for (name, service) in project.services.iter().filter(|it| it.1.is_in_host_mode()) {
        let named = service.loopback_ports().filter_map(|it| publishers.get(&it).copied());
        ties.extend(service.depends_on.keys().filter(listens).chain(named).filter_map(|server| {
            Tie::new(name, server, Kind::Localhost, format!("{server} on localhost"))
        }));
    }
    ties
}

/// Ties a service to the jobs that must succeed before it starts.
pub(super) fn jobs(project: &Project) -> Vec<Tie> {
    let ties = project.services.iter().flat_map(|(name, service)| {
        let jobs = service.depends_on.iter();
        jobs.filter(|(job, it)| it.awaits_completion() && project.services.contains_key(*job))
            .filter_map(move |(job, _)| Tie::new(name, job, Kind::Job, format!("job {job}")))
    });
    ties.collect()
}
