//! Reads and writes single paths with their owners and permissions.

use std::{
    env,
    ffi::OsStr,
    fs::{self, DirBuilder, Permissions},
    io::{self, ErrorKind, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown, lchown, symlink},
    },
    path::{Path, PathBuf},
};

use netnode_api::files::{self, Fsync};

use super::super::{
    super::docker::resolve,
    definition::{MAX_BYTES, read_content},
    digest,
    versions::{Kind, Stamp},
};

pub(super) const PRIVATE_DIRECTORY: u32 = 0o700;
/// The permissions of the missing directories above a project. The project's own directory keeps it private.
const PARENT_MODE: u32 = 0o755;

/// The place of a project's path, with no symbolic link before its last component.
pub(super) fn locate(directory: &Path, path: &Path, is_followed: bool) -> PathBuf {
    let whole = directory.join(path);
    match whole.parent().zip(path.file_name()).filter(|_| !is_followed) {
        Some((parent, name)) => resolve(parent).join(name),
        None => resolve(&whole),
    }
}

/// Whether all users can enter a directory and its parents.
pub(super) fn is_reachable(directory: &Path) -> bool {
    directory.ancestors().all(|it| it.metadata().is_ok_and(|it| it.mode() & 1 != 0))
}

/// Returns `None` if the path doesn't exist.
pub(super) fn stamp(path: &Path) -> io::Result<Option<Stamp>> {
    let found = match path.symlink_metadata() {
        Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        found => found?,
    };
    let kind = match found.file_type() {
        it if it.is_dir() => Kind::Directory,
        it if it.is_symlink() => Kind::Link,
        _ => Kind::File,
    };
    // No sent file can equal a device, a pipe or a file above the limit.
    let is_comparable = kind != Kind::File || (found.is_file() && found.len() <= MAX_BYTES);
    let digest = if is_comparable { digest(read_content(path, kind)?) } else { String::new() };
    Ok(Some(Stamp {
        kind,
        digest,
        mode: found.mode() & 0o7777,
        user: found.uid(),
        group: found.gid(),
    }))
}

/// The latest time at which a project's path can have changed, also by renaming a directory or a link above it.
pub(super) fn changed_us(directory: &Path, path: &Path) -> Option<i64> {
    let steps =
        path.ancestors().filter(|it| !it.as_os_str().is_empty()).map(|it| directory.join(it));
    let target = directory.join(path).metadata().ok()?;
    let all = steps.filter_map(|it| it.symlink_metadata().ok()).chain([target]);
    all.map(|it| it.ctime() * 1_000_000 + it.ctime_nsec() / 1000).max()
}

/// Creates or replaces a path. Nobody else can read it before it has its owner and permissions.
pub(super) fn put(path: &Path, stamp: &Stamp, content: &[u8]) -> io::Result<()> {
    let (user, group, mode) =
        (Some(stamp.user), Some(stamp.group), Permissions::from_mode(stamp.mode));
    let owned = |result: io::Result<()>| {
        result.map_err(|it| {
            io::Error::other(format!("only root can give it to user {}: {it}", stamp.user))
        })
    };
    match stamp.kind {
        Kind::Directory => {
            DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(path)?;
            owned(lchown(path, user, group))?;
            fs::set_permissions(path, mode)
        }
        Kind::Link => {
            let temporary = path.with_added_extension(format!("{}.new", std::process::id()));
            symlink(OsStr::from_bytes(content), &temporary)?;
            // The owner of a link grants nothing.
            let _ = lchown(&temporary, user, group);
            fs::rename(temporary, path)
        }
        Kind::File => {
            let options =
                files::Options { fsync: Fsync::File, mode: 0o600, is_directory_shared: true };
            files::replace_with(path, options, |file| {
                owned(fchown(&*file, user, group))?;
                file.write_all(content)?;
                file.set_permissions(mode)
            })
        }
    }
}

/// Creates a project's directory for the user who owns its parent, or else for the user who has logged in. Returns the
/// new directories, with parents first.
pub(super) fn create_project_directory(path: &Path, mode: u32) -> io::Result<Vec<PathBuf>> {
    let mut missing: Vec<_> =
        path.ancestors().take_while(|it| !it.exists()).map(PathBuf::from).collect();
    let parent = missing.last().and_then(|it| it.parent()).unwrap_or(path).metadata()?;
    let caller = |name| env::var(name).ok()?.parse().ok();
    let (user, group) = match parent.uid() {
        0 => (caller("SUDO_UID"), caller("SUDO_GID")),
        user => (Some(user), Some(parent.gid())),
    };
    missing.reverse();
    for directory in &missing {
        DirBuilder::new().mode(PRIVATE_DIRECTORY).create(directory)?;
        // Only root can change the owner.
        let _ = lchown(directory, user, group);
        let mode = if directory == path { mode } else { PARENT_MODE };
        fs::set_permissions(directory, Permissions::from_mode(mode))?;
    }
    Ok(missing)
}
