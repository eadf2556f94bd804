//! Creates, opens and enters network namespaces. Each network's namespace is bind-mounted on a file, as with
//! `ip netns`.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    panic,
    path::{Path, PathBuf},
    process,
    sync::Arc,
    thread,
};

use netnode_plan::{host::links::Netns, records::NetworkId};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
};
use tokio::sync::Notify;

use super::{identity::NamespaceId, mounts::Mounts, sandboxes::Sandboxes};

/// The network namespace of the calling thread.
const THREAD_NETNS: &str = "/proc/thread-self/ns/net";

/// Finds, creates and removes namespaces.
#[derive(Debug)]
pub(super) struct Namespaces {
    pub(super) host: File,
    folder: PathBuf,
    /// The suffix that follows the network ID in the names of the namespace files.
    suffix: &'static str,
    /// The mount namespace that holds the bind mounts.
    mounts: Mounts,
    /// The open sandbox handles. If `None`, sandboxes are opened by path on each use.
    sandboxes: Option<Sandboxes>,
    /// Signalled at each step of reading or changing these namespaces, so that the caller can tell slow work from
    /// stalled work.
    pub(super) progress: Arc<Notify>,
}

impl Namespaces {
    /// Mounts namespaces in this process's mount namespace, so they disappear on exit if that is private. The
    /// folder is created on first use.
    pub(super) fn new(host: File, folder: PathBuf) -> Self {
        let (mounts, progress) = Default::default();
        Self { host, folder, suffix: "", mounts, sandboxes: None, progress }
    }

    /// Mounts namespaces so that they outlive this process, and looks sandboxes up in `sandboxes`.
    ///
    /// # Errors
    /// The folder's parent doesn't exist.
    pub(super) fn persistent(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        let (Some(parent), Some(name)) = (folder.parent(), folder.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        // Make the path absolute, because a thread's working directory changes when it enters another mount namespace.
        let parent = parent.canonicalize()?;
        let (folder, mounts) = (parent.join(name), Mounts::persistent(&parent));
        // Use `/proc/self` rather than `/proc/thread-self`, because the main thread always stays in the host's network
        // namespace.
        let host = File::open("/proc/self/ns/net")?;
        Ok(Self { mounts, sandboxes: Some(sandboxes), ..Self::new(host, folder) })
    }

    pub(super) fn are_transient(&self) -> bool {
        self.mounts.is_transient
    }

    /// Appends `suffix` to the names of the namespace files, so that a separate set of namespaces can share the folder.
    pub(super) fn with_suffix(self, suffix: &'static str) -> Self {
        Self { suffix, ..self }
    }

    /// The networks that have a namespace.
    pub(super) fn list(&self) -> io::Result<Vec<NetworkId>> {
        let device = self.host.metadata()?.dev();
        let entries = match fs::read_dir(self.mounts.resolve(&self.folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry?;
            let network: Option<NetworkId> = entry
                .file_name()
                .to_str()
                .and_then(|name| name.strip_suffix(self.suffix)?.parse().ok());
            // An unmounted namespace leaves an empty regular file behind.
            let bound = fs::metadata(entry.path()).is_ok_and(|file| file.dev() == device);
            found.extend(network.filter(|_| bound));
        }
        found.sort();
        Ok(found)
    }

    pub(super) fn open(&self, place: &Netns) -> io::Result<File> {
        self.progress.notify_waiters();
        match place {
            Netns::Host => self.host.try_clone(),
            Netns::Network(network) => self.open_bound(&self.mounts.resolve(&self.path(*network))),
            Netns::Sandbox(path) => match &self.sandboxes {
                Some(sandboxes) => sandboxes.find(path)?.file.try_clone(),
                None => self.open_bound(Path::new(path)),
            },
        }
    }

    /// Identifies a namespace. This needs no system call for a sandbox that is held open.
    pub(super) fn id(&self, place: &Netns) -> io::Result<NamespaceId> {
        match (place, &self.sandboxes) {
            (Netns::Sandbox(path), Some(sandboxes)) => Ok(sandboxes.find(path)?.id()),
            _ => Ok(NamespaceId::of(&self.open(place)?.metadata()?)),
        }
    }

    /// Opens the namespace that is bind-mounted at `path`. Rejects an ordinary file immediately, because the error
    /// would otherwise appear only on entering the namespace.
    fn open_bound(&self, path: &Path) -> io::Result<File> {
        let file = File::open(path)?;
        let bound = file.metadata()?.dev() == self.host.metadata()?.dev();
        if bound { Ok(file) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    pub(super) fn add(&self, network: NetworkId) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let path = self.path(network);
        File::create(&path)?;
        let made = thread::scope(|scope| {
            let made = scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNET)?;
                self.mounts.enter()?;
                mount_own_namespace(&path)
            });
            made.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
        });
        made.inspect_err(|_| drop(fs::remove_file(&path)))
    }

    /// Returns the path of a namespace, after also mounting it in this process's mount namespace if necessary.
    pub(super) fn expose(&self, network: NetworkId) -> io::Result<PathBuf> {
        let path = self.path(network);
        if self.open_bound(&path).is_err() {
            inside(&self.open(&Netns::Network(network))?, || mount_own_namespace(&path))??;
        }
        Ok(path)
    }

    /// Unmounts a network's namespace. Open files and sockets still keep it alive.
    pub(super) fn remove(&self, network: NetworkId) -> io::Result<()> {
        let path = self.path(network);
        thread::scope(|scope| {
            let removed = scope.spawn(|| {
                self.mounts.enter()?;
                umount2(&path, MntFlags::MNT_DETACH)?;
                fs::remove_file(&path)
            });
            removed.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
        })
    }

    fn path(&self, network: NetworkId) -> PathBuf {
        self.folder.join(format!("{network}{}", self.suffix))
    }
}

fn mount_own_namespace(path: &Path) -> io::Result<()> {
    let nothing = None::<&Path>;
    Ok(mount(Some(THREAD_NETNS), path, nothing, MsFlags::MS_BIND, nothing)?)
}

/// Runs `work` in a network namespace, on a temporary thread unless the caller is already in that namespace.
/// `work` must not change its thread's namespaces.
pub(super) fn inside<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    if NamespaceId::at(THREAD_NETNS).ok() == Some(NamespaceId::of(&namespace.metadata()?)) {
        return Ok(work());
    }
    thread::scope(|scope| {
        let done = scope.spawn(|| {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        });
        done.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    })
}

/// Like [`inside`], but moves the calling thread into the namespace and back, which is much cheaper than a new thread.
/// The caller must not be the daemon's main thread or an async worker, and `work` must start threads only through
/// [`inside`].
pub(super) fn visit<T>(namespace: &File, work: impl FnOnce() -> T) -> io::Result<T> {
    let original = File::open(THREAD_NETNS)?;
    // Before leaving, check that the thread is permitted to return.
    setns(&original, CloneFlags::CLONE_NEWNET)?;
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let result = panic::catch_unwind(panic::AssertUnwindSafe(work));
    if let Err(error) = setns(&original, CloneFlags::CLONE_NEWNET) {
        // After a panic, the thread would be reused, and would do the host's work in a container.
        tracing::error!(%error, "stopping because a thread cannot leave a container's network namespace");
        process::abort();
    }
    Ok(result.unwrap_or_else(|panicked| panic::resume_unwind(panicked)))
}
