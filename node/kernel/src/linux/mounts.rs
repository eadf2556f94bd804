//! Chooses a mount namespace in which network namespaces outlive netnode.
//!
//! A network's namespace exists while it is mounted, and mounts disappear with the last process in their
//! mount namespace. Under systemd's `PrivateTmp=` or `ProtectSystem=`, or `ip netns exec`, netnode is that
//! last process, so stopping it would disconnect all containers. In that case, netnode uses the host's mount
//! namespace.

use std::{
    fs::{self, File},
    io, iter,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    process,
};

use nix::sched::{CloneFlags, setns, unshare};

/// The init process, which is in the host's mount namespace.
const INIT_PID: u32 = 1;
/// Maximum number of ancestor processes to examine.
const MAX_ANCESTORS: usize = 64;

/// The mount namespace in which network namespaces are mounted.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    /// The host's mount namespace, if it differs from ours.
    host: Option<HostMounts>,
    /// Whether the network namespace mounts will be lost when this process exits, because netnode found no mount
    /// namespace that outlives it.
    pub(super) is_transient: bool,
}

/// The host's mount namespace.
#[derive(Debug)]
struct HostMounts {
    mounts: File,
    /// The root directory of the mount namespace.
    root: File,
}

impl Mounts {
    /// Chooses a mount namespace that outlives this process, and in which `folder` is the same directory. The folder
    /// must exist.
    pub(super) fn persistent(folder: &Path) -> Self {
        if !is_only_process_in_namespace().unwrap_or(false) {
            return Self::default();
        }
        // Try the mount namespace of PID 1 before the namespaces of our ancestor processes. If netnode was started in a
        // container from outside, its parent process is not visible there.
        let mut all = iter::once(INIT_PID).chain(ancestors().into_iter().rev());
        let host = all.find_map(|process| HostMounts::for_process(process, folder));
        Self { is_transient: host.is_none() && !is_shared(folder), host }
    }

    /// Translates a path in the chosen mount namespace to a path that this process can open.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        self.host.as_ref().map_or_else(|| path.to_owned(), |host| host.resolve(path))
    }

    /// Moves the calling thread into the chosen mount namespace permanently. Use a temporary thread.
    pub(super) fn enter(&self) -> io::Result<()> {
        if let Some(host) = &self.host {
            // The kernel refuses to move a thread that shares its working directory with others.
            unshare(CloneFlags::CLONE_FS)?;
            setns(&host.mounts, CloneFlags::CLONE_NEWNS)?;
        }
        Ok(())
    }
}

impl HostMounts {
    /// Opens the mount namespace of a process, if it differs from ours and if `folder` is the same directory in both.
    fn for_process(process: u32, folder: &Path) -> Option<Self> {
        let at = mount_namespace_path(&process.to_string());
        if file_id(&at).ok()? == file_id(&mount_namespace_path("self")).ok()? {
            return None;
        }
        let host = Self {
            mounts: File::open(at).ok()?,
            root: File::open(format!("/proc/{process}/root")).ok()?,
        };
        (file_id(&host.resolve(folder)).ok()? == file_id(folder).ok()?).then_some(host)
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/self/fd/{}", self.root.as_raw_fd()));
        root.join(path.strip_prefix("/").unwrap_or(path))
    }
}

fn mount_namespace_path(process: &str) -> PathBuf {
    Path::new("/proc").join(process).join("ns/mnt")
}

pub(super) fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

/// The PIDs of this process's ancestors, starting with its parent.
fn ancestors() -> Vec<u32> {
    let parent = |process: &u32| {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        line.trim().parse().ok().filter(|parent| *parent != 0)
    };
    iter::successors(parent(&process::id()), parent).take(MAX_ANCESTORS).collect()
}

/// Whether this is the only process in its mount namespace, which is then destroyed when it exits.
fn is_only_process_in_namespace() -> io::Result<bool> {
    let own = file_id(&mount_namespace_path("self"))?;
    let first = file_id(&mount_namespace_path(&INIT_PID.to_string()));
    if process::id() != INIT_PID && first.is_ok_and(|first| first == own) {
        return Ok(false);
    }
    let is_other = |process: &PathBuf| {
        let name = process.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok());
        name.is_some_and(|number| number != process::id())
    };
    let others = fs::read_dir("/proc")?.filter_map(|entry| Some(entry.ok()?.path()));
    // Each thread can be in a mount namespace of its own.
    let threads =
        others.filter(is_other).filter_map(|process| fs::read_dir(process.join("task")).ok());
    let mut mounts =
        threads.flatten().filter_map(|thread| Some(thread.ok()?.path().join("ns/mnt")));
    Ok(!mounts.any(|mounts| file_id(&mounts).is_ok_and(|found| found == own)))
}

/// Whether mounts in a folder propagate to other mount namespaces, which is possible in a container's volume
/// (`bind-propagation`).
fn is_shared(folder: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // In proc_pid_mountinfo(5), field 5 is the mount point, and the propagation flags start at field 7.
    let mounts = mounts.lines().filter_map(|line| {
        let (mount, _) = line.split_once(" - ")?;
        let mut fields = mount.split(' ').skip(4);
        Some((fields.next()?, fields.skip(1).collect::<Vec<_>>()))
    });
    let above = mounts.filter(|(at, _)| folder.starts_with(at));
    // Use the mount with the longest path that contains the folder. Of several mounts at one path, the last hides the
    // others.
    let nearest = above.max_by_key(|(at, _)| at.len());
    nearest.is_some_and(|(_, propagation)| {
        let has = |kind: &str| propagation.iter().any(|field| field.starts_with(kind));
        has("shared:") && !has("master:")
    })
}
