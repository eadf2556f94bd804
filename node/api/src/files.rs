//! File handling that the daemon shares with its Docker plugin and `netdbctl`. Not part of the control API.

use std::{
    fs::{self, File, Metadata},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process,
};

/// The `fsync` calls of [`replace`], which determine the state of the file after a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fsync {
    /// No `fsync` is called. After a power cut, the file may be empty or damaged.
    Never,
    /// The file is synced. After a power cut, it has either its old or its new content.
    File,
    /// The file and its directory are synced. After a power cut, the file has its new content.
    FileAndDirectory,
}

/// How [`replace_with`] writes a file.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// What survives a power cut.
    pub fsync: Fsync,
    /// The permissions of the new file, which the umask restricts.
    pub mode: u32,
    /// Whether others write to the directory too. The temporary file is then `PATH.PID.new` instead of `PATH.new`, and
    /// an existing file or link with that name is an error instead of a leftover to overwrite.
    pub is_directory_shared: bool,
}

impl Options {
    /// The options for a file in one of netnode's own directories.
    pub const fn new(fsync: Fsync, mode: u32) -> Self {
        Self { fsync, mode, is_directory_shared: false }
    }
}

/// Calls [`replace_with`] for a file in one of netnode's own directories that needs no particular permissions.
pub fn replace(path: &Path, content: &[u8], fsync: Fsync) -> io::Result<()> {
    replace_with(path, Options::new(fsync, 0o666), |file| file.write_all(content))
}

/// Replaces a file atomically by renaming a temporary file, which `write` fills. A symbolic link at `path` is
/// replaced, not followed. A failed write leaves the old file intact and removes the temporary file.
pub fn replace_with(
    path: &Path,
    Options { fsync, mode, is_directory_shared }: Options,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let extension =
        if is_directory_shared { format!("{}.new", process::id()) } else { "new".to_owned() };
    let temporary = path.with_added_extension(extension);
    let mut open = File::options();
    open.write(true).create(true).truncate(true).create_new(is_directory_shared).mode(mode);
    let mut file = open.open(&temporary)?;
    let written = write(&mut file)
        .and_then(|()| if fsync == Fsync::Never { Ok(()) } else { file.sync_all() });
    // A program that is open for writing can't be executed.
    drop(file);
    written.and_then(|()| fs::rename(&temporary, path)).inspect_err(|_| {
        // The unfinished file may hold the disk's last blocks. The first error is the one to report.
        let _ = fs::remove_file(&temporary);
    })?;
    if fsync == Fsync::FileAndDirectory {
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
    }
    Ok(())
}

/// Removes the file of a Unix socket when dropped, unless another process has replaced the file.
#[derive(Debug)]
pub struct SocketFile {
    /// The path that clients connect to.
    pub path: PathBuf,
    /// The metadata from when the socket was bound, which identifies its inode.
    pub metadata: Metadata,
}

impl SocketFile {
    /// Whether the path still refers to this socket.
    pub fn exists(&self) -> bool {
        let inode = |file: &Metadata| (file.dev(), file.ino());
        fs::symlink_metadata(&self.path).is_ok_and(|found| inode(&found) == inode(&self.metadata))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.exists() {
            // Ignore errors, because the next start replaces a stale socket file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Renames a damaged file to `NAME.damaged`, or to a numbered variant if that exists. Returns the new path.
///
/// # Errors
/// The file can't be renamed.
pub fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let mut aside = path.with_added_extension("damaged");
    for number in 2.. {
        if !aside.try_exists()? {
            break;
        }
        aside = path.with_added_extension(format!("damaged-{number}"));
    }
    fs::rename(path, &aside).map(|()| aside)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const OWN: Options = Options::new(Fsync::FileAndDirectory, 0o600);
    const SHARED: Options = Options { is_directory_shared: true, ..OWN };

    fn write_new(file: &mut File) -> io::Result<()> {
        file.write_all(b"new")
    }

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        for options in [OWN, SHARED] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("file");
            fs::write(&path, "old").unwrap();
            let fail =
                |file: &mut File| write_new(file).and(Err(io::ErrorKind::StorageFull.into()));
            let error = replace_with(&path, options, fail).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
            assert_eq!(fs::read_to_string(&path).unwrap(), "old");
            assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
        }
    }

    #[test]
    fn a_link_is_replaced_by_a_file_with_the_requested_mode() {
        for options in [OWN, SHARED] {
            let folder = tempfile::tempdir().unwrap();
            let [path, target] = ["file", "target"].map(|name| folder.path().join(name));
            fs::write(&target, "old").unwrap();
            symlink(&target, &path).unwrap();
            replace_with(&path, options, write_new).unwrap();
            assert_eq!(fs::symlink_metadata(&path).unwrap().mode(), 0o100_600);
            assert_eq!([path, target].map(|it| fs::read_to_string(it).unwrap()), ["new", "old"]);
        }
    }

    #[test]
    fn the_leftover_of_an_interrupted_write_is_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(path.with_added_extension("new"), "a longer leftover").unwrap();
        replace_with(&path, OWN, write_new).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
    }

    #[test]
    fn other_files_in_a_shared_directory_are_never_written_or_removed() {
        let folder = tempfile::tempdir().unwrap();
        let [path, theirs] = ["file", "file.new"].map(|name| folder.path().join(name));
        fs::write(&theirs, "theirs").unwrap();
        replace_with(&path, SHARED, write_new).unwrap();
        let link = path.with_added_extension(format!("{}.new", process::id()));
        symlink(&theirs, &link).unwrap();
        let error = replace_with(&path, SHARED, write_new).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&link).unwrap(), "theirs");
    }
}
