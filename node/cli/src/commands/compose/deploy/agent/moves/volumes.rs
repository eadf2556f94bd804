//! Creates, renames and removes the Docker volumes of a move. Only a volume without content is ever removed.
//!
//! Docker can't rename a volume, so its directory is given to a new volume. `docker system prune --volumes` deletes the
//! anonymous volumes of a stopped service, so their data waits in named volumes, the *shelters*, while it is copied.

use std::{collections::BTreeMap, path::PathBuf};

use netnode_api::compose::is_anonymous_volume;

use super::vacancy::{is_vacant, rename};
use crate::{
    commands::compose::docker::{self, Volume, resolve},
    failure::Failure,
};

const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

pub(super) struct Volumes {
    anonymous: Vec<String>,
    /// The volumes and shelters that exist.
    found: BTreeMap<String, Volume>,
}

fn shelter(name: &str) -> String {
    format!("{name}.moving")
}

/// A volume's directory, which itself may be missing or a symbolic link.
fn directory(volume: &Volume) -> PathBuf {
    let path = &volume.mountpoint;
    path.parent()
        .zip(path.file_name())
        .map_or(path.clone(), |(parent, name)| resolve(parent).join(name))
}

/// Returns the volume's directory. An existing volume stays as it is.
pub(super) fn create(name: &String, labels: &BTreeMap<String, String>) -> Result<PathBuf, Failure> {
    let labels: Vec<_> =
        labels.iter().map(|(name, value)| format!("--label={name}={value}")).collect();
    let labels: Vec<_> = labels.iter().map(String::as_str).collect();
    docker::run(&[&["volume", "create"], &*labels, &["--", name]].concat())?;
    let found = docker::volumes([name])?.get(name).map(directory);
    found.ok_or_else(|| Failure::Failed(format!("volume {name} has just been removed")))
}

impl Volumes {
    pub(super) fn find<'a>(
        names: impl Iterator<Item = &'a String> + Clone,
    ) -> Result<Self, Failure> {
        let anonymous: Vec<_> =
            names.clone().filter(|it| is_anonymous_volume(it)).cloned().collect();
        let all: Vec<_> = names.cloned().chain(anonymous.iter().map(|it| shelter(it))).collect();
        Ok(Self { anonymous, found: docker::volumes(&all)? })
    }

    /// The directory that has a volume's data, in the volume or in its shelter.
    pub(super) fn data(&self, name: &str) -> Option<PathBuf> {
        let own = self.found.get(name).map(directory);
        let is_used = |it: &PathBuf| !is_vacant(it) || own.as_ref().is_none_or(|it| !it.exists());
        self.found.get(&shelter(name)).map(directory).filter(is_used).or(own)
    }

    pub(super) fn labels(&self, name: &str) -> BTreeMap<String, String> {
        match self.found.get(name) {
            Some(found) => found.labels.clone(),
            None => [(ANONYMOUS_LABEL.to_owned(), String::new())].into(),
        }
    }

    /// The volumes whose data is not simply in their directories.
    pub(super) fn unreachable(&self) -> impl Iterator<Item = &String> {
        self.found
            .iter()
            .filter(|(_, it)| it.driver != "local" || !it.options.is_empty())
            .map(|it| it.0)
    }

    pub(super) fn enter_shelters(&self) -> Result<(), Failure> {
        for name in &self.anonymous {
            let own = self.found.get(name).map(directory);
            if let Some(own) = own.filter(|it| it.exists() && self.data(name).as_ref() == Some(it))
            {
                rename(&own, &create(&shelter(name), &BTreeMap::new())?)?;
            }
        }
        Ok(())
    }

    pub(super) fn leave_shelters(&self) -> Result<(), Failure> {
        for name in &self.anonymous {
            let Some(sheltered) = self.found.get(&shelter(name)).map(directory) else { continue };
            if sheltered.exists() && self.data(name).as_ref() == Some(&sheltered) {
                rename(&sheltered, &create(name, &self.labels(name))?)?;
            }
            self.remove(&shelter(name))?;
        }
        Ok(())
    }

    /// Gives a volume's content, if it has any, to a new volume, and removes the old volume.
    pub(super) fn rename(&self, name: &str, new: &String) -> Result<(), Failure> {
        if let Some(data) = self.data(name).filter(|it| !is_vacant(it)) {
            rename(&data, &create(new, &BTreeMap::new())?)?;
        }
        self.remove(&shelter(name))?;
        self.remove(name)
    }

    /// Removes the anonymous volumes that have no content.
    pub(super) fn remove_unused(&self) -> Result<(), Failure> {
        let mut unused =
            self.anonymous.iter().filter(|it| self.data(it).is_some_and(|it| is_vacant(&it)));
        unused.try_for_each(|it| self.remove(it))
    }

    fn remove(&self, name: &str) -> Result<(), Failure> {
        match self.found.get(name).map(directory) {
            Some(path) if is_vacant(&path) => docker::run(&["volume", "rm", "--", name]).map(drop),
            Some(_) => Err(Failure::Failed(format!(
                "volume {name} has been written to during the move. If you don't need those files, remove the volume"
            ))),
            None => Ok(()),
        }
    }
}
