//! The plugin's persistent state, mainly the mapping from Docker networks to cluster networks. Docker sends a
//! network's settings only on creation, and starts containers before its API is available.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Mutex,
};

use netnode_api::{
    compose::PROJECT_LABEL,
    networks::{CreateNetwork, Network},
    values::Driver,
};
use netnode_runtime::{lock, state_file::StateFile};
use serde::{Deserialize, Serialize};

use crate::{error::Result, health::StopPeriod};

/// The content of the state file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoredState {
    /// The plugin's networks, by Docker network ID.
    pub(crate) networks: BTreeMap<String, StoredNetwork>,
    /// The IDs of cluster networks that were removed from the local Docker Engine and must not be mirrored
    /// again.
    pub(crate) removed: BTreeSet<String>,
    /// Containers that were asked to stop, by their ids.
    pub(crate) stops: BTreeMap<String, StopPeriod>,
    /// The containers that have policy labels, by ID. Each value lists the label keys that the container's Compose file
    /// has only under `deploy.labels`, where Docker doesn't see them.
    pub(crate) restricted: BTreeMap<String, BTreeSet<String>>,
    /// Identifies the Docker installation and the node that this state was written for.
    pub(crate) owner: Option<(String, String)>,
    /// The containers that must be connected to a network again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) reattachments: Vec<Reattachment>,
}

/// A container that release 0.3 has disconnected from a Docker network, and has not connected again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Reattachment {
    pub(crate) container: String,
    pub(crate) name: String,
    pub(crate) network: String,
    /// The user's settings, in the format of the Engine API.
    pub(crate) settings: serde_json::Value,
}

/// The link between a Docker network and its cluster network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredNetwork {
    /// The definition of the cluster network. The name is empty until Docker reveals it.
    #[serde(rename = "wish")]
    pub(crate) definition: CreateNetwork,
    /// The cluster network's ID, once registered.
    pub(crate) network: Option<String>,
    /// The ID of the provisional network that reserves the subnets until the real name is known.
    #[serde(default)]
    pub(crate) held: Option<String>,
    /// Whether the network was mirrored from the cluster and no local container has used it yet.
    pub(crate) followed: bool,
    /// Whether Docker has ever listed the network. If it then disappears, it was removed while netnode was
    /// down.
    #[serde(default)]
    pub(crate) listed: bool,
    /// Whether netnode allocated the subnets before it knew the network's name.
    #[serde(default)]
    pub(crate) chosen: bool,
}

impl StoredState {
    /// Reads the state file without changing it.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Records the Docker installation and node that this state belongs to.
    ///
    /// If the installation has changed, as after a restore on a new machine, its missing networks are forgotten instead
    /// of being treated as removed by the user. If either has changed, as after leaving a cluster and joining again,
    /// all cluster networks are mirrored again.
    pub(crate) fn set_owner(&mut self, engine: &str, node: &str, exists: impl Fn(&str) -> bool) {
        let Some((last_engine, last_node)) = self.owner.replace((engine.into(), node.into()))
        else {
            return;
        };
        if last_engine != engine {
            self.networks.retain(|id, known| !known.listed || exists(id));
        }
        if last_engine != engine || last_node != node {
            self.removed.clear();
        }
    }
}

impl StoredNetwork {
    /// Remembers that `netdbctl compose` created the cluster network, if it did.
    pub(crate) fn record_project(&mut self, network: &Network) {
        if network.labels.contains_key(PROJECT_LABEL) {
            self.definition.labels.clone_from(&network.labels);
        }
    }

    pub(crate) fn has_project(&self) -> bool {
        self.definition.labels.contains_key(PROJECT_LABEL)
    }

    /// Whether the network exists only on this host.
    pub(crate) fn is_local(&self) -> bool {
        self.definition.driver() == Some(Driver::Bridge)
    }
}

/// The in-memory state, which is written to disk on every change.
#[derive(Debug)]
pub(crate) struct State {
    file: StateFile,
    stored: Mutex<StoredState>,
    /// The content of the file, which is behind `stored` after a failed save. Locked only while `stored` is locked.
    saved: Mutex<StoredState>,
}

impl State {
    pub(crate) fn reattachments(&self) -> Vec<Reattachment> {
        lock(&self.stored).reattachments.clone()
    }

    /// Loads the saved state. An unreadable file counts as empty, because the Engine API can restore most of
    /// it.
    pub(crate) fn load(path: &Path) -> Self {
        let file = StateFile::unversioned(path);
        let saved: StoredState = file.load_or_default();
        Self { file, stored: Mutex::new(saved.clone()), saved: Mutex::new(saved) }
    }

    pub(crate) fn snapshot(&self) -> StoredState {
        lock(&self.stored).clone()
    }

    pub(crate) fn network(&self, id: &str) -> Option<StoredNetwork> {
        lock(&self.stored).networks.get(id).cloned()
    }

