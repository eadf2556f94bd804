//! The plugin's state file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::{
    compose::{InstanceKey, Projects},
    values::Driver,
};
use netnode_lifecycle::{
    ids::DockerId,
    stored::{Role, StoredNetwork, StoredNetworks},
};
use netnode_runtime::{lock, state_file::StateFile};
use serde::{Deserialize, Serialize};

use crate::{
    engine::{ContainerSummary, NetworkSettings},
    error::Result,
    health::StopPeriod,
    history::{History, PastServices, service_key},
    labels::{host_projects::HostProjects, names::Labels},
};

/// The names of cluster networks, by ID.
pub(crate) type ClusterNetworks = BTreeMap<String, String>;

/// The content of the state file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoredState {
    /// The Docker networks that use the plugin.
    #[serde(flatten)]
    pub(crate) docker: StoredNetworks,
    /// Containers that were asked to stop, by their ids.
    pub(crate) stops: BTreeMap<String, StopPeriod>,
    /// The containers that have policy labels, by ID. Each value lists the label keys that the container's Compose file
    /// has only under `deploy.labels`, where Docker doesn't see them.
    pub(crate) restricted: BTreeMap<String, BTreeSet<String>>,
    /// The containers that must be connected to a network again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) reattachments: Vec<Reattachment>,
    /// When this host was upgraded from release 0.4.0 or earlier, in microseconds since the Unix epoch. It is 0 on a
    /// host that has never run such a release.
    #[serde(skip_serializing_if = "Option::is_none")]
    upgraded_at_us: Option<u64>,
    #[serde(skip_serializing_if = "HostProjects::is_empty")]
    pub(crate) host_projects: HostProjects,
    /// `None` until Docker has first answered after an upgrade from release 0.5.0 or earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) inherited: Option<Inherited>,
    /// `None` until Docker has first answered after an upgrade.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) services: Option<PastServices>,
    /// The names of the networks without an IPv4 subnet of their own at the upgrade, whose containers keep outbound IPv4.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    old_networks: BTreeSet<String>,
    /// The override files of this host's placements, for `netnode cleanup`, which can't read the tables.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) override_files: BTreeSet<String>,
}

/// The projects and services that ran on this host before its upgrade, and therefore keep working as they did.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Inherited {
    /// The Compose projects, which keep their names in the cluster.
    pub(crate) projects: BTreeSet<String>,
    /// The services that may also run on other hosts.
    pub(crate) holders: BTreeSet<InstanceKey>,
    /// The projects and services that ran although they were placed on other hosts.
    pub(crate) misplaced: BTreeSet<(String, String)>,
}

/// A container that release 0.3 has disconnected from a Docker network, and has not connected again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Reattachment {
    pub(crate) container: String,
    pub(crate) name: String,
    pub(crate) network: DockerId,
    /// The user's settings, in the format of the Engine API.
    pub(crate) settings: serde_json::Value,
}

impl StoredState {
    /// Reads the state file without changing it.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }
}

/// The in-memory state, which is written to disk on every change.
#[derive(Debug)]
pub(crate) struct State {
    file: StateFile,
    content: Mutex<Content>,
}

#[derive(Debug)]
struct Content {
    stored: StoredState,
    /// The content of the file, which is behind `stored` after a failed save.
    saved: StoredState,
    /// Whether the last save failed. It may have replaced the file nevertheless.
    has_failed: bool,
}

impl State {
    pub(crate) fn reattachments(&self) -> Vec<Reattachment> {
        lock(&self.content).stored.reattachments.clone()
    }

    /// Loads the saved state. An unreadable file counts as empty, because the Engine API can restore most of
    /// it.
    pub(crate) fn load(path: &Path) -> Self {
        let file = StateFile::unversioned(path).with_spare();
        let saved: StoredState = file.load_or_default();
        Self {
            file,
            content: Mutex::new(Content { stored: saved.clone(), saved, has_failed: false }),
        }
    }

    pub(crate) fn snapshot(&self) -> StoredState {
        lock(&self.content).stored.clone()
    }

    pub(crate) fn networks(&self) -> StoredNetworks {
        lock(&self.content).stored.docker.clone()
    }

    pub(crate) fn network(&self, id: &str) -> Option<StoredNetwork> {
        lock(&self.content).stored.docker.networks.get(id).cloned()
    }

    /// A container's networks that span hosts.
    pub(crate) fn cluster_networks(&self, on: &NetworkSettings) -> ClusterNetworks {
        used_networks(&lock(&self.content).stored, on).filter_map(spanning).collect()
    }

    /// Whether a container is on one of netnode's networks.
    pub(crate) fn uses_any(&self, on: &NetworkSettings) -> bool {
        used_networks(&lock(&self.content).stored, on).next().is_some()
    }

    /// Whether the service of the container with this name and these labels has run on this host.
    pub(crate) fn history(&self, name: &str, labels: &Labels) -> History {
        let past = &lock(&self.content).stored.services;
        past.as_ref().map_or(History::BeforeUpgrade, |it| it.history(name, labels))
    }

