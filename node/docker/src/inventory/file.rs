//! Saves the inventory, in case netnode restarts while Docker is down but its containers are running
//! (`--live-restore`).
//!
//! The file is only a cache of Docker's responses. It is written without `fsync`, and ignored if damaged.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use netnode_api::files::{self, Fsync};
use netnode_runtime::tasks;
use tokio::time::sleep;

use super::{ContainerInfo, Inventory};

/// The shortest time between two writes.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

impl Inventory {
    /// Loads the container entries that an earlier netnode process saved. Does nothing if the inventory already has
    /// entries, because the existing entries are newer.
    pub(crate) fn load(&self, path: &Path) {
        if !self.read().containers.is_empty() {
            return;
        }
        let saved = fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let saved: BTreeMap<String, ContainerInfo> = saved.unwrap_or_default();
        for (id, described) in saved {
            self.put(&id, Some(described));
        }
    }

    /// Saves the inventory whenever it changes. Never returns.
    pub(crate) async fn save_on_change(&self, path: &Path) {
        let mut saved = BTreeMap::new();
        loop {
            self.0.needs_save.notified().await;
            let now = self.read().containers.clone();
            if now != saved {
                let (path, content) = (path.to_owned(), now.clone());
                let save =
                    move || files::replace(&path, &serde_json::to_vec(&content)?, Fsync::Never);
                if let Err(error) = tasks::blocking(save).await {
                    tracing::debug!(%error, "failed to save the container inventory");
                } else {
                    saved = now;
                }
            }
            sleep(SAVE_INTERVAL).await;
        }
    }
}
