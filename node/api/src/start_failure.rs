//! Why netnode did not start: it leaves the reason beside its socket, for clients that find nobody there.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// The most bytes of the file that are read.
const MAX_FILE: u64 = 16 << 10;

/// The error that kept netnode from running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartFailure {
    /// The error.
    pub message: String,
    /// The remedy.
    pub hint: String,
}

impl StartFailure {
    /// The failure of the last start, if that failed.
    pub fn read(socket: &Path) -> Option<Self> {
        serde_json::from_reader(io::BufReader::new(File::open(path(socket)).ok()?.take(MAX_FILE)))
            .ok()
    }

    /// Leaves it for clients of this socket.
    ///
    /// # Errors
    /// The socket's folder can't be written.
    pub fn write(&self, socket: &Path) -> io::Result<()> {
        // A new file: in a folder that others can write, a link must not lead elsewhere.
        Self::remove(socket);
        Ok(serde_json::to_writer(File::create_new(path(socket))?, self)?)
    }

    /// netnode starts again: an earlier failure is over.
    pub fn remove(socket: &Path) {
        // As a rule there is none.
        let _ = fs::remove_file(path(socket));
    }
}

fn path(socket: &Path) -> PathBuf {
    socket.with_added_extension("error")
}

impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the daemon exited with an error: {}", self.message)
    }
}

impl std::error::Error for StartFailure {}
