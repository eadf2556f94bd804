//! Finds the processes in a network namespace, to determine whether its container is still running.

use std::{fs, path::Path};

use super::identity::{Namespace, NamespaceId};

/// The PID namespace of netnode.
const OWN_PID_NAMESPACE: &str = "/proc/self/ns/pid";

/// A process that runs in a sandbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct Process {
    pub(super) pid: i32,
    /// Whether the process belongs to a container, because it has a separate PID namespace or a Docker container's root
    /// directory. An administrator's `nsenter --net … tcpdump` has neither, so it doesn't count as a sign that the
    /// container is running.
    pub(super) is_contained: bool,
}

impl Process {
    pub(super) fn new(pid: i32) -> Self {
        let differ = |paths: [&str; 2]| matches!(paths.map(NamespaceId::at), [Ok(there), Ok(own)] if there != own);
        // A container started with `--pid=host` shares our PID namespace, so also check for a separate root directory
        // that contains `.dockerenv`.
        let root = format!("/proc/{pid}/root");
        let is_contained = differ([&format!("/proc/{pid}/ns/pid"), OWN_PID_NAMESPACE])
            || (differ([&root, "/"]) && Path::new(&root).join(".dockerenv").exists());
        Self { pid, is_contained }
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
    /// Finds a process in the network namespace. With `contained`, it must belong to a container.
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
        let all = pids().filter_map(|pid| Some((NamespaceId::at(&netns_path(pid)).ok()?, pid)));
        self.0 = all.collect();
    }
}

/// Opens a network namespace that a service of this host has mounted at `path` in its own mount namespace, as
/// Docker from a snap does. Other processes see only the empty mount point.
pub(super) fn open_in_other_mounts(path: &str) -> Option<Namespace> {
    // Resolve symbolic links first. Under `/proc/PID/root`, an absolute link such as `/var/run` would lead back into
    // netnode's own mount namespace.
    let path = fs::canonicalize(path).ok()?;
    // Search only the mounts of processes that share our network, PID and user namespaces. Containers and unprivileged
    // users control their own mounts, and could put any namespace at this path.
    let is_service = |pid: &i32| {
        ["net", "pid", "user"].iter().all(|kind| {
            let ids = [format!("/proc/{pid}/ns/{kind}"), format!("/proc/self/ns/{kind}")];
            matches!(ids.map(|it| NamespaceId::at(&it)), [Ok(there), Ok(own)] if there == own)
        })
    };
    let mut paths =
        pids().filter(is_service).map(|pid| format!("/proc/{pid}/root{}", path.display()));
    paths.find_map(|path| Namespace::open(&path).ok())
}

fn pids() -> impl Iterator<Item = i32> {
    let all = fs::read_dir("/proc").into_iter().flatten();
    all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Extracts the PID from a path of the form `/proc/PID/…`.
pub(super) fn pid_in(path: &str) -> Option<i32> {
    path.strip_prefix("/proc/")?.split('/').next()?.parse().ok()
}

fn netns_path(pid: i32) -> String {
    format!("/proc/{pid}/ns/net")
}
