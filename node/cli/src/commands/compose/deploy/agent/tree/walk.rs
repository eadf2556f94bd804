//! Visits the entries of a tree on several threads, in no particular order. It doesn't follow symbolic links.
//!
//! Neither the stack nor the number of open files grows with the depth of the tree.

use std::{
    ffi::{CStr, CString, OsStr},
    fs::File,
    io,
    num::NonZero,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver},
    },
    thread,
};

use rustix::{
    fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat},
    io::Errno,
};

/// The longest path that a system call accepts.
pub(super) const MAX_PATH_BYTES: usize = 4095;
const MAX_THREADS: usize = 8;
const BATCH_ENTRIES: usize = 32;
/// Each queued batch keeps a directory open. Listing pauses while the queue is full.
const MAX_QUEUED_BATCHES: usize = 64;

/// Whether a service may change the tree during the visit.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Writers {
    /// An entry that has vanished or changed its type is skipped.
    Running,
    Stopped,
}

pub(super) struct Entry<'a> {
    /// Empty for the top of the tree. Below the top, each component starts with a slash.
    pub(super) path: &'a [u8],
    pub(super) kind: FileType,
    parent: &'a OwnedFd,
    name: &'a CStr,
}

impl Entry<'_> {
    pub(super) fn stat(&self) -> io::Result<Stat> {
        Ok(rustix::fs::statat(self.parent, self.name, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Opens a directory or regular file for reading.
    pub(super) fn open(&self) -> io::Result<File> {
        Ok(open(self.parent, self.name.to_bytes(), OFlags::NONBLOCK | OFlags::NOCTTY)?.into())
    }

    pub(super) fn link_target(&self) -> io::Result<CString> {
        Ok(rustix::fs::readlinkat(self.parent, self.name, Vec::new())?)
    }

    /// A path that is short at any depth, for system calls that accept no directory.
    pub(super) fn short_path(&self) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.parent.as_raw_fd()))
            .join(OsStr::from_bytes(self.name.to_bytes()))
    }
}

/// Calls `visitor` for `top` and every entry below it, except sockets. Each thread has a state of its own, and all the
/// states are returned. An error names the path of its entry.
pub(super) fn visit<S: Default + Send>(
    top: &Path,
    writers: Writers,
    visitor: impl Fn(&mut S, &Entry<'_>) -> io::Result<()> + Sync,
) -> io::Result<Vec<S>> {
    let walk = Walk { top, writers, has_failed: AtomicBool::new(false) };
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS);
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::sync_channel(MAX_QUEUED_BATCHES);
        let receiver = Arc::new(Mutex::new(receiver));
        let mut workers = Vec::new();
        for receiver in std::iter::repeat_n(receiver, threads) {
            let (walk, visitor) = (&walk, &visitor);
            let work = move || walk.work(&receiver, visitor);
            workers.push(thread::Builder::new().spawn_scoped(scope, work)?);
        }
        // Sending fails only after every worker has failed, and their errors are returned below.
        walk.list_tree(&move |batch| drop(sender.send(batch)))?;
        let panicked = |_| Err(error_at(top, &io::Error::other("a reading thread has crashed")));
        workers.into_iter().map(|it| it.join().unwrap_or_else(panicked)).collect()
    })
}

/// Returns the directory that contains `path`, and the name in that directory.
pub(super) fn split(path: &Path) -> (&Path, &OsStr) {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if parent.as_os_str().is_empty() => (Path::new("."), name),
        (Some(parent), Some(name)) => (parent, name),
        _ => (path, OsStr::new(".")),
    }
}

/// Control characters are escaped, because a container chooses the names and a terminal shows the error.
pub(super) fn error_at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.to_string_lossy().escape_debug()))
}

struct Walk<'a> {
    top: &'a Path,
    writers: Writers,
    has_failed: AtomicBool,
}

/// Some entries of one directory.
struct Batch {
    parent: Arc<OwnedFd>,
    entries: Vec<Listed>,
}

struct Listed {
    path: Vec<u8>,
    name: CString,
    kind: FileType,
}

