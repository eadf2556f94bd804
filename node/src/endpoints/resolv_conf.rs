//! Writes a sandbox's `resolv.conf` once its DNS server is running, and restores the file when the endpoint
//! is detached.
//!
//! The file is written in place, because a container with a bind mount would not see a replacement. The path
//! is untrusted, and a container may be able to modify its directories. This module therefore follows no
//! symbolic links, never blocks indefinitely, and touches only small text files.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions, Permissions},
    io::{self, ErrorKind, Read, Write},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    },
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use netnode_api::doctor::Cause;
use netnode_plan::{
    host::planner::{Local, ResolvConf},
    records::EndpointId,
};
use netnode_runtime::tasks::spawn_blocking;
use nix::{
    fcntl::{self, OFlag},
    sys::stat::Mode,
};
use tokio::time::timeout;

use crate::{dataplane::planning::PlanningClient, runtime::fallbacks::Fallback};

const RESTORE: Fallback = Fallback::note(
    Cause::Container,
    "restore the resolv.conf file of a detached container",
    "correct the name server in that file",
);

/// Maximum size of a file that is read or written.
const MAX_BYTES: u64 = 64 * 1024;
/// The host's own resolver file, by which netnode finds upstream resolvers (resolv.conf(5)).
const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";
/// Mode of a new file: processes of the container that read it are often not root.
const FILE_MODE: u32 = 0o644;
/// Timeout for one operation on a file.
const FILE_TIMEOUT: Duration = Duration::from_secs(5);

/// A failure to write or restore a sandbox's `resolv.conf`.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{path}: {fault}", path = path.display())]
pub(crate) struct ResolvConfError {
    path: PathBuf,
    fault: Fault,
}

#[derive(Clone, Debug, thiserror::Error)]
enum Fault {
    #[error("the path must be absolute")]
    Relative,
    #[error("the parent directory does not exist")]
    NoFolder,
    #[error("{0} is a symbolic link, which netnode does not follow; specify the real path")]
    Link(PathBuf),
    #[error("the path is a directory; specify a file")]
    Directory,
    #[error("the path is not a regular file (symbolic links are not followed)")]
    NotRegular,
    #[error(
        "cannot overwrite the host's own resolv.conf, from which netnode reads its upstream resolvers"
    )]
    HostFile,
    #[error("the file is read-only")]
    ReadOnly,
    #[error("the file is larger than {MAX_BYTES} bytes, the limit for a resolv.conf file")]
    TooLarge,
    #[error("the file is not valid UTF-8 text")]
    NotText,
    #[error("the file system is not responding")]
    TimedOut,
    #[error(transparent)]
    Io(Arc<io::Error>),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Self::NoFolder,
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Self::ReadOnly,
            ErrorKind::IsADirectory => Self::Directory,
            _ => Self::Io(Arc::new(error)),
        }
    }
}

/// Validates an endpoint's `resolv.conf` path, and records the original contents for restoring later.
pub(super) async fn prepare_file(
    planning: &PlanningClient,
    path: String,
    text: String,
) -> Result<ResolvConf, ResolvConfError> {
    let file = prepare(path, text).await?;
    Ok(inherit_original(
        file,
        planning.locals().values().filter_map(|other| other.resolv_conf.clone()),
    ))
}

/// Restores an endpoint's original `resolv.conf`, unless another endpoint shares the file.
pub(super) async fn restore_unless_shared(planning: &PlanningClient, id: EndpointId) {
    let Some(file) = planning.local(id).and_then(|local| local.resolv_conf) else {
        return;
    };
    let has_it = |other: &Local| other.resolv_conf.as_ref().is_some_and(|it| it.path == file.path);
    let is_shared = planning.locals().iter().any(|(of, other)| *of != id && has_it(other));
    if !is_shared {
        RESTORE.check(restore_if_unchanged(&file).await);
    }
}

