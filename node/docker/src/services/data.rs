//! Finds the data that a container keeps on its host. Every record of "this service has data" is derived from [`Data`].

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use netnode_api::compose::{MountContent, is_anonymous_volume};
use netnode_runtime::tasks;
use tokio::time::timeout;

use crate::{
    engine::{Engine, Mount},
    error::{Result, if_found},
};

/// How long the type of a mounted file may take to read. Its file system may hang.
const STAT_TIMEOUT: Duration = Duration::from_secs(2);

/// The writable mounts of a container that other hosts don't see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Data {
    /// The paths in the container.
    pub(crate) destinations: BTreeSet<String>,
    /// The paths on the host.
    pub(crate) sources: BTreeSet<String>,
    named_volumes: BTreeSet<String>,
    /// Whether some data is in a directory or a file that removing a volume doesn't delete.
    has_host_path: bool,
}

/// The role of a container on a cluster network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataRole {
    /// A path in the container, if the container has run and has data.
    pub(crate) data_path: Option<String>,
    /// The names that the container keeps, if it is a running copy.
    pub(crate) kept_names: Option<BTreeSet<String>>,
    /// The project's name in the cluster, if the project belongs to this host.
    pub(crate) host_project: Option<String>,
}

impl Data {
    /// Returns `None` if the mounts hold no data.
    pub(crate) async fn of(engine: &Engine, mounts: &[Mount]) -> Result<Option<Self>> {
        let mut data = Self::default();
        for mount in mounts.iter().filter(|it| it.is_writable) {
            let (content, is_host_path) = match mount.kind.as_str() {
                "bind" => (of_bind(mount.source.clone().into()).await, true),
                "volume" if mount.driver == "local" => {
                    // `docker compose down --volumes` may have removed the volume since the container was listed.
                    let options =
                        if_found(engine.volume(&mount.name).await)?.unwrap_or_default().options;
                    let kind = options.get("type").map(String::as_str);
                    (MountContent::of_volume(&mount.driver, kind), options.contains_key("device"))
                }
                _ => continue,
            };
            if content == MountContent::Data {
                data.add(mount, is_host_path);
            }
        }
        Ok(Some(data).filter(|it| !it.destinations.is_empty()))
    }

    fn add(&mut self, mount: &Mount, is_host_path: bool) {
        self.destinations.insert(mount.destination.clone());
        self.sources.insert(mount.source.clone());
        self.has_host_path |= is_host_path;
        if !is_host_path && !is_anonymous_volume(&mount.name) {
            self.named_volumes.insert(mount.name.clone());
        }
    }

    /// Whether the data stays on this host for the next container of its service.
    pub(crate) fn is_lasting(&self) -> bool {
        self.has_host_path || !self.named_volumes.is_empty()
    }

    /// The volumes whose removal deletes all lasting data. A missing directory proves nothing, because its disk may only be
    /// unmounted.
    pub(crate) fn volumes(&self) -> Option<BTreeSet<String>> {
        (!self.has_host_path).then(|| self.named_volumes.clone())
    }
}

async fn of_bind(source: PathBuf) -> MountContent {
    let content = tasks::blocking(move || MountContent::of_bind(&source));
    timeout(STAT_TIMEOUT, content).await.unwrap_or(MountContent::Data)
}

#[test]
fn data_lasts_in_a_named_volume_until_that_is_removed_and_in_a_host_path_for_ever() {
    let of = |mounts: &[(&str, bool)]| {
        let mut data = Data::default();
        for (name, is_host_path) in mounts {
            data.add(&Mount { name: (*name).into(), ..Mount::default() }, *is_host_path);
        }
        (data.is_lasting(), data.volumes().map(|it| it.len()))
    };
    let anonymous = (&*"a1".repeat(32), false);
    assert_eq!(of(&[anonymous]), (false, Some(0)));
    assert_eq!(of(&[anonymous, ("shop_data", false)]), (true, Some(1)));
    assert_eq!(of(&[("", true), ("shop_data", false)]), (true, None));
}
