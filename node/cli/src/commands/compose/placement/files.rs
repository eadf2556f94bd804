//! Finds the services that use the same files on a host.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use netnode_api::compose::{MountContent, has_shared_storage};

use super::ties::{Kind, Tie};
use crate::commands::compose::{
    docker::resolve,
    model::{Mount, Project, Service},
};

/// A service's use of a file, directory or volume that exists only on its host.
struct Use<'a> {
    service: &'a str,
    /// An absolute path, or a volume.
    location: PathBuf,
    /// The description of `location` in a message.
    reason: String,
    kind: Kind,
    access: Access,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Access {
    can_write: bool,
    /// Whether the service declares that all hosts see these files.
    is_shared: bool,
}

impl Access {
    fn needs_one_host(self, other: Self) -> bool {
        (self.can_write || other.can_write) && !(self.is_shared && other.is_shared)
    }
}

/// Ties the services whose mounts have the same source in the Compose file, or one inside the other.
pub(super) fn same_mounts(project: &Project) -> Vec<Tie> {
    overlaps(&mounts(project, |mount| mount.source.clone()))
}

/// Ties the services that reach the same files under any name: as a config or secret, through a volume that is bound to
/// a directory, or through a symbolic link.
pub(super) fn same_files(project: &Project) -> Vec<Tie> {
    let mut uses = mounts(project, |mount| match project.host_path(mount) {
        Some(path) => resolve(path),
        None => project.volume(mount).map_or_default(|it| PathBuf::from(&it.name)),
    });
    uses.retain(|it| it.location.parent().is_some());
    for (name, service) in &project.services {
        let files = project.document_files(service);
        for file in files.filter(|it| MountContent::of_bind(it) != MountContent::Common) {
            uses.push(Use {
                service: name,
                location: resolve(file),
                reason: format!("file {}", file.display()),
                kind: Kind::Files,
                access: Access { can_write: false, is_shared: has_shared_storage(&service.labels) },
            });
        }
    }
    overlaps(&uses)
}

fn mounts(project: &Project, locate: impl Fn(&Mount) -> PathBuf) -> Vec<Use<'_>> {
    let mut uses = Vec::new();
    for (name, service) in &project.services {
        for mount in &service.volumes {
            // No label can make another host see a socket, or a volume that Docker creates in its own directory.
            let is_in_engine =
                project.volume(mount).is_some_and(|it| !it.external && it.driver_opts.is_empty());
            let kind = match content(project, mount) {
                MountContent::Common => continue,
                MountContent::Data if !is_in_engine => Kind::Files,
                MountContent::Data | MountContent::Temporary => Kind::Engine,
            };
            let is_shared = kind == Kind::Files && has_shared_storage(&service.labels);
            uses.push(Use {
                service: name,
                location: locate(mount),
                reason: format!("volume {}", mount.source.display()),
                kind,
                access: Access { can_write: !mount.read_only, is_shared },
            });
        }
    }
    uses
}

/// Ties each use to the uses of the same location and of the directories above it.
fn overlaps(uses: &[Use<'_>]) -> Vec<Tie> {
    let mut index = BTreeMap::<&Path, BTreeMap<Access, Vec<&Use<'_>>>>::new();
    for it in uses {
        index.entry(&it.location).or_default().entry(it.access).or_default().push(it);
    }
    let (mut ties, mut connected) = (Vec::new(), BTreeSet::new());
    for inner in uses {
        for path in inner.location.ancestors() {
            let classes = index.get(path).into_iter().flatten();
            for (access, outer) in classes.filter(|it| it.0.needs_one_host(inner.access)) {
                // Once the uses of a class are connected, a tie to the first of them is enough.
                let count = if connected.insert((path, *access)) { outer.len() } else { 1 };
                ties.extend(outer.iter().take(count).filter_map(|it| {
                    Tie::new(inner.service, it.service, it.kind, it.reason.clone())
                }));
            }
        }
    }
    ties
}

/// The mounts of a service's data, without its anonymous volumes.
pub(in crate::commands::compose) fn data_mounts<'a>(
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
    match project.volume(mount) {
        Some(volume) => MountContent::of_volume(
            &volume.driver,
            volume.driver_opts.get("type").map(String::as_str),
        ),
        None => MountContent::of_bind(&mount.source),
    }
}

pub(super) fn is_docker_socket(mount: &Mount) -> bool {
    mount.source.ends_with("docker.sock")
        || ["/run", "/var/run"].map(Path::new).contains(&&*mount.source)
}