/// Writes the file again after a failed detach has restored it, unless it was modified in the meantime.
pub(super) async fn reapply(file: &ResolvConf) -> Result<(), ResolvConfError> {
    let own = file.clone();
    run_blocking(file.path.as_ref(), move || {
        let path = Path::new(&own.path);
        let is_restored = read_checked(path)?.map(|(text, _)| text) == own.before;
        if is_restored { overwrite(&mut open(path)?, &own.after) } else { Ok(()) }
    })
    .await
}

/// Reads the present file and checks that it can be written. Writes nothing.
async fn prepare(path: String, after: String) -> Result<ResolvConf, ResolvConfError> {
    let at = PathBuf::from(&path);
    let found = run_blocking(&at.clone(), move || read_checked(&at)).await?;
    let (before, inode) = found.unzip();
    Ok(ResolvConf { path, before, inode, after })
}

/// Writes the file. After an error the old text is restored, if possible.
pub(super) async fn write(file: &ResolvConf) -> Result<(), ResolvConfError> {
    let own = file.clone();
    run_blocking(file.path.as_ref(), move || {
        let mut file = open(own.path.as_ref())?;
        overwrite(&mut file, &own.after).inspect_err(|_| {
            // Try to restore the original text. If that fails too, the write error is still the error to report.
            let _ = restore(&own);
        })
    })
    .await
}

/// Restores the original text, unless the file was modified in the meantime.
pub(super) async fn restore_if_unchanged(file: &ResolvConf) -> Result<(), ResolvConfError> {
    let own = file.clone();
    run_blocking(file.path.as_ref(), move || match read_checked(own.path.as_ref()) {
        Ok(Some((is, inode))) if is == own.after && own.inode.is_none_or(|of| of == inode) => {
            restore(&own)
        }
        Err(fault @ (Fault::Io(_) | Fault::ReadOnly | Fault::Link(_))) => Err(fault),
        // The file was replaced, or was deleted with its container.
        _ => Ok(()),
    })
    .await
}

/// If another endpoint has already overwritten the same `resolv.conf`, takes the original text from that endpoint's
/// record, so that a detach restores the true original.
fn inherit_original(mut file: ResolvConf, others: impl Iterator<Item = ResolvConf>) -> ResolvConf {
    let mut same = others.filter(|other| other.path == file.path);
    if let Some(first) = same.find(|other| file.before.as_ref() == Some(&other.after)) {
        file.before = first.before;
        // If the two endpoints would write the same settings and differ only in the header comment, which varies
        // between releases, reuse the first endpoint's text. An endpoint restores the file only if it still contains
        // exactly the text that the endpoint wrote.
        let is_setting = |line: &&str| !line.starts_with('#');
        if file.after.lines().filter(is_setting).eq(first.after.lines().filter(is_setting)) {
            file.after = first.after;
        }
    }
    file
}

fn restore(file: &ResolvConf) -> Result<(), Fault> {
    let path = Path::new(&file.path);
    match &file.before {
        Some(before) => overwrite(&mut open(path)?, before),
        None => Ok(fs::remove_file(FileInFolder::of(path)?.path())?),
    }
}

/// Resolves symbolic links directly under `/` and `/var`, such as `/var/run` and, on some systems, `/home`.
/// Containers cannot change these links.
fn resolve_system_links(folder: &Path) -> PathBuf {
    let depth = if folder.starts_with("/var") { 3 } else { 2 };
    let start: PathBuf = folder.components().take(depth).collect();
    let rest = folder.components().skip(depth);
    // A missing directory is reported when it is opened.
    fs::canonicalize(&start).unwrap_or(start).components().chain(rest).collect()
}

/// A file name in an open directory. Later changes to the path cannot redirect access to another directory.
struct FileInFolder<'a> {
    folder: OwnedFd,
    name: &'a OsStr,
}

