//! Detects whether connecting to Docker's socket would start Docker.
//!
//! With socket activation (`docker.socket`), systemd starts Docker on any connection. netnode must not
//! restart an engine that an administrator has stopped.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
};

use netnode_runtime::lock;

/// The name of the engine's process.
const DOCKERD_PROCESS_NAME: &str = "dockerd";
/// The flag of a listening socket in `/proc/net/unix` (`__SO_ACCEPTCON`).
const LISTENING_FLAG: &str = "00010000";
const SYSTEMD_PID: u32 = 1;

/// The last engine that was found to listen on Docker's socket.
#[derive(Debug, Default)]
pub(super) struct Listener(Mutex<Option<Descriptor>>);

/// A socket that a process has open.
#[derive(Debug)]
struct Descriptor {
    pid: u32,
    /// The descriptor's link in `/proc`.
    link: PathBuf,
    /// The target of that link.
    socket: PathBuf,
}

impl Listener {
    /// Whether connecting to the socket would start an engine. `is_up` means that the event stream is open.
    ///
    /// An engine closes its socket before it stops its containers, while the event stream stays open. A connection from
    /// then on stays queued, and starts Docker again.
    pub(super) fn would_start(&self, path: &Path, is_up: bool) -> bool {
        let mut known = lock(&self.0);
        if known.as_ref().map_or(is_up, Descriptor::is_open) {
            return false;
        }
        let sockets = listening_sockets(path);
        if Descriptor::find(SYSTEMD_PID, &sockets).is_none() {
            *known = None;
            return false;
        }
        let engines = dockerd_pids();
        if let Some(found) = engines.iter().find_map(|pid| Descriptor::find(*pid, &sockets)) {
            *known = Some(found);
            return false;
        }
        // An engine that never had the socket may be behind a proxy, so only the known engine counts as stopping.
        known.take_if(|it| !engines.contains(&it.pid));
        known.is_some() || engines.is_empty()
    }
}

impl Descriptor {
    fn find(pid: u32, sockets: &[PathBuf]) -> Option<Self> {
        fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().find_map(|entry| {
            let socket = fs::read_link(entry.path()).ok().filter(|it| sockets.contains(it))?;
            Some(Self { pid, link: entry.path(), socket })
        })
    }

    fn is_open(&self) -> bool {
        fs::read_link(&self.link).is_ok_and(|target| target == self.socket)
    }
}

/// The names in `/proc` of the sockets that were bound to `path`. An engine with `-H unix://` replaces systemd's socket,
/// and both are listed then.
fn listening_sockets(path: &Path) -> Vec<PathBuf> {
    let Ok(wanted) = fs::canonicalize(path) else { return Vec::new() };
    let all = fs::read_to_string("/proc/net/unix").unwrap_or_default();
    let found = all.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(3);
        let (flags, inode, path) = (fields.next()?, fields.nth(2)?, fields.next()?);
        (flags == LISTENING_FLAG && fs::canonicalize(path).is_ok_and(|path| path == wanted))
            .then(|| format!("socket:[{inode}]").into())
    });
    found.collect()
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
