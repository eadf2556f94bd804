//! Hashes everything that a copy must keep, and nothing that may differ between two file systems.
//!
//! The digest of an aspect is the sum of one hash for each entry, and that hash covers the entry's path. So the order of
//! the visits has no effect. XXH3 detects accidents, not forgeries: SSH protects the stream, and a container that
//! constructs a collision can only hide damage to its own files.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::{Mutex, PoisonError},
};

use rustix::{
    fs::{FileType, Stat},
    io::Errno,
};
use twox_hash::XxHash3_128;

use super::{
    HOST_ATTRIBUTES, may_have_holes, next_data,
    walk::{self, Entry, Writers},
};

/// Contents are hashed in aligned chunks of this size, which fits into a processor's cache.
pub(super) const CHUNK_BYTES: usize = 128 << 10;
/// Linux has this limit for the value of an extended attribute, and for the list of their names.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Returns the name and the digest of each aspect.
pub(super) fn of_tree(top: &Path) -> io::Result<[(&'static str, u128); 6]> {
    let links = Links::default();
    let readers =
        walk::visit(top, Writers::Stopped, |it: &mut Reader, entry| it.read(entry, &links))?;
    let total = |aspect: fn(&Reader) -> Sum| {
        Sum(readers.iter().map(|it| aspect(it).0).fold(0, u128::wrapping_add))
    };
    let (mut contents, mut hard_links) = (total(|it| it.contents), Sum::default());
    for inode in links.0.into_inner().unwrap_or_else(PoisonError::into_inner).values_mut() {
        inode.paths.sort_unstable();
        for (index, path) in inode.paths.iter().enumerate() {
            contents.add(*path, inode.contents);
            // An inode whose other links are all outside the tree is copied as an ordinary file.
            if let Some(first) = inode.paths.first().filter(|_| index > 0) {
                hard_links.add(*path, *first);
            }
        }
    }
    Ok([
        ("names and file types", total(|it| it.names).0),
        ("contents", contents.0),
        ("hard links", hard_links.0),
        ("owners and permissions", total(|it| it.permissions).0),
        ("modification times", total(|it| it.times).0),
        ("extended attributes and ACLs", total(|it| it.attributes).0),
    ])
}

/// The hash of a set of pairs.
#[derive(Clone, Copy, Default)]
struct Sum(u128);

impl Sum {
    fn add(&mut self, key: u128, value: u128) {
        let pair = [key.to_le_bytes(), value.to_le_bytes()];
        self.0 = self.0.wrapping_add(hash(pair.as_flattened()));
    }
}

/// The inodes with several links, by device and number. Their contents are read only once.
#[derive(Default)]
struct Links(Mutex<BTreeMap<(u64, u64), Inode>>);

#[derive(Default)]
struct Inode {
    paths: Vec<u128>,
    contents: u128,
}

impl Links {
    fn update<T>(&self, stat: &Stat, change: impl FnOnce(&mut Inode) -> T) -> T {
        let mut inodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        change(inodes.entry((stat.st_dev, stat.st_ino)).or_default())
    }
}

/// The sums and the buffer of one thread.
#[derive(Default)]
struct Reader {
    names: Sum,
    contents: Sum,
    permissions: Sum,
    times: Sum,
    attributes: Sum,
    buffer: Vec<u8>,
}

impl Reader {
    fn read(&mut self, entry: &Entry<'_>, links: &Links) -> io::Result<()> {
        self.buffer.resize(CHUNK_BYTES.max(2 * MAX_ATTRIBUTE_BYTES), 0);
        // Opening a device or a FIFO has side effects.
        let can_open = matches!(entry.kind, FileType::RegularFile | FileType::Directory);
        let file = can_open.then(|| entry.open()).transpose()?;
        let stat = match &file {
            Some(file) => rustix::fs::fstat(file)?,
            None => entry.stat()?,
        };
        let path = hash(entry.path);
        self.names.add(path, entry.kind.as_raw_mode().into());
        let owner = u128::from(stat.st_uid) << 64 | u128::from(stat.st_gid) << 32;
        self.permissions.add(path, owner | u128::from(stat.st_mode & 0o7777));
        let time_ns = i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec);
        self.times.add(path, time_ns.cast_unsigned());
        self.attributes.add(path, attributes(entry, file.as_ref(), &mut self.buffer)?);

        let mut contents = || match (entry.kind, &file) {
            (FileType::RegularFile, Some(file)) => file_contents(file, &stat, &mut self.buffer),
            (FileType::Symlink, _) => Ok(hash(entry.link_target()?.as_bytes())),
            (FileType::BlockDevice | FileType::CharacterDevice, _) => Ok(stat.st_rdev.into()),
            _ => Ok(0),
        };
        // Tar copies each link to a device or FIFO separately. Refusing those would refuse the whiteouts of overlayfs.
        if stat.st_nlink > 1 && matches!(entry.kind, FileType::RegularFile | FileType::Symlink) {
            let is_first = links.update(&stat, |inode| {
                inode.paths.push(path);
                inode.paths.len() == 1
            });
            if is_first {
                let contents = contents()?;
                links.update(&stat, |inode| inode.contents = contents);
            }
        } else {
            self.contents.add(path, contents()?);
        }
        Ok(())
    }
}

