//! Finds the processes in a network namespace, to determine whether its container is still running.

use std::fs;

use super::identity::{Namespace, NamespaceId};

/// The PID namespace of netnode.
const OWN_PID_NAMESPACE: &str = "/proc/self/ns/pid";

/// A process that runs in a sandbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct Process {
    pub(super) pid: i32,
    /// Whether the process is in a separate PID namespace. An administrator's `nsenter --net … tcpdump` is
    /// not, and so doesn't keep the container alive.
    pub(super) is_contained: bool,
}

impl Process {
    pub(super) fn new(pid: i32) -> Self {
        let pids = [&format!("/proc/{pid}/ns/pid"), OWN_PID_NAMESPACE].map(NamespaceId::at);
        Self { pid, is_contained: matches!(pids, [Ok(there), Ok(own)] if there != own) }
    }

    /// Whether the process still runs in the namespace. Returns true on transient errors.
    pub(super) fn is_in(self, namespace: &Namespace) -> bool {
        namespace.is_at(&netns_path(self.pid))
    }
}

/// A lazily loaded list of the host's processes and their network namespaces.
#[derive(Debug, Default)]
pub(super) struct Processes(Vec<(NamespaceId, i32)>);

impl Processes {
    /// Finds a process in the network namespace. With `contained`, it must be in a separate PID namespace.
    pub(super) fn find_in(&mut self, namespace: &Namespace, contained: bool) -> Option<Process> {
        let mut found = self.find_cached(namespace, contained);
        // Scan twice: the last process may have exited after forking a child whose PID the scan had already
        // passed.
        for _ in 0..2 {
            found = found.or_else(|| {
                self.rescan();
                self.find_cached(namespace, contained)
            });
        }
        found
    }

    fn find_cached(&self, namespace: &Namespace, contained: bool) -> Option<Process> {
        let there = self.0.iter().filter(|(found, _)| *found == namespace.id());
        let mut there = there.map(|(_, pid)| Process::new(*pid));
        there.find(|process| process.is_in(namespace) && (process.is_contained || !contained))
    }

    fn rescan(&mut self) {
        let all = fs::read_dir("/proc").into_iter().flatten();
        let all = all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let all = all.filter_map(|pid| Some((NamespaceId::at(&netns_path(pid)).ok()?, pid)));
        self.0 = all.collect();
    }
}

/// Extracts the PID from a path of the form `/proc/PID/…`.
pub(super) fn pid_in(path: &str) -> Option<i32> {
    path.strip_prefix("/proc/")?.split('/').next()?.parse().ok()
}

fn netns_path(pid: i32) -> String {
    format!("/proc/{pid}/ns/net")
}