    /// The cluster's ID of the Docker network `id`, if `netdbctl compose` created it.
    pub(crate) fn project_network(&self, id: &str) -> Option<String> {
        lock(&self.stored).networks.get(id).filter(|it| it.has_project())?.network.clone()
    }

    /// Whether the Docker network with this ID is a netnode overlay.
    pub(crate) fn is_overlay(&self, id: &str) -> bool {
        self.network(id).is_some_and(|known| known.definition.driver() == Some(Driver::Overlay))
    }

    pub(crate) fn stop(&self, container: &str) -> Option<StopPeriod> {
        lock(&self.stored).stops.get(container).copied()
    }

    pub(crate) fn misplaced_labels(&self, container: &str) -> Option<BTreeSet<String>> {
        lock(&self.stored).restricted.get(container).cloned()
    }

    /// Sets [`StoredNetwork::followed`], and returns the previous value. Ignores an unknown network.
    pub(crate) fn set_followed(&self, id: &str, followed: bool) -> Result<bool> {
        let replace = |known: &mut StoredNetwork| std::mem::replace(&mut known.followed, followed);
        self.change(|all| all.networks.get_mut(id).is_some_and(replace))
    }

    /// Ensures that the file links the Docker network `id` to the same cluster network as the state in memory does.
    pub(crate) fn ensure_saved(&self, id: &str) -> Result<()> {
        let (stored, mut saved) = (lock(&self.stored), lock(&self.saved));
        let link = |all: &StoredState| all.networks.get(id).and_then(|known| known.network.clone());
        if link(&stored) != link(&saved) {
            self.file.save(&*stored)?;
            saved.clone_from(&stored);
        }
        Ok(())
    }

    /// Modifies the state. The change is durable when this returns successfully.
    ///
    /// If the save fails, the change stays in memory, and every later call tries to save it. Such a call still succeeds
    /// if the file already reflects its own change, so that a full disk doesn't stop unrelated containers. To find that
    /// out, `change` is called a second time.
    pub(crate) fn change<T>(&self, change: impl Fn(&mut StoredState) -> T) -> Result<T> {
        let (mut stored, mut saved) = (lock(&self.stored), lock(&self.saved));
        let changed = change(&mut stored);
        if *stored == *saved {
            return Ok(changed);
        }
        match self.file.save(&*stored) {
            Ok(()) => saved.clone_from(&stored),
            Err(error) => {
                let mut needed = saved.clone();
                change(&mut needed);
                if needed != *saved {
                    return Err(error.into());
                }
            }
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_survives_a_restart_and_a_corrupt_file_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.json");
        let known = StoredNetwork { network: Some("n1".into()), ..StoredNetwork::default() };
        State::load(&path).change(|all| all.networks.insert("d1".into(), known.clone())).unwrap();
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
        let known = StoredNetwork { network: Some("n1".into()), ..StoredNetwork::default() };
        let link = || state.change(|all| all.networks.insert("d1".into(), known.clone()));
        // A file in place of the directory makes every write fail, even for root.
        fs::rename(&state_dir, &moved).unwrap();
        fs::write(&state_dir, "").unwrap();
        assert!(link().is_err() && link().is_err() && state.ensure_saved("d1").is_err());
        assert!(
            state.set_followed("unrelated", false).is_ok()
                && state.ensure_saved("unrelated").is_ok()
        );
        fs::remove_file(&state_dir).unwrap();
        fs::rename(&moved, &state_dir).unwrap();
        link().unwrap();
        assert_eq!(State::load(&state_dir.join("docker.json")).snapshot(), state.snapshot());
    }

    #[test]
    fn the_state_file_keeps_its_released_format_without_a_version() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.json");
        fs::write(&path, r#"{"networks":{},"removed":["a"]}"#).unwrap();
        State::load(&path).change(|all| all.removed.insert("b".into())).unwrap();
        let released =
            r#"{"networks":{},"removed":["a","b"],"stops":{},"restricted":{},"owner":null}"#;
        assert_eq!(fs::read_to_string(&path).unwrap(), released);
    }

    #[test]
    fn networks_missing_after_reinstalling_docker_are_not_treated_as_removed_by_the_user() {
        let known = StoredNetwork { listed: true, ..StoredNetwork::default() };
        let mut state = StoredState {
            networks: [("a".into(), known)].into(),
            removed: ["b".into()].into(),
            ..StoredState::default()
        };
        let mut sizes_with = |engine, node| {
            state.set_owner(engine, node, |_| false);
            (state.networks.len(), state.removed.len())
        };
        assert_eq!([sizes_with("old", "n1"), sizes_with("old", "n1")], [(1, 1); 2]);
        assert_eq!([sizes_with("old", "n2"), sizes_with("new", "n2")], [(1, 0), (0, 0)]);
    }
}
