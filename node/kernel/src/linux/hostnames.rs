//! Reads the host names of containers from their UTS namespaces (`uts_namespaces(7)`), for DNS.
//!
//! The host's own name is never returned, because it must still resolve to the host in a container that
//! shares it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    thread,
};

use nix::sched::{CloneFlags, setns};

use super::{identity::NamespaceId, sandboxes::Sandboxes};

/// The UTS namespace of the host. netnode may have one of its own.
const HOST_UTS: &str = "/proc/1/ns/uts";
/// Contains the host name of the reading thread's UTS namespace.
const HOSTNAME_PATH: &str = "/proc/sys/kernel/hostname";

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
