//! Replaces a file atomically on a full disk, in space that was allocated beforehand.
//!
//! Space that is freed on a full disk can go to another process at once. So the file and its spare, `NAME.spare`, both
//! hold more blocks than they need. On a full disk, the spare is overwritten in place and swapped with the file. The file
//! itself must never be overwritten, and the spare must never be read.
//!
//! A copy-on-write file system may need new blocks even for that. The save then fails, and the file is unchanged.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use netnode_api::files::{self, Fsync};
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};

/// How much a file can grow on a full disk, in bytes. An endpoint takes less than a kilobyte.
const HEADROOM_BYTES: u64 = 64 << 10;
/// The unit of `st_blocks`, in bytes.
const BLOCK_BYTES: u64 = 512;

/// The path of a file's spare.
pub fn path_of(file: &Path) -> PathBuf {
    file.with_added_extension("spare")
}

/// Allocates the space for a file that an earlier release may have written. A failure has no effect until the disk is
/// full, which `doctor` and the failing save report.
pub(crate) fn preallocate(path: &Path, mode: u32) {
    let _ = File::options().write(true).open(path).and_then(|file| {
        let before = file.metadata()?;
        grow_spare(path, before.len(), mode);
        allocate(&file, before.len())?;
        // The modification time reveals that the clock was set back.
        file.set_modified(before.modified()?)
    });
}

/// Replaces the file durably. `json` may get trailing spaces.
pub(crate) fn replace(path: &Path, json: &[u8], mode: u32) -> io::Result<()> {
    let length = json.len() as u64;
    grow_spare(path, length, mode);
    // Prefer a new file, because a backup program may still be reading the spare under its former name.
    let options = files::Options::new(Fsync::FileAndDirectory, mode);
    let write = |file: &mut File| file.write_all(json);
    let allocate_and_write = |file: &mut File| {
        allocate(file, length).or_else(only_if_full)?;
        write(file)
    };
    match files::replace_with(path, options, allocate_and_write) {
        // Without a usable spare, the disk may still have room for the content alone.
        Err(error) if is_full(&error) => {
            overwrite_and_swap(path, json).or_else(|_| files::replace_with(path, options, write))
        }
        replaced => replaced,
    }
}

fn overwrite_and_swap(path: &Path, json: &[u8]) -> io::Result<()> {
    let directory = File::open(path.parent().unwrap_or(Path::new(".")))?;
    // If a process was killed just after a swap, the spare would be the file again after a power cut.
    directory.sync_all()?;
    let spare_path = path_of(path);
    let mut spare = File::options().write(true).open(&spare_path)?;
    // Cover the old content with spaces, because truncating the spare would free its blocks.
    let mut padded = json.to_vec();
    let old_length = usize::try_from(spare.metadata()?.len()).map_err(io::Error::other)?;
    padded.resize(old_length.max(json.len()), b' ');
    spare.write_all(&padded)?;
    spare.sync_all()?;
    renameat_with(CWD, &spare_path, CWD, path, RenameFlags::EXCHANGE)?;
    directory.sync_all()
}

fn grow_spare(path: &Path, length: u64, mode: u32) {
    let path = path_of(path);
    if !fs::metadata(&path).is_ok_and(|it| it.blocks() * BLOCK_BYTES >= capacity(length)) {
        let spare = File::options().write(true).create(true).truncate(false).mode(mode).open(path);
        // The next save tries again.
        let _ = spare.and_then(|spare| allocate(&spare, length));
    }
}

/// Allocates the blocks for `length` bytes and the headroom, without changing the file's length.
fn allocate(file: &File, length: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::KEEP_SIZE, 0, capacity(length))?)
}

fn capacity(length: u64) -> u64 {
    (length + HEADROOM_BYTES).next_multiple_of(HEADROOM_BYTES)
}

/// Ignores the error of a file system that can't allocate space in advance.
fn only_if_full(error: io::Error) -> io::Result<()> {
    if is_full(&error) { Err(error) } else { Ok(()) }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_keeps_the_previous_file_intact_and_frees_no_space() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state.json");
        fs::write(&path, "[1,2,3]").unwrap();
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        preallocate(&path, 0o600);
        assert_eq!(fs::metadata(&path).unwrap().modified().unwrap(), modified);
        let both = || [path.clone(), path_of(&path)];
        let blocks = || both().map(|it| fs::metadata(it).unwrap().blocks());
        let allocated = blocks();
        for (json, expected) in [("[4]", ["[4]", "[1,2,3]"]), ("[5]", ["[5]    ", "[4]"])] {
            overwrite_and_swap(&path, json.as_bytes()).unwrap();
            assert_eq!(both().map(|it| fs::read_to_string(it).unwrap()), expected);
            assert_eq!(blocks(), allocated);
        }
        replace(&path, b"[6]", 0o600).unwrap();
        assert_eq!(both().map(|it| fs::read_to_string(it).unwrap()), ["[6]", "[4]"]);
    }
}