    /// Whether neither the container nor a predecessor has run on this host. Only such a container may be refused.
    pub(crate) fn is_new_service(&self, container: &ContainerSummary) -> bool {
        container.is_new() && self.history(container.name(), &container.labels) == History::New
    }

    /// Whether the Docker network with this ID, or a predecessor with its name, existed before the upgrade without IPv4.
    pub(crate) fn is_old_network(&self, id: &str) -> bool {
        let stored = &lock(&self.content).stored;
        let name = stored.docker.networks.get(id).and_then(StoredNetwork::name);
        stored.services.is_none() || name.is_some_and(|it| stored.old_networks.contains(it))
    }

    /// Records the services of `containers`, which must be all containers of this host. The record starts with the first
    /// call that has `projects`, whose services count as from before the upgrade even if they are down.
    pub(crate) fn record_services(
        &self,
        containers: &[ContainerSummary],
        projects: Option<&Projects>,
    ) {
        let ran =
            containers.iter().filter(|it| !it.is_new() && self.uses_any(&it.network_settings));
        let present = ran.map(|it| service_key(it.name(), &it.labels)).collect();
        let saved = self.change(|all| match (&mut all.services, projects) {
            (Some(past), _) => past.update(&present),
            (None, Some(projects)) => {
                all.services = Some(PastServices::before_upgrade(&present, projects));
                let known = all.docker.networks.values();
                let old = known.filter(|it| it.settings.subnets.iter().all(|it| it.contains(':')));
                all.old_networks = old.filter_map(|it| Some(it.name()?.to_owned())).collect();
            }
            (None, None) => {}
        });
        if let Err(error) = saved {
            tracing::warn!(%error, "failed to record the services that have run on this host");
        }
    }

    /// The ID and the name of a Docker network's cluster network, if that spans hosts.
    pub(crate) fn cluster_network(&self, id: &str) -> Option<(String, String)> {
        spanning(lock(&self.content).stored.docker.networks.get(id)?)
    }

    pub(crate) fn host_projects(&self) -> HostProjects {
        lock(&self.content).stored.host_projects.clone()
    }

    /// Whether the record of the upgrade exists, and has a property.
    pub(crate) fn is_inherited(&self, has: impl FnOnce(&Inherited) -> bool) -> bool {
        lock(&self.content).stored.inherited.as_ref().is_some_and(has)
    }

    /// Whether the Docker network with this ID is a netnode overlay.
    pub(crate) fn is_overlay(&self, id: &str) -> bool {
        self.network(id).is_some_and(|known| known.settings.driver() == Some(Driver::Overlay))
    }

    /// Records the time of the upgrade if an older release has written the file.
    pub(crate) fn record_upgrade(&self, now: SystemTime) {
        let mut content = lock(&self.content);
        if content.stored == StoredState::default() {
            // A new host has nothing to save yet, so the value is written with the first change.
            content.stored.upgraded_at_us = Some(0);
            content.stored.inherited = Some(Inherited::default());
            content.stored.services = Some(PastServices::default());
            content.saved = content.stored.clone();
        } else if content.stored.upgraded_at_us.is_none() {
            let now_us = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
            content.stored.upgraded_at_us = Some(now_us.try_into().unwrap_or(u64::MAX));
            if let Err(error) = self.save(&mut content) {
                tracing::warn!(%error, "failed to record the time of the upgrade");
            }
        }
    }

    pub(crate) fn upgraded_at(&self) -> SystemTime {
        let since = Duration::from_micros(lock(&self.content).stored.upgraded_at_us.unwrap_or(0));
        UNIX_EPOCH.checked_add(since).unwrap_or(UNIX_EPOCH)
    }

    pub(crate) fn stop(&self, container: &str) -> Option<StopPeriod> {
        lock(&self.content).stored.stops.get(container).copied()
    }

    pub(crate) fn misplaced_labels(&self, container: &str) -> Option<BTreeSet<String>> {
        lock(&self.content).stored.restricted.get(container).cloned()
    }

    /// Sets the role of a network, and returns whether it has changed. Ignores an unknown network.
    pub(crate) fn set_role(&self, id: &DockerId, role: Role) -> Result<bool> {
        self.change(|all| all.docker.set_role(id, role))
    }

    /// Ensures that the file links the Docker network `id` to the same cluster network as the state in memory does.
    pub(crate) fn ensure_saved(&self, id: &DockerId) -> Result<()> {
        let mut content = lock(&self.content);
        let link = |all: &StoredState| all.docker.networks.get(id)?.cluster_id().cloned();
        if link(&content.stored) == link(&content.saved) { Ok(()) } else { self.save(&mut content) }
    }

    fn save(&self, Content { stored, saved, has_failed }: &mut Content) -> Result<()> {
        let written = self.file.save(stored);
        *has_failed = written.is_err();
        written?;
        saved.clone_from(stored);
        Ok(())
    }

