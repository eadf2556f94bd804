//! Holds each sandbox's network namespace open, from its first endpoint until the sandbox terminates.
//!
//! After `ip netns del` and `ip netns add`, or PID reuse, a path refers to a different namespace, possibly
//! the host's. All operations therefore use the open namespace instead of its path. That keeps the namespace
//! alive, so it must be released soon after the sandbox terminates.
//!
//! A mounted sandbox terminates when its path no longer refers to it. A sandbox attached by PID terminates
//! with its last process. So does a Docker sandbox, whose mount remains if Docker is down when the container
//! exits. If Docker has its own mount namespace, only the processes count, because netnode can't see the mount.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::fd::OwnedFd,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use netnode_plan::host::links::HOST;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use rustix::process::{Pid, PidfdFlags, Resource, Rlimit, getrlimit, pidfd_open, setrlimit};
use tokio::{
    io::{Interest, unix::AsyncFd},
    time::sleep_until,
};

use super::{
    identity::Namespace,
    processes::{Process, Processes, open_in_other_mounts, pid_in},
};

/// Polling this file reports mounts and unmounts (`proc_pid_mountinfo(5)`).
const MOUNTINFO_PATH: &str = "/proc/self/mountinfo";
/// Maximum number of process exits per `epoll_wait`.
const MAX_EVENTS: usize = 64;
/// How long a new Docker sandbox may have no process before it counts as abandoned.
const STARTUP_GRACE: Duration = Duration::from_mins(1);

/// A shared registry of open sandbox namespaces, keyed by the path with which each was first attached.
#[derive(Clone, Debug)]
pub struct Sandboxes(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    held: Mutex<BTreeMap<String, OpenSandbox>>,
    /// Reports the exits of watched processes.
    exits: Epoll,
}

#[derive(Debug)]
struct OpenSandbox {
    namespace: Arc<Namespace>,
    /// The number of live [`Hold`]s.
    hold_count: usize,
    opened_at: Instant,
    /// Whether the path is a symbolic link, which can break without a notification.
    is_symlink: bool,
    /// A process in the sandbox, if the sandbox terminates with its last process.
    process: Option<WatchedProcess>,
}

/// A process whose exit is reported through a pidfd, on Linux 5.3 and later.
#[derive(Debug)]
struct WatchedProcess {
    process: Process,
    pidfd: Option<OwnedFd>,
}

/// A guard that keeps a sandbox's namespace open until dropped.
#[derive(Debug)]
pub struct Hold {
    sandboxes: Sandboxes,
    sandbox: String,
}

/// The error for a path that is already registered for another sandbox. This happens when a PID is reused: the old
/// process in a `/proc/PID` path has exited, but its sandbox still exists.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the path is already registered for a different network namespace")]
pub struct Taken;

impl Sandboxes {
    /// Creates an empty registry, and raises this process's limit on open files.
    ///
    /// # Errors
    /// The process has no file descriptors left.
    pub fn new() -> io::Result<Self> {
        // Raise the limit on open files. Each sandbox needs about six file descriptors, and system services start with
        // a limit of only 1024, for the sake of programs that use select(2).
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        let exits = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        Ok(Self(Arc::new(Inner { held: Mutex::default(), exits })))
    }

    /// Registers a namespace under a path and holds it open. If the namespace is the host's or is already registered,
    /// it keeps its existing path, so that all of its endpoints belong to one sandbox.
    ///
    /// # Errors
    /// The path is registered for another sandbox.
    pub fn hold(&self, path: &str, namespace: Namespace) -> Result<Hold, Taken> {
        let hold = |sandbox: &str| Hold { sandboxes: self.clone(), sandbox: sandbox.to_owned() };
        if namespace.is_hosts() {
            return Ok(hold(HOST));
        }
        let mut all = self.lock_registry();
        let same = all.iter_mut().find(|(_, held)| held.namespace.id() == namespace.id());
        if let Some((known, held)) = same {
            held.hold_count += 1;
            return Ok(hold(known));
        }
        if all.contains_key(path) {
            return Err(Taken);
        }
        let process = pid_in(path).map(|pid| self.watch_process(Process::new(pid)));
        let (namespace, opened_at) = (Arc::new(namespace), Instant::now());
        let is_symlink = Path::new(path).is_symlink();
        let open = OpenSandbox { namespace, hold_count: 1, opened_at, is_symlink, process };
        all.insert(path.to_owned(), open);
        Ok(hold(path))
    }