/// A chunk of zeros adds nothing to the sum, so a hole equals zeros that were written.
fn file_contents(file: &File, stat: &Stat, buffer: &mut [u8]) -> io::Result<u128> {
    const STEP: u64 = CHUNK_BYTES as u64;
    let size = stat.st_size.cast_unsigned();
    let mut sum = Sum(size.into());
    let mut data_end = if may_have_holes(stat) { 0 } else { size };
    let mut offset = 0;
    while offset < size {
        if offset >= data_end {
            let Some(data) = next_data(file, offset..size)? else { break };
            (offset, data_end) = (data.start - data.start % STEP, data.end);
        }
        let length = usize::try_from(size - offset).map_or(CHUNK_BYTES, |it| it.min(CHUNK_BYTES));
        let (chunk, _) = buffer.split_at_mut(length);
        file.read_exact_at(chunk, offset)?;
        if !is_zero(chunk) {
            sum.add(offset.into(), hash(chunk));
        }
        offset += STEP;
    }
    Ok(sum.0)
}

/// Comparing the bytes with their successors uses `memcmp`, which is fast however this crate is optimised.
fn is_zero(bytes: &[u8]) -> bool {
    bytes.split_first().is_none_or(|(first, rest)| *first == 0 && bytes.starts_with(rest))
}

fn attributes(entry: &Entry<'_>, file: Option<&File>, buffer: &mut [u8]) -> io::Result<u128> {
    // The kernel allocates a buffer as large as the one that it is given, and most files have no attributes.
    let needed = match file {
        Some(file) => rustix::fs::flistxattr_query(file),
        None => rustix::fs::llistxattr_query(entry.short_path()),
    };
    if matches!(needed, Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(0);
    }
    let (names, value) = buffer.split_at_mut(MAX_ATTRIBUTE_BYTES);
    let length = match file {
        Some(file) => rustix::fs::flistxattr(file, &mut *names),
        None => rustix::fs::llistxattr(entry.short_path(), &mut *names),
    }?;
    let mut sum = Sum::default();
    for name in names.split_at(length).0.split(|byte| *byte == 0) {
        if name.is_empty() || HOST_ATTRIBUTES.iter().any(|it| name.starts_with(it.as_bytes())) {
            continue;
        }
        let length = match file {
            Some(file) => rustix::fs::fgetxattr(file, name, &mut *value),
            None => rustix::fs::lgetxattr(entry.short_path(), name, &mut *value),
        }?;
        sum.add(hash(name), hash(value.split_at(length).0));
    }
    Ok(sum.0)
}

fn hash(bytes: &[u8]) -> u128 {
    XxHash3_128::oneshot(bytes)
}
