//! What has to outlive netnode: which network of the cluster each network of the engine stands for. The engine tells it
//! once, when a network is created, and its containers start before its API answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use netnode_api::{
    files::{self, Fsync},
    networks::CreateNetwork,
};
use serde::{Deserialize, Serialize};

use crate::health::Stop;

/// The state as it is on disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    /// By the engine's id.
    pub(crate) networks: BTreeMap<String, StoredNetwork>,
    /// Networks of the cluster that were removed from this engine: they don't come back by themselves.
    pub(crate) removed: BTreeSet<String>,
    /// Containers that were asked to stop, by their ids.
    pub(crate) stops: BTreeMap<String, Stop>,
}

/// A network of the engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredNetwork {
    /// What it is in the cluster. Its name is empty until the engine has told it.
    pub(crate) wish: CreateNetwork,
    /// Its id in the cluster, once it is there.
    pub(crate) network: Option<String>,
    /// A network of the cluster with a provisional name, which holds its subnets until the engine has told the right one.
    #[serde(default)]
    pub(crate) held: Option<String>,
    /// It was made because the cluster has it, and no container here has used it.
    pub(crate) followed: bool,
    /// The engine has listed it: if it doesn't any more, it was removed while netnode was away.
    #[serde(default)]
    pub(crate) listed: bool,
    /// netnode chose its subnets, before it knew which network of the cluster is meant.
    #[serde(default)]
    pub(crate) chosen: bool,
}

impl StoredNetwork {
    /// Whether it is a network of this host alone.
    pub(crate) fn is_local(&self) -> bool {
        self.wish.driver == "bridge"
    }
}

/// The state, and its file.
#[derive(Debug)]
pub(crate) struct State {
    path: PathBuf,
    stored: Mutex<Stored>,
}

impl State {
    /// The state that was saved last. A file that can't be read counts as none: the engine's API tells most of it.
    pub(crate) fn load(path: &Path) -> Self {
        let read = match fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::from),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::default()),
            Err(error) => Err(error),
        };
        let stored = read.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "failed to load the saved state of Docker networks");
            Stored::default()
        });
        Self { path: path.to_owned(), stored: Mutex::new(stored) }
    }

    /// All of it, as it is now.
    pub(crate) fn now(&self) -> Stored {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn network(&self, id: &str) -> Option<StoredNetwork> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).networks.get(id).cloned()
    }

    pub(crate) fn stop(&self, container: &str) -> Option<Stop> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).stops.get(container).copied()
    }

    /// Changes it; what changed is on disk when this returns.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Stored) -> T) -> io::Result<T> {
        let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let before = stored.clone();
        let changed = change(&mut stored);
        if *stored != before {
            files::replace(&self.path, &serde_json::to_vec(&*stored)?, Fsync::FileAndDirectory)?;
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_outlive_a_restart_and_a_broken_file_is_no_end() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.json");
        let known = StoredNetwork { network: Some("n1".into()), ..StoredNetwork::default() };
        State::load(&path).change(|all| all.networks.insert("d1".into(), known.clone())).unwrap();
        assert_eq!(State::load(&path).network("d1"), Some(known));
        fs::write(&path, "{").unwrap();
        assert_eq!(State::load(&path).now(), Stored::default());
    }
}
