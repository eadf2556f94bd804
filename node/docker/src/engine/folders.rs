//! Finds the folders in which the engine keeps its containers' files, without its API, which is silent during a boot.

use std::{
    fs,
    path::{Path, PathBuf},
};

use netnode_runtime::{lock, tasks};

use super::{Engine, activation::own_dockerd};

/// A file under the engine's data directory that the engine always has open.
const OPEN_FILE: &str = "volumes/metadata.db";

impl Engine {
    /// The folder of the container with this ID, or those of all containers. The list is empty if netnode can't see the
    /// engine's process.
    pub(crate) async fn container_folders(&self, id: Option<&str>) -> Vec<PathBuf> {
        let (known, id) = (lock(&self.containers).clone(), id.map(str::to_owned));
        let find = move || {
            let parent = known.filter(|it| it.is_dir()).or_else(find_parent)?;
            let folders = match id {
                Some(id) => vec![parent.join(id)],
                None => fs::read_dir(&parent).ok()?.flatten().map(|it| it.path()).collect(),
            };
            Some((parent, folders))
        };
        let (parent, folders) = tasks::blocking(find).await.unzip();
        *lock(&self.containers) = parent;
        folders.unwrap_or_default()
    }
}

/// Finds the folder that contains the folders of all containers. The engine may have its own mount namespace.
fn find_parent() -> Option<PathBuf> {
    let process = Path::new("/proc").join(own_dockerd()?.to_string());
    let files = fs::read_dir(process.join("fd")).ok()?.flatten();
    let file =
        files.filter_map(|it| fs::read_link(it.path()).ok()).find(|it| it.ends_with(OPEN_FILE))?;
    let parent = file.ancestors().nth(2)?.join("containers");
    [process.join("root").join(parent.strip_prefix("/").ok()?), parent]
        .into_iter()
        .find(|it| it.is_dir())
}
