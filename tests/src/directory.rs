//! Temporary directories that are removed even if they contain mounts.

use std::{fs, io, path::Path};

use nix::mount::{MntFlags, umount2};
use tempfile::TempDir;

/// A temporary directory for nodes. netnode leaves the namespaces of its overlays mounted in its state
/// directory, and [`TempDir`] silently gives up at the first mount point.
#[derive(Debug)]
pub struct NodeDirectory(TempDir);

impl NodeDirectory {
    /// Creates an empty directory.
    pub fn new() -> io::Result<Self> {
        tempfile::tempdir().map(Self)
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for NodeDirectory {
    fn drop(&mut self) {
        unmount_below(self.path());
    }
}

fn unmount_below(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        while umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            unmount_below(&path);
        }
    }
}
