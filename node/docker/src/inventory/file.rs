//! Saves the inventory, in case netnode restarts while Docker is down but its containers are running
//! (`--live-restore`).
//!
//! The file is only a cache of Docker's responses. It is written without `fsync`, and ignored if damaged.

use std::{collections::BTreeMap, fs, io, path::Path, time::Duration};

use netnode_api::files::{self, Fsync};
use netnode_runtime::tasks;
use tokio::time::sleep;

use super::{Inventory, LocalContainer};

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
        let saved: BTreeMap<String, LocalContainer> = saved.unwrap_or_default();
        for (id, described) in saved {
            self.change(|index| index.put(&id, Some(described.into())));
        }
    }

    /// Saves the inventory whenever it changes. Never returns.
    pub(crate) async fn save_on_change(&self, path: &Path) {
        let mut saved = b"{}".to_vec();
        loop {
            self.0.needs_save.notified().await;
            let (all, path, before) =
                (self.read().containers.clone(), path.to_owned(), saved.clone());
            let save = move || {
                let all: BTreeMap<_, _> = all.iter().map(|(id, it)| (id, it.as_ref())).collect();
                let json = serde_json::to_vec(&all)?;
                if json != before {
                    files::replace(&path, &json, Fsync::Never)?;
                }
                io::Result::Ok(json)
            };
            match tasks::blocking(save).await {
                Ok(json) => saved = json,
                Err(error) => tracing::debug!(%error, "failed to save the container inventory"),
            }
            sleep(SAVE_INTERVAL).await;
        }
    }
}
