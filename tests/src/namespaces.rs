//! Network namespaces: they stand for hosts and sandboxes on one machine, and tests can run code in
//! them.
//!
//! They are files in a folder, like those of `ip netns`, in a mount namespace of the test process. So
//! the kernel removes all of them when the last process in that namespace ends, even after a crash.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    unistd::geteuid,
};
use tempfile::TempDir;

/// The network namespace of the current thread.
pub(crate) const OWN: &str = "/proc/thread-self/ns/net";

/// A folder of network namespaces.
#[derive(Debug)]
pub struct Namespaces {
    folder: TempDir,
}

/// Moves this thread into mount and network namespaces of its own; the error says why that is not
/// possible here.
pub fn set_apart() -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("network namespaces need root, or `unshare -Urnm` around it".to_owned());
    }
    let nothing = None::<&Path>;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET)
        .and_then(|()| mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_PRIVATE, nothing))
        .map_err(|error| format!("no namespaces on this machine: {error}"))
}

impl Namespaces {
    /// An empty folder. The caller must be in a mount namespace of its own: see [`set_apart`].
    pub fn new() -> Result<Self> {
        let folder = tempfile::tempdir().context("making a folder for namespaces")?;
        mount(Some("netdb"), folder.path(), Some("tmpfs"), MsFlags::empty(), None::<&Path>)?;
        Ok(Self { folder })
    }

    /// The path of the folder.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Creates a network namespace like a container runtime does, and returns its path.
    pub fn make(&self, name: &str) -> Result<PathBuf> {
        let path = self.folder.path().join(name);
        File::create(&path)?;
        thread::scope(|scope| {
            let made = scope.spawn(|| -> Result<()> {
                unshare(CloneFlags::CLONE_NEWNET)?;
                let nothing = None::<&Path>;
                Ok(mount(Some(Path::new(OWN)), &path, nothing, MsFlags::MS_BIND, nothing)?)
            });
            made.join().map_err(|_| anyhow!("the thread that made {name} was lost"))?
        })?;
        Ok(path)
    }

    /// Removes a network namespace; processes in it keep it alive.
    pub fn remove(&self, namespace: &Path) -> Result<()> {
        end_tunnel(namespace);
        umount2(namespace, MntFlags::MNT_DETACH)?;
        Ok(fs::remove_file(namespace)?)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let all = fs::read_dir(self.folder.path()).into_iter().flatten().flatten();
        all.for_each(|entry| end_tunnel(&entry.path()));
        // The folder can't be removed while something is mounted on it.
        let _ = umount2(self.folder.path(), MntFlags::MNT_DETACH);
    }
}

/// Ends a namespace's `netnode-tunnel`, which outlives netnode and would keep the namespace alive.
fn end_tunnel(namespace: &Path) {
    if links(namespace).is_ok_and(|all| all.iter().any(|name| name == "nn-wg")) {
        // The link may be gone by now.
        let _ = by_hand(namespace, "ip link delete nn-wg");
    }
}

/// Runs `work` in a network namespace, on a thread of its own.
pub fn inside<T: Send>(namespace: &Path, work: impl FnOnce() -> T + Send) -> Result<T> {
    let shown = namespace.display();
    let file = File::open(namespace).with_context(|| format!("entering {shown}"))?;
    thread::scope(|scope| {
        let done = scope.spawn(|| -> Result<T> {
            setns(&file, CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        });
        done.join().map_err(|_| anyhow!("what was done in {shown} was lost"))?
    })
}

/// Starts the init process of a new PID namespace, with new mount and UTS namespaces. All processes in the
/// namespace die when init exits.
pub(crate) fn spawn_init(network: &Path, command: &mut Command) -> Result<Child> {
    let apart = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWPID;
    inside(network, || -> Result<Child> {
        unshare(apart)?;
        Ok(command.spawn()?)
    })?
}

/// Starts a process in all namespaces of another one, `init`. Unlike with `nsenter`, the child is the process itself, so
/// signals reach it.
pub(crate) fn spawn_beside(init: u32, command: &mut Command) -> Result<Child> {
    let open = |name| File::open(format!("/proc/{init}/ns/{name}"));
    // Enter the mount namespace last, because it has a different /proc.
    let all: Vec<File> =
        ["net", "uts", "pid", "mnt"].into_iter().map(open).collect::<Result<_, _>>()?;
    thread::scope(|scope| {
        let spawned = scope.spawn(|| -> Result<Child> {
            unshare(CloneFlags::CLONE_FS)?;
            all.iter().try_for_each(|namespace| setns(namespace, CloneFlags::empty()))?;
            Ok(command.spawn()?)
        });
        spawned.join().map_err(|_| anyhow!("the thread that starts a process was lost"))?
    })
}

/// Runs an administrator's command in a network namespace, and returns its output.
pub fn by_hand(namespace: &Path, command: &str) -> Result<String> {
    let mut words = command.split(' ');
    let mut program = Command::new(words.next().unwrap_or_default());
    program.args(words);
    let done = inside(namespace, || program.output())?.with_context(|| command.to_owned())?;
    ensure!(done.status.success(), "`{command}`: {done:?}");
    Ok(String::from_utf8(done.stdout)?)
}

/// The names of the links in a network namespace.
pub fn links(namespace: &Path) -> Result<Vec<String>> {
    let text = inside(namespace, || fs::read_to_string("/proc/thread-self/net/dev"))??;
    let names = text.lines().skip(2).filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names.map(str::to_owned).collect())
}