impl<'a> FileInFolder<'a> {
    /// Opens the parent directory one component at a time, following no symbolic links except the system's.
    fn of(path: &'a Path) -> Result<Self, Fault> {
        if !path.is_absolute() {
            return Err(Fault::Relative);
        }
        let name = path.file_name().ok_or(Fault::Directory)?;
        let parent = resolve_system_links(path.parent().unwrap_or(path));
        let options = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let mut folder = fcntl::open("/", options, Mode::empty()).map_err(io::Error::from)?;
        let mut walked = PathBuf::from("/");
        for part in parent.components().filter(|part| *part != Component::RootDir) {
            walked.push(part);
            let next = fcntl::openat(&folder, part.as_os_str(), options, Mode::empty());
            folder = next.map_err(io::Error::from).map_err(|error| {
                // This check only improves the error message. The link has not been followed.
                let is_link = fs::symlink_metadata(&walked).is_ok_and(|is| is.is_symlink());
                if is_link { Fault::Link(walked.clone()) } else { error.into() }
            })?;
        }
        Ok(Self { folder, name })
    }

    /// A path to the file through the directory's file descriptor.
    fn path(&self) -> PathBuf {
        Path::new("/proc/self/fd").join(self.folder.as_raw_fd().to_string()).join(self.name)
    }
}

/// Runs a file operation on a blocking thread, with a timeout.
async fn run_blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, ResolvConfError> {
    let done = match timeout(FILE_TIMEOUT, spawn_blocking(work)).await {
        Ok(Ok(done)) => done,
        Ok(Err(lost)) => Err(io::Error::other(lost).into()),
        Err(_) => Err(Fault::TimedOut),
    };
    done.map_err(|fault| ResolvConfError { path: path.to_owned(), fault })
}

/// Checks that a file may be overwritten, and returns its text and inode. Returns `None` if it does not
/// exist.
fn read_checked(path: &Path) -> Result<Option<(String, u64)>, Fault> {
    let place = FileInFolder::of(path)?;
    let path = &place.path();
    // Check the file's type before opening it, because opening a pipe or a device may have side effects.
    match fs::symlink_metadata(path) {
        Ok(is) if is.is_dir() => return Err(Fault::Directory),
        Ok(is) if !is.is_file() => return Err(Fault::NotRegular),
        // Refuse a file that is marked read-only. The daemon could write it as root, but the file's owner evidently
        // wants it left unchanged.
        Ok(is) if is.permissions().readonly() => return Err(Fault::ReadOnly),
        Ok(is) if is.len() > MAX_BYTES => return Err(Fault::TooLarge),
        Ok(is) if is_host_file(is.dev(), is.ino()) => return Err(Fault::HostFile),
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    let mut text = Vec::new();
    let file = open_regular(OpenOptions::new().read(true).write(true), path)?;
    let inode = file.metadata()?.ino();
    file.take(MAX_BYTES + 1).read_to_end(&mut text)?;
    if text.len() as u64 > MAX_BYTES {
        return Err(Fault::TooLarge);
    }
    String::from_utf8(text).map(|text| Some((text, inode))).map_err(|_| Fault::NotText)
}

fn is_host_file(device: u64, inode: u64) -> bool {
    fs::metadata(HOST_RESOLV_CONF).is_ok_and(|own| (own.dev(), own.ino()) == (device, inode))
}

/// Opens a file, and verifies after opening that it is a regular file, because it may have been replaced since the
/// earlier check.
fn open_regular(options: &mut OpenOptions, path: &Path) -> Result<File, Fault> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let file = options.custom_flags(flags.bits()).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(Fault::NotRegular) }
}

/// Opens the file for writing, and creates it if need be.
fn open(path: &Path) -> Result<File, Fault> {
    let place = FileInFolder::of(path)?;
    let path = &place.path();
    let new = fs::symlink_metadata(path).is_err();
    let file = open_regular(OpenOptions::new().write(true).create(true).truncate(false), path)?;
    if new {
        file.set_permissions(Permissions::from_mode(FILE_MODE))?;
    }
    Ok(file)
}

/// Replaces the text. The file is never empty in between: a process may read it at any time.
fn overwrite(file: &mut File, text: &str) -> Result<(), Fault> {
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    Ok(file.sync_all()?)
}

#[cfg(test)]
mod tests;
