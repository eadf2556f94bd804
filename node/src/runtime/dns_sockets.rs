//! Decides when systemd keeps the containers' DNS sockets for the next netnode process.
//!
//! A stored socket queues queries during a restart, but it also keeps them from Docker's resolver. It must therefore
//! never stay in the store while netnode fails to start. A killed process can't clean up, so each process stores a
//! marker until it has proved stable. A process that inherits the marker is part of a restart loop. It leaves the store
//! empty until it is stable itself, so that its sockets close when it exits.

use std::{
    fs::File,
    io, mem,
    os::fd::{AsFd, BorrowedFd},
    sync::Mutex,
    time::Duration,
};

use netnode_runtime::lock;

use super::{handover::SavedSockets, systemd};

/// The start of the names under which the sockets are stored.
pub(crate) const PREFIX: &str = "names-";
/// How long the daemon must run after its start to count as stable.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(5);
/// The marker's name has the prefix, so that earlier releases discard it after a rollback.
const MARKER: &str = "names-unstable";

static STATE: Mutex<State> = Mutex::new(State { inherited: SavedSockets::new(), deferred: None });

struct State {
    /// The sockets of the previous process, until the DNS driver takes them.
    inherited: SavedSockets,
    /// In a restart loop, the sockets to store once this process is stable.
    deferred: Option<SavedSockets>,
}

/// Takes over the stored sockets, or closes them in a restart loop. Call this before anything that can fail.
pub(crate) fn begin_start() {
    let mut inherited = systemd::take_fds(|name| name.starts_with(PREFIX));
    let is_looping = inherited.remove(MARKER).is_some();
    *lock(&STATE) = State { inherited, deferred: is_looping.then(SavedSockets::new) };
    if is_looping {
        close_inherited();
    } else if let Ok(marker) = File::open("/dev/null") {
        systemd::store_fds(MARKER, &[marker.as_fd()]);
    }
}

/// Lets systemd keep the sockets from now on, because the daemon has run for a while or is stopping on request.
pub(crate) fn mark_stable() {
    let mut state = lock(&STATE);
    for (name, files) in state.deferred.take().unwrap_or_default() {
        systemd::store_fds(&name, &files.iter().map(AsFd::as_fd).collect::<Vec<_>>());
    }
    systemd::remove_stored_fds(MARKER);
}

/// Takes the sockets of the previous process, in order to serve them.
pub(crate) fn take_inherited() -> SavedSockets {
    mem::take(&mut lock(&STATE).inherited)
}

/// Closes the sockets of the previous process, because this process won't serve them.
pub(crate) fn close_inherited() {
    for name in take_inherited().keys() {
        systemd::remove_stored_fds(name);
    }
}

/// Keeps a sandbox's sockets open for the next process.
pub(crate) fn store(name: &str, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    if let Some(deferred) = &mut lock(&STATE).deferred {
        let copies = files.iter().map(BorrowedFd::try_clone_to_owned);
        deferred.insert(name.to_owned(), copies.collect::<Result<_, _>>()?);
    } else {
        systemd::store_fds(name, files);
    }
    Ok(())
}

/// Reverses [`store`].
pub(crate) fn remove(name: &str) {
    if let Some(deferred) = &mut lock(&STATE).deferred {
        deferred.remove(name);
    }
    systemd::remove_stored_fds(name);
}
