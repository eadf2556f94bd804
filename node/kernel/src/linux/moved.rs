//! Finds the namespaces whose mounts have moved away with the state directory, and mounts them in their place again.
//!
//! A mount follows its directory. If a copy replaces the state directory, the namespaces still carry the containers'
//! traffic and hold their VNIs and ports. A file next to the mounts records where they belong, and moves with them.
//! The mounts of another netnode on the same machine must never be touched.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::{ffi::OsStringExt, fs::MetadataExt},
    panic,
    path::{Path, PathBuf},
    thread,
};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::mounts::{Mounts, file_id};

/// Moves the mounts that belong in `folder` back there, and returns the folders that held them. `record` is the name of
/// the file next to the folder that records its location. Only one process may use the folder.
///
/// # Errors
/// A mount can't be moved, or the record can't be written.
pub fn recover_moved_namespaces(folder: &Path, record: &str) -> io::Result<Vec<PathBuf>> {
    let (Some(parent), Some(name)) = (folder.parent(), folder.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let parent = parent.canonicalize()?;
    let (folder, mounts) = (parent.join(name), Mounts::persistent(&parent));
    // A netnode in a container can use the same path, but has another network namespace.
    let (nsfs, host) = file_id(Path::new("/proc/self/ns/net"))?;
    let location = format!("{host} {}\n", folder.display());
    let belongs_here = |other: &Path| {
        fs::read_to_string(other.with_file_name(record)).is_ok_and(|it| it == location)
    };
    let recover = || {
        mounts.enter()?;
        let mut moved = folders_with_namespaces()?;
        // A bind mount can show our own folder at a second path.
        moved.retain(|it| {
            it.file_name() == Some(name)
                && belongs_here(it)
                && file_id(it).ok() != file_id(&folder).ok()
        });
        moved.iter().try_for_each(|from| move_mounts(from, &folder, nsfs))?;
        io::Result::Ok(Vec::from_iter(moved))
    };
    let recovered = thread::scope(|scope| {
        scope.spawn(recover).join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    });
    if !belongs_here(&folder) {
        fs::write(parent.join(record), &location)?;
    }
    recovered
}

/// The folders in which the calling thread sees a mounted namespace.
fn folders_with_namespaces() -> io::Result<BTreeSet<PathBuf>> {
    let all = fs::read("/proc/thread-self/mountinfo")?;
    // In proc_pid_mountinfo(5), field 4 is the root of the mount, and field 5 is the mount point.
    let folders = all.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ').skip(3);
        let (root, point) = (fields.next()?, fields.next()?);
        root.starts_with(b"net:[").then(|| unescape(point).parent().map(Path::to_owned))?
    });
    Ok(folders.collect())
}

/// Decodes a mount point, in which the kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.extend(str::from_utf8(digits).ok().and_then(|it| u8::from_str_radix(it, 8).ok()));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

/// `nsfs` is the device number of mounted namespaces.
fn move_mounts(from: &Path, to: &Path, nsfs: u64) -> io::Result<()> {
    let is_mounted = |path: &Path| fs::metadata(path).is_ok_and(|it| it.dev() == nsfs);
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (old, new) = (from.join(&name), to.join(&name));
        if !is_mounted(&old) {
            continue;
        }
        // If a namespace has been created in its place, the containers are connected to that namespace by now.
        if !is_mounted(&new) {
            File::create(&new)?;
            // The kernel refuses `MS_MOVE` below a shared mount, and systemd shares all mounts.
            let nothing = None::<&Path>;
            mount(Some(&old), &new, nothing, MsFlags::MS_BIND, nothing)?;
        }
        umount2(&old, MntFlags::MNT_DETACH)?;
        fs::remove_file(&old)?;
    }
    Ok(())
}
