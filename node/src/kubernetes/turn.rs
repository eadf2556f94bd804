//! The lock that decides which of a node's pods runs the daemon.
//!
//! During a rolling update, a node has two pods. The new pod stops the old pod's daemon and takes the lock. The old pod
//! keeps running, which keeps the DNS sockets open for the new daemon, and takes the lock back if the new pod exits.

use std::{
    fs::{self, File, Permissions, TryLockError},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use super::file_failure;
use crate::Failure;
use crate::runtime::state_dir::StateEntry;

pub(super) struct Turn {
    file: File,
    path: PathBuf,
}

impl Turn {
    pub(super) fn open(state_dir: &Path) -> Result<Self, Failure> {
        // The kubelet creates the directory world-readable, which the daemon rejects.
        fs::set_permissions(state_dir, Permissions::from_mode(0o700))
            .map_err(file_failure("restrict access to", state_dir))?;
        let path = state_dir.join(StateEntry::Turn);
        let file = File::create(&path).map_err(file_failure("create", &path))?;
        Ok(Self { file, path })
    }

    /// Takes the lock for running the daemon, or returns false if another pod holds it.
    pub(super) fn try_take(&self) -> Result<bool, Failure> {
        match self.file.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(file_failure("lock", &self.path)(error)),
        }
    }

    pub(super) fn release(&self) -> Result<(), Failure> {
        self.file.unlock().map_err(file_failure("unlock", &self.path))
    }
}