    /// The namespace of a sandbox, or the host's own.
    ///
    /// # Errors
    /// The sandbox isn't held: it has ended ([`io::ErrorKind::NotFound`]).
    pub fn find(&self, sandbox: &str) -> io::Result<Arc<Namespace>> {
        if sandbox == HOST {
            return Namespace::open(HOST).map(Arc::new);
        }
        let held = self.lock_registry().get(sandbox).map(|held| Arc::clone(&held.namespace));
        held.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Whether no sandbox is registered.
    pub fn is_empty(&self) -> bool {
        self.lock_registry().is_empty()
    }

    /// Whether [`Ends`] will report the termination of a sandbox. Otherwise it has to be polled.
    pub fn is_watched(&self, path: &str) -> bool {
        self.lock_registry().get(path).is_some_and(|held| match &held.process {
            Some(process) => process.pidfd.is_some(),
            None => !held.is_symlink && !is_dockers_mount(path),
        })
    }

    /// Returns the paths of the sandboxes that pass `is_selected` and have not terminated. This may examine every
    /// process on the host.
    pub fn look(&self, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
        let of = |(path, held): (&String, &OpenSandbox)| {
            let known = held.process.as_ref().map(|followed| followed.process);
            (path.clone(), Arc::clone(&held.namespace), known, held.opened_at)
        };
        let all: Vec<_> =
            self.lock_registry().iter().filter(|(path, _)| is_selected(path)).map(of).collect();
        let mut processes = Processes::default();
        let alive = all.into_iter().filter(|(path, namespace, known, opened_at)| {
            if pid_in(path).is_none() && !namespace.is_mounted_elsewhere && !namespace.is_at(path) {
                return false;
            }
            let found = match known {
                Some(process) if process.is_in(namespace) => return true,
                Some(process) => processes.find_in(namespace, process.is_contained),
                None if !is_dockers_mount(path) => return true,
                None => match processes.find_in(namespace, true) {
                    // Treat a recently opened sandbox as alive even if it has no container process yet. While a
                    // container starts, only Docker's helper processes briefly enter the namespace.
                    None if opened_at.elapsed() < STARTUP_GRACE => return true,
                    // If no process is recognisable as a container's, accept any process in the namespace. A container
                    // that shares the host's PID namespace can be recognised only by `/.dockerenv`, which it may have
                    // removed.
                    found => found.or_else(|| processes.find_in(namespace, false)),
                },
            };
            let Some(process) = found else { return false };
            let followed = self.watch_process(process);
            if let Some(held) = self.lock_registry().get_mut(path) {
                held.process = Some(followed);
            }
            true
        });
        alive.map(|(path, ..)| path).collect()
    }

    /// Returns the watched process and the namespace of a sandbox that was attached by PID.
    pub(super) fn process_of(&self, sandbox: &str) -> Option<(Process, Arc<Namespace>)> {
        pid_in(sandbox)?;
        let all = self.lock_registry();
        let held = all.get(sandbox)?;
        Some((held.process.as_ref()?.process, Arc::clone(&held.namespace)))
    }

    /// Returns a guard that keeps a registered sandbox open. The guard has no effect for an unknown sandbox.
    pub fn keep(&self, sandbox: &str) -> Hold {
        if let Some(held) = self.lock_registry().get_mut(sandbox) {
            held.hold_count += 1;
        }
        Hold { sandboxes: self.clone(), sandbox: sandbox.to_owned() }
    }

    /// Closes all sandboxes that have no [`Hold`] and for which `is_kept` returns false.
    pub fn release(&self, mut is_kept: impl FnMut(&str) -> bool) {
        self.lock_registry().retain(|sandbox, held| held.hold_count > 0 || is_kept(sandbox));
    }

    fn watch_process(&self, process: Process) -> WatchedProcess {
        let end = || {
            let end = pidfd_open(Pid::from_raw(process.pid)?, PidfdFlags::empty()).ok()?;
            let once = EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLONESHOT, 0);
            self.0.exits.add(&end, once).ok()?;
            Some(end)
        };
        WatchedProcess { process, pidfd: end() }
    }

    /// Locks the map. Poisoning is harmless, because each update is a single step.
    fn lock_registry(&self) -> MutexGuard<'_, BTreeMap<String, OpenSandbox>> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Hold {
    /// The path under which the sandbox is registered, or [`HOST`].
    pub fn name(&self) -> &str {
        &self.sandbox
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(held) = self.sandboxes.lock_registry().get_mut(&self.sandbox) {
            held.hold_count = held.hold_count.saturating_sub(1);
        }
    }
}

