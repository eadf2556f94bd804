//! Keeps the descriptions in a file, for a restart of netnode while containers run without their engine (`--live-restore`).
//!
//! The file is a cache: the engine's next answers replace its content. So it is not synced, and a damaged one is ignored.

use std::{collections::BTreeMap, fs, io, path::Path, time::Duration};

use netnode_api::files::{self, Fsync};
use tokio::{task::spawn_blocking, time::sleep};

use super::{Described, Inventory};

/// The shortest time between two writes.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

impl Inventory {
    /// Reads the descriptions that an earlier process saved.
    pub(crate) fn load(&self, path: &Path) {
        let saved = fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let saved: BTreeMap<String, Described> = saved.unwrap_or_default();
        for (id, described) in saved {
            self.put(&id, Some(described));
        }
    }

    /// Saves the descriptions whenever they change, for ever.
    pub(crate) async fn keep_saved(&self, path: &Path) {
        let mut saved = BTreeMap::new();
        loop {
            self.0.unsaved.notified().await;
            let now = self.read().containers.clone();
            if now != saved {
                let (path, content) = (path.to_owned(), now.clone());
                match spawn_blocking(move || save(&path, &content))
                    .await
                    .map_err(io::Error::from)
                    .flatten()
                {
                    Ok(()) => saved = now,
                    Err(error) => {
                        tracing::debug!(%error, "failed to save the container inventory");
                    }
                }
            }
            sleep(SAVE_INTERVAL).await;
        }
    }
}

fn save(path: &Path, containers: &BTreeMap<String, Described>) -> io::Result<()> {
    files::replace(path, &serde_json::to_vec(containers)?, Fsync::Never)
}