impl Walk<'_> {
    fn list_tree(&self, send: &dyn Fn(Batch)) -> io::Result<()> {
        let (parent, top) = self.find_top().map_err(|error| error_at(self.top, &error))?;
        let name = top.name.clone();
        let mut pending = Vec::from_iter((top.kind == FileType::Directory).then(Vec::new));
        send(Batch { parent: Arc::clone(&parent), entries: vec![top] });
        while let Some(path) = pending.pop()
            && !self.has_failed.load(Ordering::Relaxed)
        {
            let listed = open_directory(&parent, &[name.to_bytes(), &path].concat())
                .and_then(|directory| list(directory, &path, &mut pending, send));
            self.check(&path, listed)?;
        }
        Ok(())
    }

    fn find_top(&self) -> io::Result<(Arc<OwnedFd>, Listed)> {
        let (parent, name) = split(self.top);
        let parent = rustix::fs::open(parent, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let name = CString::new(name.as_bytes())?;
        match kind_of(&parent, &name)? {
            kind @ (FileType::Directory | FileType::RegularFile) => {
                Ok((Arc::new(parent), Listed { path: Vec::new(), name, kind }))
            }
            _ => Err(io::Error::other("it is neither a directory nor a regular file")),
        }
    }

    fn work<S: Default>(
        &self,
        batches: &Mutex<Receiver<Batch>>,
        visitor: &impl Fn(&mut S, &Entry<'_>) -> io::Result<()>,
    ) -> io::Result<S> {
        let mut state = S::default();
        let next = || batches.lock().ok()?.recv().ok();
        while !self.has_failed.load(Ordering::Relaxed)
            && let Some(Batch { parent, entries }) = next()
        {
            for Listed { path, name, kind } in &entries {
                let entry = Entry { path, kind: *kind, parent: &parent, name };
                self.check(path, visitor(&mut state, &entry))?;
            }
        }
        Ok(state)
    }

    /// Ignores an error that a running service has caused. Any other error stops all threads.
    fn check(&self, path: &[u8], result: io::Result<()>) -> io::Result<()> {
        let Err(error) = result else { return Ok(()) };
        let errno = Errno::from_io_error(&error);
        let has_vanished = matches!(errno, Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP));
        if has_vanished && self.writers == Writers::Running {
            return Ok(());
        }
        self.has_failed.store(true, Ordering::Relaxed);
        let path = [self.top.as_os_str().as_bytes(), path].concat();
        Err(error_at(Path::new(OsStr::from_bytes(&path)), &error))
    }
}

/// Sends the entries of one directory, and adds its subdirectories to `pending`.
fn list(
    directory: OwnedFd,
    path: &[u8],
    pending: &mut Vec<Vec<u8>>,
    send: &dyn Fn(Batch),
) -> io::Result<()> {
    let parent = Arc::new(directory);
    let mut entries = Vec::new();
    for entry in Dir::new(parent.try_clone()?)? {
        let entry = entry?;
        let name = entry.file_name();
        let kind = match entry.file_type() {
            _ if name == c"." || name == c".." => continue,
            // Some file systems list no types. If the entry has vanished, its visitor gets the same error.
            FileType::Unknown => match kind_of(&parent, name) {
                Err(Errno::NOENT) => FileType::RegularFile,
                kind => kind?,
            },
            kind => kind,
        };
        let path = [path, b"/", name.to_bytes()].concat();
        match kind {
            FileType::Socket => continue,
            FileType::Directory => pending.push(path.clone()),
            _ => {}
        }
        entries.push(Listed { path, name: name.to_owned(), kind });
        if entries.len() == BATCH_ENTRIES {
            send(Batch { parent: Arc::clone(&parent), entries: std::mem::take(&mut entries) });
        }
    }
    if !entries.is_empty() {
        send(Batch { parent, entries });
    }
    Ok(())
}

fn kind_of(parent: &OwnedFd, name: &CStr) -> Result<FileType, Errno> {
    let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(FileType::from_raw_mode(stat.st_mode))
}

fn open_directory(parent: &OwnedFd, path: &[u8]) -> io::Result<OwnedFd> {
    if path.len() <= MAX_PATH_BYTES {
        return open(parent, path, OFlags::DIRECTORY);
    }
    path.split(|byte| *byte == b'/')
        .try_fold(parent.try_clone()?, |parent, name| open(&parent, name, OFlags::DIRECTORY))
}

/// Updating access times would write every inode, but only the owner and root may prevent that.
fn open(parent: &OwnedFd, path: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(match rustix::fs::openat(parent, path, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => rustix::fs::openat(parent, path, flags, Mode::empty()),
        opened => opened,
    }?)
}