/// Watches for process exits and unmounts, which may mean that a sandbox has terminated.
#[derive(Debug)]
pub struct Ends {
    sandboxes: Sandboxes,
    processes: AsyncFd<OwnedFd>,
    mounts: AsyncFd<File>,
}

impl Ends {
    /// Subscribes to process exits and mount changes.
    ///
    /// # Errors
    /// The process has no file descriptors left.
    #[allow(
        deprecated,
        reason = "what is owned here stays open; their successors are unsafe to call"
    )]
    pub fn new(sandboxes: &Sandboxes) -> io::Result<Self> {
        let processes = sandboxes.0.exits.0.try_clone()?;
        Ok(Self {
            sandboxes: sandboxes.clone(),
            processes: AsyncFd::with_interest(processes, Interest::READABLE)?,
            mounts: AsyncFd::with_interest(File::open(MOUNTINFO_PATH)?, Interest::PRIORITY)?,
        })
    }

    /// Waits until a watched process exits, or a namespace may have been unmounted. Changes of mounts are reported only
    /// after `mount_delay`, because they are frequent on some hosts.
    ///
    /// # Errors
    /// Polling failed.
    pub async fn next(&mut self, mount_delay: Duration) -> io::Result<()> {
        let earliest = Instant::now() + mount_delay;
        let mounts = async {
            let changed = self.mounts.ready(Interest::PRIORITY).await;
            sleep_until(earliest.into()).await;
            changed
        };
        tokio::select! {
            ended = self.processes.readable() => {
                let mut events = [EpollEvent::empty(); MAX_EVENTS];
                // Each exit is reported once. If the buffer was filled, more events may be pending.
                if self.sandboxes.0.exits.wait(&mut events, EpollTimeout::ZERO)? < events.len() {
                    ended?.clear_ready();
                }
            }
            changed = mounts => changed?.clear_ready(),
        }
        Ok(())
    }
}

/// Opens the network namespace of a sandbox, also if Docker has mounted it in its own mount namespace.
///
/// # Errors
/// The path doesn't exist or is not a namespace.
pub fn open_sandbox(path: &str) -> io::Result<Namespace> {
    Namespace::open(path).or_else(|error| {
        let found = is_dockers_mount(path).then(|| open_in_other_mounts(path));
        let mut namespace = found.flatten().ok_or(error)?;
        namespace.is_mounted_elsewhere = true;
        Ok(namespace)
    })
}

/// Whether the path looks like a Docker container's namespace, such as `/run/docker/netns/ID`. `/run/netns`
/// is excluded, because `ip netns` and other runtimes may start more processes in those namespaces later.
pub fn is_dockers_mount(path: &str) -> bool {
    let Some((folder, id)) = path.rsplit_once('/') else { return false };
    let is_own = folder.ends_with("/netns") && !["/run/netns", "/var/run/netns"].contains(&folder);
    is_own && id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sandboxes_whose_end_is_reported_are_exempt_from_polling() {
        let sandboxes = Sandboxes::new().unwrap();
        let own = Process::new(std::process::id().try_into().unwrap());
        let opened_at = Instant::now();
        for (path, is_symlink, process, is_watched) in [
            ("/run/netns/mounted", false, None, true),
            ("/run/netns/symlink", true, None, false),
            ("/run/docker/netns/0b1c2d3e4f5a", false, None, false),
            ("/proc/7/ns/net", true, Some(sandboxes.watch_process(own)), true),
            ("/proc/8/ns/net", true, Some(WatchedProcess { process: own, pidfd: None }), false),
        ] {
            let namespace = Arc::new(Namespace::open(HOST).unwrap());
            let open = OpenSandbox { namespace, hold_count: 1, opened_at, is_symlink, process };
            sandboxes.lock_registry().insert(path.to_owned(), open);
            assert_eq!(sandboxes.is_watched(path), is_watched, "{path}");
        }
    }

    #[test]
    fn docker_netns_paths_are_recognized() {
        for path in ["/var/run/docker/netns/0b1c2d3e4f5a", "/run/snap.docker/netns/0b1c2d3e4f5a"] {
            assert!(is_dockers_mount(path), "{path}");
        }
        for path in [
            "/run/netns/0b1c2d3e4f5a",
            "/var/run/netns/cni-0b1c2d3e-4f5a",
            "/run/docker/netns/default",
            "/run/docker/netns/1-x2k7q9c0ab",
            "/proc/7/ns/net",
        ] {
            assert!(!is_dockers_mount(path), "{path}");
        }
    }
}
