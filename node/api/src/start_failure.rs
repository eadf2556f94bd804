//! When netnode fails to start, it writes the reason to `SOCKET.error`. Clients report that reason when they
//! cannot connect.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// The maximum number of bytes to read from the file.
const MAX_FILE: u64 = 16 << 10;

/// The error that kept netnode from running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the daemon exited with an error: {message}")]
pub struct StartFailure {
    /// The error message from the failed start.
    pub message: String,
    /// A suggested remedy.
    pub hint: String,
}

impl StartFailure {
    /// Reads the error that netnode saved when it last failed to start. Returns `None` if there is no saved error.
    pub fn read(socket: &Path) -> Option<Self> {
        serde_json::from_reader(io::BufReader::new(File::open(path(socket)).ok()?.take(MAX_FILE)))
            .ok()
    }

    /// Saves the failure for clients of `socket`.
    ///
    /// # Errors
    /// Fails if the socket's directory is not writable.
    pub fn write(&self, socket: &Path) -> io::Result<()> {
        // Always create a new file, to avoid following a symlink in a directory that other users can write
        // to.
        Self::remove(socket);
        Ok(serde_json::to_writer(File::create_new(path(socket))?, self)?)
    }

    /// Removes the record of an earlier failure when netnode starts again.
    pub fn remove(socket: &Path) {
        // The file usually does not exist.
        let _ = fs::remove_file(path(socket));
    }
}

/// The path of the file in which netnode's Kubernetes pod explains why the node's pod network is broken. The file
/// doesn't exist while that network works.
pub fn network_fault_file(socket: &Path) -> PathBuf {
    socket.with_added_extension("fault")
}

fn path(socket: &Path) -> PathBuf {
    socket.with_added_extension("error")
}
