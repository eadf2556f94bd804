//! Decides which mounts of the moving services are copied, from this host's own Compose files.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::ErrorKind,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use netnode_api::compose::{DataStore, MountContent, Move, VOLUMES_LABEL, has_shared_storage};

use super::{Site, stores::Stores, vacancy::is_vacant};
use crate::{
    commands::compose::{
        deploy::{
            STATE_DIRECTORY,
            moves::steps::{Audit, Layout},
        },
        docker::{self, resolve},
        model::{Mount, Project, Service, unescape},
        sources,
    },
    failure::Failure,
};

/// The treatment of one mount.
#[derive(Debug, PartialEq, Eq)]
enum Treatment {
    Copy(DataStore),
    /// The target must have its own content at this path.
    Provide(PathBuf),
    /// The target must see the same files at this path.
    Share(PathBuf),
    /// The mount has no data of this host.
    Ignore,
    Refuse(String),
}

pub(super) fn read(site: &Site<'_>, services: &BTreeSet<String>) -> Result<Layout, Failure> {
    let mut config = site.unplaced_compose();
    config.args(["--profile", "*", "config", "--format", "json", "--no-consistency"]);
    let mut project: Project =
        sources::parse(&docker::stdout_of("compose config", config.output())?)?;
    // Compose uses an existing volume, whatever the file says about it.
    let found = docker::volumes(project.volumes.values().map(|it| &it.name))?;
    for volume in project.volumes.values_mut() {
        if let Some(found) = found.get(&volume.name) {
            (volume.driver, volume.driver_opts) = (found.driver.clone(), found.options.clone());
        }
    }
    let mut layout = Layout::default();
    if project.name != site.project {
        layout.obstacles.push(format!(
            "Compose names the project in {} {}. Add `COMPOSE_PROJECT_NAME={}` to the project's .env file",
            site.copy.directory().display(),
            project.name,
            site.project
        ));
    }
    for (name, service) in project.services.iter().filter(|it| services.contains(it.0)) {
        let built = || format!("{}-{name}", project.name);
        let image = if service.image.is_empty() { built() } else { service.image.clone() };
        layout.images.insert(name.clone(), image);
        let ports = service.ports.iter().filter(|it| it.protocol != "sctp").filter_map(|it| {
            let address = it.host_ip.parse().unwrap_or(IpAddr::from([0; 4]));
            Some(((address, it.number()?).into(), it.protocol == "udp"))
        });
        layout.ports.insert(name.clone(), ports.collect());
        for mount in &service.volumes {
            let target = unescape(mount.target.trim_end_matches('/'));
            let treatment = treat(&project, (service, mount), site.copy.directory());
            if !matches!(treatment, Treatment::Copy(_)) && !mount.source.as_os_str().is_empty() {
                layout.uncopied.insert(target.clone());
            }
            match treatment {
                Treatment::Copy(store) => {
                    layout.copied.entry(name.clone()).or_default().insert(target, store);
                }
                Treatment::Provide(path) if !is_vacant(&path) => {
                    let path = path.display().to_string();
                    layout.provided.entry(name.clone()).or_default().insert(target, path);
                }
                Treatment::Share(path) => {
                    let directory = path.ancestors().find(|it| it.is_dir()).unwrap_or(&path);
                    layout.shared.entry(name.clone()).or_default().insert(target, directory.into());
                }
                Treatment::Refuse(why) => layout.obstacles.push(format!("service {name} {why}")),
                Treatment::Provide(_) | Treatment::Ignore => {}
            }
        }
    }
    // A read-only path inside the data arrives with it.
    let copied = layout.copied.values().flat_map(|it| it.values()).filter_map(|it| match it {
        DataStore::Path(path) => Some(site.copy.directory().join(path)),
        DataStore::Volume(_) => None,
    });
    let copied: Vec<_> = copied.collect();
    for provided in layout.provided.values_mut() {
        provided.retain(|_, path| !copied.iter().any(|it| Path::new(path).starts_with(it)));
    }
    Ok(layout)
}

