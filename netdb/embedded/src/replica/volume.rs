//! Chooses a replica's state directory on a volume whose owner and mode are set by Docker, Kubernetes or systemd.
//!
//! This module must never change the mode of a directory that holds no replica's state, because other programs may
//! share that directory.

use std::{
    fs::{self, OpenOptions, Permissions},
    io::ErrorKind,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use nix::{libc::O_NOFOLLOW, unistd::geteuid};

use super::ReplicaError;
use crate::{
    join::JoinError,
    state_dir::{
        DIR_MODE, FILE_MODE, IDENTITY_FILE, STORE_FILE, StateDir, StateDirError, check_private,
    },
};

/// The directory that holds the state if the configured directory is not private.
const SUBDIRECTORY: &str = "netdb";

/// Returns the directory for the state, which is `volume` or its subdirectory, and makes existing state private.
pub(super) fn prepare(volume: &Path) -> Result<PathBuf, ReplicaError> {
    let nested = volume.join(SUBDIRECTORY);
    let is_shared = volume.is_dir() && StateDir::find(volume).is_err();
    // Existing state takes precedence, so that a replica keeps its ID when the volume's mode changes.
    let has_state = |dir: &Path| dir.join(STORE_FILE).exists();
    let is_nested = !has_state(volume) && (is_shared || has_state(&nested));
    let dir = if is_nested { nested } else { volume.to_owned() };
    let prepared = restrict(&dir, DIR_MODE)
        .and_then(|()| restrict(&dir.join(IDENTITY_FILE), FILE_MODE))
        .and_then(|()| restrict(&dir.join(STORE_FILE), FILE_MODE))
        .and_then(|()| StateDir::check_writable(&dir));
    let user = geteuid().as_raw();
    match prepared {
        Ok(()) => Ok(dir),
        Err(StateDirError::NotOwner { owner, .. }) => {
            Err(ReplicaError::OtherOwner { path: dir, owner, user })
        }
        Err(StateDirError::Io { kind: ErrorKind::PermissionDenied, .. }) => {
            Err(ReplicaError::NotWritable { path: volume.to_owned(), user })
        }
        Err(error) => Err(JoinError::from(error).into()),
    }
}

/// Revokes the access of other users, which Kubernetes grants at every mount of a volume with `fsGroup`.
fn restrict(path: &Path, wanted: u32) -> Result<(), StateDirError> {
    // A path that is missing or has the wrong type is reported when the state is loaded.
    let found = fs::metadata(path).ok().filter(|found| found.is_dir() == (wanted == DIR_MODE));
    let checked = found.map_or(Ok(()), |found| check_private(path, &found, wanted));
    if let Err(StateDirError::Permissions { .. }) = checked
        // Don't follow a symbolic link, which another user of the volume could have created.
        && let Ok(file) = OpenOptions::new().read(true).custom_flags(O_NOFOLLOW).open(path)
        && file.set_permissions(Permissions::from_mode(wanted)).is_ok()
    {
        tracing::warn!(path = %path.display(), "revoked other users' access to the replica's state");
        return Ok(());
    }
    checked
}
