//! Versioned JSON files in the state directory. Each save replaces the file atomically, so a crash leaves
//! either the old or the new state.

use std::{
    fmt::Display,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use netnode_api::{
    doctor::Cause,
    files::{self, Fsync},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{fallbacks::Fallback, lock, spare, state_dir::StateEntry};

const VERSION: u32 = 1;
/// A state file can contain private keys.
const MODE: u32 = 0o600;

const SET_ASIDE: Fallback = Fallback::note(
    Cause::Disk,
    "read a state file",
    "netnode continues without it. Check the disk with `dmesg`, then delete the damaged file",
);
/// Descriptions of the damaged state files that this process has renamed and ignored. Each file is read only once, at
/// startup.
static DAMAGED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// A failure to read, parse or write a state file.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{path}: {error}", path = path.display())]
pub struct StateFileError {
    path: PathBuf,
    error: Arc<io::Error>,
}

/// The way to recover from a damaged file. The file is never deleted or overwritten.
#[derive(Clone, Copy, Debug)]
pub enum Recovery {
    /// Nothing important is lost, so the file is renamed and counts as missing.
    Rebuild,
    /// Loading the file fails. The text tells a user without a backup how to recover, and what will be lost.
    Manual(&'static str),
}

/// A file in the state directory.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    recovery: Recovery,
    /// The value of the file's `version` field, if it has one.
    version: Option<u32>,
    has_spare: bool,
}

#[derive(Serialize)]
struct Versioned<'a, T> {
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u32>,
    #[serde(flatten)]
    content: &'a T,
}

#[derive(Deserialize)]
struct Version {
    version: u32,
}

impl StateFile {
    /// Refers to a file, which need not exist yet.
    pub fn new(state_dir: &Path, entry: StateEntry, recovery: Recovery) -> Self {
        Self { path: state_dir.join(entry), recovery, version: Some(VERSION), has_spare: false }
    }

    /// Refers to a file that can be rebuilt, and whose released format has no `version` field.
    pub fn unversioned(path: &Path) -> Self {
        Self { path: path.to_owned(), recovery: Recovery::Rebuild, version: None, has_spare: false }
    }

    /// Keeps space for saving the file on a full disk. Use it for the files without which containers can't start.
    #[must_use]
    pub fn with_spare(self) -> Self {
        spare::preallocate(&self.path, MODE);
        Self { has_spare: true, ..self }
    }

    /// Whether the file has been saved.
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Like [`Self::load`], but reports an unreadable file as damaged instead of failing.
    pub fn load_or_default<T: DeserializeOwned + Default>(&self) -> T {
        self.load().unwrap_or_else(|failure| {
            if self.recover(&failure.error).is_err() {
                SET_ASIDE.fail(failure);
            }
            T::default()
        })
    }

    /// Loads the saved content, or returns the default if the file does not exist.
    pub fn load<T: DeserializeOwned + Default>(&self) -> Result<T, StateFileError> {
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(T::default()),
            Err(error) => return Err(self.wrap_error(error)),
        };
        let content = match serde_json::from_slice(&bytes) {
            _ if self.version.is_none() => serde_json::from_slice(&bytes),
            Ok(Version { version: VERSION }) => serde_json::from_slice(&bytes),
            Ok(Version { version }) => {
                let message = format!(
                    "file format version {version} is not supported by this release of netnode"
                );
                return Err(self.wrap_error(io::Error::new(io::ErrorKind::InvalidData, message)));
            }
            Err(error) => Err(error),
        };
        content.or_else(|error| self.recover(&error).map(|()| T::default()))
    }

    /// Fails if the file needs manual recovery. Changes nothing, so the state directory need not be locked.
    pub fn check<T: DeserializeOwned + Default>(&self) -> Result<(), StateFileError> {
        match self.recovery {
            Recovery::Manual(_) if self.path.exists() => self.load::<T>().map(drop),
            _ => Ok(()),
        }
    }

    /// Handles a damaged file. On success, the file no longer exists under its name.
    pub fn recover(&self, damage: &dyn Display) -> Result<(), StateFileError> {
        if let Recovery::Manual(steps) = self.recovery {
            let message = format!(
                "the file is damaged ({damage}). Restore it from a backup. Otherwise, {steps}"
            );
            return Err(self.wrap_error(io::Error::new(io::ErrorKind::InvalidData, message)));
        }
        let aside = files::set_aside(&self.path).map_err(|error| self.wrap_error(error))?;
        let mut all = lock(&DAMAGED);
        all.push(format!("{} is damaged ({damage})", aside.display()));
        SET_ASIDE.fail(all.join(", and "));
        Ok(())
    }

    /// How far the file's modification time is in the future. The clock has been set back by at least this
    /// much.
    pub fn clock_rollback(&self) -> Duration {
        let saved = fs::metadata(&self.path).and_then(|file| file.modified()).ok();
        saved.and_then(|at| at.duration_since(SystemTime::now()).ok()).unwrap_or_default()
    }

    /// Replaces the file; the new content is durable when this returns.
    pub fn save<T: Serialize>(&self, content: &T) -> Result<(), StateFileError> {
        let text = serde_json::to_vec(&Versioned { version: self.version, content });
        self.write(&text.map_err(|error| self.wrap_error(error.into()))?)
    }

    /// Like [`Self::save`], but `add` appends serialised JSON fields, such as `"names":["web"]`.
    pub fn save_fields(
        &self,
        add: impl FnOnce(&mut String) -> Result<(), serde_json::Error>,
    ) -> Result<(), StateFileError> {
        let mut json = format!(r#"{{"version":{VERSION},"#);
        add(&mut json).map_err(|error| self.wrap_error(error.into()))?;
        json.push('}');
        self.write(json.as_bytes())
    }

    fn write(&self, text: &[u8]) -> Result<(), StateFileError> {
        let written = if self.has_spare {
            spare::replace(&self.path, text, MODE)
        } else {
            let options = files::Options::new(Fsync::FileAndDirectory, MODE);
            files::replace_with(&self.path, options, |file| file.write_all(text))
        };
        written.map_err(|error| self.wrap_error(error))
    }

    fn wrap_error(&self, error: io::Error) -> StateFileError {
        StateFileError { path: self.path.clone(), error: Arc::new(error) }
    }
}

/// Removes a file if it exists.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Content {
        names: Vec<String>,
    }

    #[test]
    fn saved_state_is_loaded_and_unknown_versions_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let file =
            StateFile::new(folder.path(), StateEntry::LocalNetworks, Recovery::Manual("give up"));
        assert_eq!(file.load::<Content>().unwrap(), Content::default());
        let content = Content { names: vec!["web".into()] };
        file.save(&content).unwrap();
        assert_eq!(file.load::<Content>().unwrap(), content);
        for (text, message) in
            [("{", "networks.json"), ("{\"version\": 2}", "version 2 is not supported")]
        {
            fs::write(&file.path, text).unwrap();
            assert!(file.load::<Content>().unwrap_err().to_string().contains(message));
        }
    }
}