    /// Modifies the state. The change is durable when this returns successfully.
    ///
    /// If the save fails, the change stays in memory, and every later call tries to save it. Such a call still succeeds
    /// if the file already reflects its own change, so that a full disk doesn't stop unrelated containers. To find that
    /// out, `change` is called a second time.
    pub(crate) fn change<T>(&self, change: impl Fn(&mut StoredState) -> T) -> Result<T> {
        let mut content = lock(&self.content);
        let changed = change(&mut content.stored);
        if (content.has_failed || content.stored != content.saved)
            && let Err(error) = self.save(&mut content)
        {
            let mut needed = content.saved.clone();
            change(&mut needed);
            if needed != content.saved {
                return Err(error);
            }
        }
        Ok(changed)
    }
}

/// A container that has never run has only the names of its networks.
fn used_networks<'a>(
    stored: &'a StoredState,
    on: &'a NetworkSettings,
) -> impl Iterator<Item = &'a StoredNetwork> {
    let all = &stored.docker.networks;
    on.networks.iter().filter_map(|(name, it)| match it.network_id.as_str() {
        "" => all.values().find(|known| known.name() == Some(name)),
        id => all.get(id),
    })
}

fn spanning(known: &StoredNetwork) -> Option<(String, String)> {
    let id = known.cluster_id().filter(|_| !known.is_local())?;
    Some((id.to_string(), known.name()?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_survives_a_restart_and_a_corrupt_file_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.json");
        let known = crate::tests::linked_network();
        State::load(&path)
            .change(|all| all.docker.networks.insert("d1".into(), known.clone()))
            .unwrap();
        assert_eq!(State::load(&path).network("d1"), Some(known));
        fs::write(&path, "{").unwrap();
        let damaged = State::load(&path);
        assert_eq!(damaged.snapshot(), StoredState::default());
        let reported = netnode_runtime::fallbacks::of_host();
        assert!(reported.iter().any(|(_, what)| what.contains("docker.json.damaged")));
        assert_eq!(fs::read(folder.path().join("docker.json.damaged")).unwrap(), b"{");
    }

    #[test]
    fn a_change_that_was_not_saved_fails_again_until_it_is_on_disk() {
        let folder = tempfile::tempdir().unwrap();
        let (state_dir, moved) = (folder.path().join("state"), folder.path().join("moved"));
        fs::create_dir(&state_dir).unwrap();
        let state = State::load(&state_dir.join("docker.json"));
        let known = crate::tests::linked_network();
        let link = || state.change(|all| all.docker.networks.insert("d1".into(), known.clone()));
        // A file in place of the directory makes every write fail, even for root.
        fs::rename(&state_dir, &moved).unwrap();
        fs::write(&state_dir, "").unwrap();
        assert!(link().is_err() && link().is_err() && state.ensure_saved(&"d1".into()).is_err());
        assert!(
            state.set_role(&"unrelated".into(), Role::Own).is_ok()
                && state.ensure_saved(&"unrelated".into()).is_ok()
        );
        fs::remove_file(&state_dir).unwrap();
        fs::rename(&moved, &state_dir).unwrap();
        link().unwrap();
        assert_eq!(State::load(&state_dir.join("docker.json")).snapshot(), state.snapshot());
    }

    #[test]
    fn a_change_back_is_written_after_a_save_that_failed_but_replaced_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state/docker.json");
        let state = State::load(&path);
        fs::write(folder.path().join("state"), "").unwrap();
        state.change(|all| all.docker.removed.insert("a".into())).unwrap_err();
        // This is the file after a rename whose directory could not be flushed.
        fs::remove_file(folder.path().join("state")).unwrap();
        fs::create_dir(folder.path().join("state")).unwrap();
        fs::write(&path, serde_json::to_vec(&state.snapshot()).unwrap()).unwrap();
        state.change(|all| all.docker.removed.clear()).unwrap();
        assert_eq!(StoredState::read(&path), Some(StoredState::default()));
    }

    #[test]
    fn only_the_first_start_on_the_state_of_an_older_release_counts_as_the_upgrade() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.json");
        let start = |at_s| {
            let state = State::load(&path);
            state.record_upgrade(UNIX_EPOCH + Duration::from_secs(at_s));
            state.change(|all| all.docker.removed.insert("a".into())).unwrap();
            state.upgraded_at().duration_since(UNIX_EPOCH).unwrap().as_secs()
        };
        assert_eq!([start(1), start(2)], [0, 0]);
        fs::write(&path, r#"{"networks":{},"removed":["a"]}"#).unwrap();
        assert_eq!([start(3), start(4)], [3, 3]);
    }

    #[test]
    fn the_state_file_keeps_its_released_format_without_a_version() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.json");
        fs::write(&path, r#"{"networks":{},"removed":["a"]}"#).unwrap();
        State::load(&path).change(|all| all.docker.removed.insert("b".into())).unwrap();
        let released =
            r#"{"networks":{},"removed":["a","b"],"owner":null,"stops":{},"restricted":{}}"#;
        assert_eq!(fs::read_to_string(&path).unwrap(), released);
    }
}
