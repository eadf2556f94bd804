//! Finds the services of a Compose project that can't be moved to another host freely. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use netnode_api::compose::MountContent;
use serde::Serialize;

use super::model::{Mount, Project, Service};

/// The maximum number of reasons that are printed for a group of services.
const MAX_REASONS: usize = 3;

#[derive(Debug, Default, Serialize)]
pub(super) struct Placement {
    pub(super) together: Vec<Group>,
    /// The services in the host's network namespace.
    pub(super) host_access: Vec<String>,
    pub(super) docker_socket: Vec<String>,
    /// The services that use containers outside the project, each with the names of those containers.
    pub(super) beside_containers: BTreeMap<String, BTreeSet<String>>,
    /// The services that are in none of the other lists.
    pub(super) separate: Vec<String>,
}

/// Services that must run on one host.
#[derive(Debug, Serialize)]
pub(super) struct Group {
    pub(super) services: BTreeSet<String>,
    pub(super) reasons: BTreeSet<String>,
}

impl Group {
    pub(super) fn summary(&self) -> String {
        let mut reasons: Vec<_> =
            self.reasons.iter().take(MAX_REASONS).map(String::as_str).collect();
        reasons.extend((self.reasons.len() > MAX_REASONS).then_some("and more"));
        reasons.join(", ")
    }
}

impl Placement {
    /// `local_networks` has the keys of the networks that don't span hosts.
    pub(super) fn of(project: &Project, local_networks: &[&String]) -> Self {
        let mut placement = Self::default();
        for (name, service) in &project.services {
            for other in project.services.iter().filter(|(other, _)| *other != name) {
                let reasons = ties(project, service, other, local_networks);
                placement.add(Group { services: [name.clone(), other.0.clone()].into(), reasons });
            }
            if service.network_mode == "host" {
                placement.host_access.push(name.clone());
            }
            if service.use_api_socket || service.volumes.iter().any(is_docker_socket) {
                placement.docker_socket.push(name.clone());
            }
            for (_, reference) in references(service) {
                if let Reference::Container(container) = reference
                    && !project.services.iter().any(|it| is_container_of(project, it, container))
                {
                    placement
                        .beside_containers
                        .entry(name.clone())
                        .or_default()
                        .insert(container.to_owned());
                }
            }
        }
        let is_free = |name: &&String| {
            placement.together.iter().all(|it| !it.services.contains(*name))
                && !placement.host_access.contains(name)
                && !placement.docker_socket.contains(name)
                && !placement.beside_containers.contains_key(*name)
        };
        placement.separate = project.services.keys().filter(is_free).cloned().collect();
        placement
    }

    /// Adds a group, and merges it with the groups that have one of its services.
    fn add(&mut self, mut group: Group) {
        if group.reasons.is_empty() {
            return;
        }
        let pair = group.services.clone();
        for other in self.together.extract_if(.., |it| !it.services.is_disjoint(&pair)) {
            group.services.extend(other.services);
            group.reasons.extend(other.reasons);
        }
        self.together.push(group);
    }
}

/// The target of a key that works only within one Docker engine.
#[derive(Clone, Copy)]
enum Reference<'a> {
    Service(&'a str),
    Container(&'a str),
}

/// The services and containers that a service refers to, each with the key that does so.
fn references(service: &Service) -> Vec<(&'static str, Reference<'_>)> {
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

fn is_container_of(
    project: &Project,
    (name, service): (&String, &Service),
    container: &str,
) -> bool {
    if !service.container_name.is_empty() {
        return service.container_name == container;
    }
    let number = container.strip_prefix(&format!("{}-{name}-", project.name));
    number.is_some_and(|it| it.parse::<u32>().is_ok())
}

/// The reasons why `service` needs the service `name` on its own host.
fn ties(
    project: &Project,
    service: &Service,
    (name, other): (&String, &Service),
    local_networks: &[&String],
) -> BTreeSet<String> {
    let is_other = |reference: Reference<'_>| match reference {
        Reference::Service(service) => service == name,
        Reference::Container(container) => is_container_of(project, (name, other), container),
    };
    let keys = references(service).into_iter().filter(|it| is_other(it.1));
    let mut reasons: BTreeSet<_> = keys.map(|it| it.0.to_owned()).collect();
    for own in local_mounts(project, service) {
        let is_written = |it: &Mount| !(it.read_only && own.read_only);
        let shares = |it: &Mount| it.source.starts_with(&own.source) && is_written(it);
        if local_mounts(project, other).any(shares) {
            reasons.insert(format!("volume {}", own.source.display()));
        }
    }
    let common = service.networks.keys().filter(|key| other.networks.contains_key(*key));
    if common.clone().all(|key| local_networks.contains(&key)) {
        reasons.extend(common.map(|key| format!("network {key}")));
    }
    reasons
}

/// The mounts of a service whose content exists only on its host.
fn local_mounts<'a>(project: &'a Project, service: &'a Service) -> impl Iterator<Item = &'a Mount> {
    service.volumes.iter().filter(|it| content(project, it) != MountContent::Common)
}

/// The mounts of a service's data, without its anonymous volumes.
pub(super) fn data_mounts<'a>(
    project: &'a Project,
    service: &'a Service,
) -> impl Iterator<Item = &'a Mount> {
    service.volumes.iter().filter(|it| !it.read_only && content(project, it) == MountContent::Data)
}

fn content(project: &Project, mount: &Mount) -> MountContent {
    // An anonymous volume has no parent, and neither has the root directory, which monitoring tools mount.
    if mount.source.parent().is_none() || mount.kind == "image" || is_docker_socket(mount) {
        return MountContent::Common;
    }
    match mount.source.to_str().and_then(|key| project.volumes.get(key)) {
        Some(volume) => MountContent::of_volume(
            &volume.driver,
            volume.driver_opts.get("type").map(String::as_str),
        ),
        None => MountContent::of_bind(&mount.source),
    }
}

fn is_docker_socket(mount: &Mount) -> bool {
    mount.source.ends_with("docker.sock")
        || ["/run", "/var/run"].map(Path::new).contains(&&*mount.source)
}
