//! Loads the daemon's settings, and falls back to a copy of the last valid configuration file.
//!
//! Only the systemd service has a copy. It is kept in the unit's `StateDirectory=`, because `state_dir` is itself a
//! setting. A copy that may be outdated must never be used: it could grant access that has since been withdrawn.

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use netnode_api::{
    doctor::Cause,
    files::{self, Fsync},
};
use netnode_runtime::{lock, state_dir::StateEntry};

use super::{fallbacks::Fallback, state_file::remove_file, systemd};
use crate::settings::{
    Accepted, Resolved, Settings, SettingsError, Sources, access_settings, file_line, table,
};

/// The size of the lock file in the releases that maintain the copy. Earlier releases write fewer bytes.
const LOCK_FILE_BYTES: u64 = 11;

const SAVE_COPY: Fallback = Fallback::note(
    Cause::Disk,
    "save a copy of the configuration file",
    "after a mistake in that file, netnode would fail to start or use outdated settings. Check the disk, then run \
     `systemctl reload netnode`",
);

/// The daemon's sources of settings. Clones share the record of the active settings.
#[derive(Clone)]
pub(crate) struct ConfigFile {
    sources: Sources,
    /// The path of the copy, if this process is the service.
    copy: Option<PathBuf>,
    active: Arc<Mutex<Active>>,
}

struct Active {
    settings: Settings,
    is_from_copy: bool,
}

impl ConfigFile {
    /// Loads the settings with which the daemon starts.
    pub(crate) fn open(sources: &Sources) -> Result<(Self, Resolved), SettingsError> {
        let directories = env::var_os("STATE_DIRECTORY").filter(|_| systemd::is_managed());
        let copy = directories.and_then(|all| {
            Some(env::split_paths(&all).next()?.join(StateEntry::LastValidSettings))
        });
        // Load the settings only once, because a pipe is empty when it is read again.
        let loaded = sources.resolve();
        let is_invalid = match &loaded {
            Ok(resolved) => resolved.check_group().is_err(),
            Err(error) => !error.is_missing_file(),
        };
        let (resolved, is_from_copy) = match copy.as_deref().and_then(|it| load_copy(sources, it)) {
            Some(saved) if is_invalid => (saved, true),
            // An unknown group fails the start only later, so that systemd retries. A directory service may be late.
            _ => (loaded?, false),
        };
        let active = Active { settings: resolved.settings.clone(), is_from_copy };
        let file = Self { sources: sources.clone(), copy, active: Arc::new(Mutex::new(active)) };
        Ok((file, resolved))
    }

    /// Whether any of the active settings come from the copy.
    pub(crate) fn uses_copy(&self) -> bool {
        lock(&self.active).is_from_copy
    }

    /// The active value of `accept_differences`.
    pub(crate) fn accepted(&self) -> Accepted {
        lock(&self.active).settings.accept_differences.clone()
    }

    /// Rereads the sources that were used at startup.
    pub(crate) fn read(&self) -> Result<Resolved, SettingsError> {
        self.sources.resolve_on_host()
    }

    /// Records the settings that are active after a successful reload. If some of the changes need a restart, the
    /// corresponding values from the copy stay in force.
    pub(crate) fn record_reload(&self, settings: &Settings, needs_restart: bool) {
        let mut active = lock(&self.active);
        active.settings = settings.clone();
        active.is_from_copy &= needs_restart;
    }

    /// Saves the text from which `loaded` was parsed, because the file may have changed since.
    pub(crate) fn save_copy(&self, loaded: &Resolved) {
        let Some(copy) = &self.copy else { return };
        let text = loaded.file_text().as_bytes();
        if fs::read(copy).is_ok_and(|saved| saved == text) {
            return SAVE_COPY.succeed();
        }
        let lock_file = lock(&self.active).settings.state_dir.join(StateEntry::Lock);
        let save = || -> io::Result<()> {
            // The lock file must survive a power cut too, because it shows that the copy is current.
            File::open(lock_file)?.sync_all()?;
            files::replace(copy, text, Fsync::FileAndDirectory)
        };
        if SAVE_COPY.check(save()).is_none() {
            // The previous copy is outdated. A failure to remove it has the cause that was just reported.
            let _ = remove_file(copy);
        }
    }

    /// Replaces an outdated copy that a disk error has left behind.
    pub(crate) fn retry_save(&self, loaded: &Resolved) {
        if self.copy.as_ref().is_some_and(|copy| copy.exists()) {
            self.save_copy(loaded);
        }
    }

    /// Describes why the file on disk is not in force, if it is invalid or the daemon runs with the copy, or which of its
    /// values don't work.
    pub(crate) fn fault(&self) -> Option<String> {
        // A pipe can't be read twice, and opening it could block.
        let is_special = |path: &PathBuf| path.exists() && !path.is_file() && !path.is_dir();
        let read = (!self.sources.file().is_some_and(is_special)).then(|| self.read());
        let Active { settings, is_from_copy } = &*lock(&self.active);
        let (problem, remedy) = match read {
            Some(Err(error)) => (error.summary(), "Correct the file, then restart netnode"),
            _ if *is_from_copy => {
                ("it was invalid when netnode started".to_owned(), "Restart netnode to apply it")
            }
            read => {
                let error = read?.ok()?.check_spelling().err()?.summary();
                return Some(format!("a setting doesn't work: {error}. Then restart netnode"));
            }
        };
        let value = |name| table::find(name).and_then(|setting| (setting.get)(settings));
        let values =
            access_settings().map(|name| file_line(name, value(name).or(Some(String::new()))));
        Some(format!(
            "the edited configuration file is not in force: {problem}. netnode uses the last valid settings, \
             with {}. {remedy}",
            values.collect::<Vec<_>>().join(", ")
        ))
    }
}

/// Loads the copy with this process's flags and variables. Deletes the copy if an earlier release has run since it was
/// saved, because this process is about to overwrite the evidence in the lock file.
fn load_copy(sources: &Sources, copy: &Path) -> Option<Resolved> {
    let saved = sources.resolve_last_valid(copy).ok()?;
    let has_old_lock =
        |dir: &Path| Some(fs::metadata(dir.join(StateEntry::Lock)).ok()?.len() != LOCK_FILE_BYTES);
    // The earlier release may have run with the `state_dir` of the edited file.
    let edited_dir = sources.raw_value("state_dir");
    if has_old_lock(&saved.settings.state_dir)?
        || edited_dir.and_then(|it| has_old_lock(it.as_ref())) == Some(true)
    {
        // If the copy can't be deleted, a successful start replaces it or reports the error.
        let _ = remove_file(copy);
        return None;
    }
    Some(saved)
}
