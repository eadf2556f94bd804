//! Reads the host names of containers from their UTS namespaces (`uts_namespaces(7)`), for DNS.
//!
//! The host's own name is never returned, because it must still resolve to the host in a container that
//! shares it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::fd::AsFd,
    thread,
    time::{Duration, Instant},
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sched::{CloneFlags, setns},
};

use super::{identity::NamespaceId, sandboxes::Sandboxes};

/// The UTS namespace of the host. netnode may have one of its own.
const HOST_UTS: &str = "/proc/1/ns/uts";
/// Contains the host name of the reading thread's UTS namespace.
const HOSTNAME_PATH: &str = "/proc/sys/kernel/hostname";
/// How long host names stay valid without a notification. A process can enter another UTS namespace unnoticed.
const MAX_AGE: Duration = Duration::from_mins(1);

/// Detects changes of host names. Polling one file reports the changes in all UTS namespaces.
#[derive(Debug, Default)]
pub struct HostnameChanges(Option<(File, Instant)>);

impl HostnameChanges {
    /// Whether a host name may have changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        if let Some((file, opened_at)) = &self.0
            && opened_at.elapsed() < MAX_AGE
        {
            let changes = PollFd::new(file.as_fd(), PollFlags::POLLPRI);
            return poll(&mut [changes], PollTimeout::ZERO) != Ok(0);
        }
        self.0 = File::open(HOSTNAME_PATH).ok().map(|file| (file, Instant::now()));
        true
    }
}

impl Sandboxes {
    /// Returns the host name of each given sandbox that was attached by PID and has its own name.
    pub fn hostnames(&self, sandboxes: Vec<String>) -> BTreeMap<String, String> {
        let read_all = || {
            let (own, hosts) = (hostname(), NamespaceId::at(HOST_UTS).ok());
            let read = |sandbox: String| {
                let (process, namespace) = self.process_of(&sandbox)?;
                let uts = File::open(format!("/proc/{}/ns/uts", process.pid)).ok()?;
                let is_hosts = hosts == Some(NamespaceId::of(&uts.metadata().ok()?));
                // Skip a process that shares the host's UTS namespace, or that is not in the sandbox because its PID
                // has been reused.
                if is_hosts || !process.is_in(&namespace) {
                    return None;
                }
                setns(&uts, CloneFlags::CLONE_NEWUTS).ok()?;
                // A new UTS namespace inherits the host's name, so ignore a name that is equal to it.
                Some((sandbox, hostname())).filter(|(_, name)| *name != own)
            };
            sandboxes.into_iter().filter_map(read).collect()
        };
        // Use a temporary thread, because it remains in the last namespace that it entered.
        thread::scope(|scope| {
            let reading = thread::Builder::new().spawn_scoped(scope, read_all);
            reading.ok().and_then(|reading| reading.join().ok()).unwrap_or_default()
        })
    }
}

/// The host name in the namespace of this thread, in lower case.
fn hostname() -> String {
    fs::read_to_string(HOSTNAME_PATH).unwrap_or_default().trim_end().to_ascii_lowercase()
}