/// Like [`read`], but omits the shared directories in which this host doesn't see the file `marker`.
pub(super) fn read_marked(
    site: &Site<'_>,
    services: &BTreeSet<String>,
    marker: &str,
) -> Result<Layout, Failure> {
    let mut layout = read(site, services)?;
    layout.shared.values_mut().for_each(|it| it.retain(|_, path| path.join(marker).exists()));
    Ok(layout)
}

/// See [`Step::Mark`](super::Step::Mark). Returns the directories that root can write to.
pub(super) fn mark(name: &str, mut directories: Vec<PathBuf>, is_wanted: bool) -> Vec<PathBuf> {
    // A file server may deny root the access, which shows that the directory is not this host's.
    directories.retain(|it| {
        let done = if is_wanted {
            File::create_new(it.join(name)).map(drop)
        } else {
            fs::remove_file(it.join(name))
        };
        done.err().is_none_or(|it| it.kind() != ErrorKind::PermissionDenied)
    });
    directories
}

/// See [`Audit`].
pub(super) fn audit(site: &Site<'_>, record: &Move, stores: &Stores) -> Result<Audit, Failure> {
    let layout = read(site, &record.services)?;
    let edited = record.mounts.iter().filter(|(name, mounts)| {
        mounts.iter().any(|(path, store)| {
            layout.copied.get(*name).and_then(|it| it.get(path)) != Some(store)
        })
    });
    Ok(Audit {
        missing: stores.missing().map(ToString::to_string).collect(),
        edited: edited.map(|it| it.0.clone()).collect(),
    })
}

fn treat(project: &Project, (service, mount): (&Service, &Mount), directory: &Path) -> Treatment {
    let is_left = mount.read_only || has_shared_storage(&service.labels);
    let leave = if mount.read_only { Treatment::Provide } else { Treatment::Share };
    let path = project.host_path(mount).map(|it| PathBuf::from(unescape(&it.to_string_lossy())));
    let refuse = |what: String, change: &str| {
        Treatment::Refuse(format!(
            "writes to {what}. {change}If all hosts share that storage, give the service the label `{VOLUMES_LABEL}: \
             shared`. If it only reads there, add `:ro` to the mount. Otherwise copy the data yourself, and use \
             `netdbctl compose promote`"
        ))
    };
    if let Some(volume) = project.volume(mount) {
        let (name, is_local) = (&volume.name, matches!(&*volume.driver, "" | "local"));
        let file_system = volume.driver_opts.get("type").map(String::as_str);
        return match MountContent::of_volume(&volume.driver, file_system) {
            MountContent::Data if volume.driver_opts.is_empty() => {
                Treatment::Copy(DataStore::Volume(name.clone()))
            }
            _ if is_left => path.map_or(Treatment::Ignore, leave),
            MountContent::Data => refuse(format!("volume {name}, which has `driver_opts`"), ""),
            _ if is_local => Treatment::Ignore,
            _ => refuse(format!("volume {name} of the driver {}", volume.driver), ""),
        };
    }
    let is_data = |it: &PathBuf| MountContent::of_bind(it) == MountContent::Data;
    let Some(path) = path.filter(|it| mount.kind == "bind" && is_data(it)) else {
        return Treatment::Ignore;
    };
    let (real, root, shown) = (resolve(&path), resolve(directory), path.display());
    let relative = path.strip_prefix(directory).or_else(|_| path.strip_prefix(&root));
    // Each host has its own project directory, so only a link or a mount in it can lead to shared storage.
    let device = |path: &Path| path.ancestors().find_map(|it| Some(it.metadata().ok()?.dev()));
    let is_own =
        relative.as_ref().is_ok_and(|it| root.join(it) == real) && device(&real) == device(&root);
    match relative {
        _ if mount.read_only || (is_left && !is_own) => leave(path.clone()),
        _ if real == root => refuse(
            "the project's directory itself".into(),
            "To move the data, put it into a subdirectory, and mount that. ",
        ),
        Ok(relative) if root.join(relative) != real => {
            refuse(format!("{shown}, which is a symbolic link to {}", real.display()), "")
        }
        Ok(relative) if !relative.starts_with(STATE_DIRECTORY) => {
            Treatment::Copy(DataStore::Path(relative.into()))
        }
        _ => refuse(format!("{shown}, which is outside the project's directory"), ""),
    }
}
