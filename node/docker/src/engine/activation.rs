//! Detects whether connecting to Docker's socket would start Docker.
//!
//! With socket activation (`docker.socket`), systemd starts Docker on any connection. netnode must not
//! restart an engine that an administrator has stopped.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use netnode_runtime::lock;

/// The name of the engine's process.
const DOCKERD_PROCESS_NAME: &str = "dockerd";
/// The time allowed for Docker to shut down. A connection made during shutdown stays queued and starts Docker
/// again.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
/// The flag of a listening socket in `/proc/net/unix` (`__SO_ACCEPTCON`).
const LISTENING_FLAG: &str = "00010000";

/// The time at which the connection to Docker was last lost, and the PIDs of the `dockerd` processes at that time.
#[derive(Debug, Default)]
pub(super) struct LastDisconnect(Mutex<Option<(BTreeSet<u32>, Instant)>>);

impl LastDisconnect {
    /// Records the end of the event stream, which stays open for as long as Docker runs.
    pub(super) fn record(&self) {
        *lock(&self.0) = Some((dockerd_pids(), Instant::now()));
    }

    /// Whether connecting to the socket would start an engine.
    pub(super) fn would_start(&self, socket: &Path) -> bool {
        if !is_socket_activated(socket) {
            return false;
        }
        let last_disconnect = lock(&self.0);
        let stopping = last_disconnect.as_ref().filter(|(_, at)| at.elapsed() < STOP_TIMEOUT);
        dockerd_pids().iter().all(|engine| stopping.is_some_and(|(old, _)| old.contains(engine)))
    }
}

/// Whether PID 1 is listening on this socket.
fn is_socket_activated(socket: &Path) -> bool {
    let Ok(socket) = fs::canonicalize(socket) else { return false };
    let all = fs::read_to_string("/proc/net/unix").unwrap_or_default();
    let inode = all.lines().find_map(|line| {
        let mut fields = line.split_whitespace().skip(3);
        let (flags, inode, path) = (fields.next()?, fields.nth(2)?, fields.next()?);
        (flags == LISTENING_FLAG && fs::canonicalize(path).is_ok_and(|path| path == socket))
            .then_some(inode)
    });
    let Some(inode) = inode else { return false };
    let link = format!("socket:[{inode}]");
    let files = fs::read_dir("/proc/1/fd").into_iter().flatten().flatten();
    files.into_iter().any(|file| fs::read_link(file.path()).is_ok_and(|to| to == Path::new(&link)))
}

/// The `dockerd` process in our own network namespace, which excludes Docker-in-Docker and rootless engines.
pub(super) fn own_dockerd() -> Option<u32> {
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    dockerd_pids().into_iter().find(|pid| namespace(&pid.to_string()) == namespace("self"))
}

/// The process IDs of all engines.
pub(super) fn dockerd_pids() -> BTreeSet<u32> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbers = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_engine = |number: &u32| {
        fs::read_to_string(format!("/proc/{number}/comm"))
            .is_ok_and(|name| name.trim_end() == DOCKERD_PROCESS_NAME)
    };
    numbers.filter(is_engine).collect()
}
