//! Finds the services of a Compose project that can't be moved to another host freely. This module does no I/O.

use std::{collections::BTreeSet, path::Path};

use serde::Serialize;

use super::model::{Mount, Project, Service};

/// Paths that every host has, and through which containers exchange no data.
const SYSTEM_PATHS: [&str; 7] =
    ["/dev", "/etc/localtime", "/etc/timezone", "/lib/modules", "/proc", "/run/udev", "/sys"];
/// The types of volumes that several hosts can mount.
const REMOTE_FILESYSTEMS: [&str; 3] = ["cifs", "nfs", "nfs4"];

#[derive(Debug, Default, Serialize)]
pub(super) struct Placement {
    pub(super) together: Vec<Group>,
    /// The services in the host's network namespace.
    pub(super) host_access: Vec<String>,
    pub(super) docker_socket: Vec<String>,
    /// The services that are in none of the other lists.
    pub(super) separate: Vec<String>,
}

/// Services that must run on one host.
#[derive(Debug, Serialize)]
pub(super) struct Group {
    pub(super) services: BTreeSet<String>,
    pub(super) reasons: BTreeSet<String>,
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
            if service.volumes.iter().any(is_docker_socket) {
                placement.docker_socket.push(name.clone());
            }
        }
        let is_free = |name: &&String| {
            placement.together.iter().all(|it| !it.services.contains(*name))
                && !placement.host_access.contains(name)
                && !placement.docker_socket.contains(name)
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

/// The reasons why `service` needs the service `name` on its own host.
fn ties(
    project: &Project,
    service: &Service,
    (name, other): (&String, &Service),
    local_networks: &[&String],
) -> BTreeSet<String> {
    let joins = |mode: &str| mode.strip_prefix("service:") == Some(name);
    let lists = |all: &[String]| all.iter().any(|it| it.split(':').next() == Some(name));
    let keys = [
        ("network_mode", joins(&service.network_mode)),
        ("ipc", joins(&service.ipc)),
        ("pid", joins(&service.pid)),
        ("volumes_from", lists(&service.volumes_from)),
        ("links", lists(&service.links)),
    ];
    let mut reasons: BTreeSet<_> =
        keys.iter().filter(|it| it.1).map(|it| it.0.to_owned()).collect();
    for own in service.volumes.iter().filter(|it| is_local_storage(project, it)) {
        let shares =
            |it: &Mount| it.source.starts_with(&own.source) && !(it.read_only && own.read_only);
        if other.volumes.iter().filter(|it| is_local_storage(project, it)).any(shares) {
            reasons.insert(format!("volume {}", own.source.display()));
        }
    }
    let common = service.networks.keys().filter(|key| other.networks.contains_key(*key));
    if common.clone().all(|key| local_networks.contains(&key)) {
        reasons.extend(common.map(|key| format!("network {key}")));
    }
    reasons
}

fn is_local_storage(project: &Project, mount: &Mount) -> bool {
    let volume = mount.source.to_str().and_then(|key| project.volumes.get(key));
    let kind = volume.and_then(|it| it.driver_opts.get("type"));
    // An anonymous volume has no parent, and neither has the root directory, which monitoring tools mount.
    mount.source.parent().is_some()
        && !is_docker_socket(mount)
        && !SYSTEM_PATHS.iter().any(|path| mount.source.starts_with(path))
        && kind.is_none_or(|it| !REMOTE_FILESYSTEMS.contains(&it.as_str()))
}

fn is_docker_socket(mount: &Mount) -> bool {
    mount.source.ends_with("docker.sock")
        || ["/run", "/var/run"].map(Path::new).contains(&&*mount.source)
}
