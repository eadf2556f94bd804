//! The host names of containers, read in their UTS namespaces (`uts_namespaces(7)`).
//!
//! Must never return the name of the host itself: to a container that shares it, it still means the host.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    thread,
};

use nix::sched::{CloneFlags, setns};

use super::{identity::NamespaceId, sandboxes::Sandboxes};

/// The UTS namespace of the host. netnode may have one of its own.
const HOSTS: &str = "/proc/1/ns/uts";
/// Says the name in the namespace of the thread that reads it.
const NAME: &str = "/proc/sys/kernel/hostname";

impl Sandboxes {
    /// The host names of those of these sandboxes that were attached by a process, and have a name of their own.
    pub fn hostnames(&self, sandboxes: Vec<String>) -> BTreeMap<String, String> {
        let read_all = || {
            let (own, hosts) = (hostname(), NamespaceId::at(HOSTS).ok());
            let read = |sandbox: String| {
                let (process, namespace) = self.process_of(&sandbox)?;
                let uts = File::open(format!("/proc/{}/ns/uts", process.number)).ok()?;
                let is_hosts = hosts == Some(NamespaceId::of(&uts.metadata().ok()?));
                // Its number may be another process's by now.
                if is_hosts || !process.is_in(&namespace) {
                    return None;
                }
                setns(&uts, CloneFlags::CLONE_NEWUTS).ok()?;
                // A new namespace begins with the name of the host.
                Some((sandbox, hostname())).filter(|(_, name)| *name != own)
            };
            sandboxes.into_iter().filter_map(read).collect()
        };
        // On a thread that ends, since it stays in the last namespace.
        thread::scope(|scope| {
            let reading = thread::Builder::new().spawn_scoped(scope, read_all);
            reading.ok().and_then(|reading| reading.join().ok()).unwrap_or_default()
        })
    }
}

/// The host name in the namespace of this thread, in lower case.
fn hostname() -> String {
    fs::read_to_string(NAME).unwrap_or_default().trim_end().to_ascii_lowercase()
}
