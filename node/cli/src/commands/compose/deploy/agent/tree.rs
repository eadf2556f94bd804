//! Measures, copies and verifies the files of a volume or bind mount. It never changes the tree that it reads.
//!
//! GNU tar makes the copy, and [`digest`] reads each side back without tar. In every function, `path` is a directory or
//! a regular file.

mod hashes;
#[cfg(test)]
mod tests;
mod walk;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File, Permissions},
    io,
    ops::Range,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::Path,
    process::Command,
    sync::{Mutex, PoisonError},
};

use rustix::{
    fs::{FileType, SeekFrom, Stat},
    io::Errno,
};

use self::walk::{Entry, MAX_PATH_BYTES, Writers, error_at, split};

/// The size of tar's reads and writes, in blocks of 512 bytes. The default of 20 costs many more system calls.
const RECORD_BLOCKS: u32 = 256;
const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// The prefixes of extended attributes that belong to a host's security modules or file system, and not to the data.
/// They are neither copied nor compared.
const HOST_ATTRIBUTES: [&str; 8] = [
    "security.selinux",
    "security.SMACK64",
    "security.ima",
    "security.evm",
    // XFS lists each ACL a second time under this name.
    "trusted.SGI_ACL_",
    "btrfs.",
    "bcachefs.",
    "bcachefs_effective.",
];

/// Checks that `tar` is GNU tar with support for extended attributes. The error is a clause with the remedy.
pub(super) fn check_tar() -> Result<(), String> {
    check_programs(tar().arg("--version"), &mut pack(Path::new("/dev/null")))
}

/// Returns the bytes of file contents that a copy needs, without holes and repeated hard links, and the number of
/// entries. Files may change or vanish meanwhile. Fails if tar could not extract a path because of its length.
pub(super) fn measure(path: &Path) -> io::Result<(u64, u64)> {
    let top_bytes = split(path).1.len();
    let linked = Mutex::new(BTreeSet::new());
    let totals = walk::visit(
        path,
        Writers::Running,
        |(bytes, entries): &mut (u64, u64), entry| {
            if top_bytes + entry.path.len() > MAX_PATH_BYTES {
                return Err(io::Error::other(format!(
                    "tar can't extract a path of more than {MAX_PATH_BYTES} bytes; shorten or remove it"
                )));
            }
            if entry.kind == FileType::RegularFile {
                let stat = entry.stat()?;
                if stat.st_nlink < 2
                    || linked
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .insert((stat.st_dev, stat.st_ino))
                {
                    *bytes = bytes.saturating_add(data_bytes(entry, &stat));
                }
            }
            *entries += 1;
            Ok(())
        },
    )?;
    Ok(totals.iter().fold((0, 0), |sum, it| (sum.0.saturating_add(it.0), sum.1 + it.1)))
}

/// Returns the command that writes an archive to its standard output. The only top-level member has the name of `path`.
pub(super) fn pack(path: &Path) -> Command {
    let (parent, name) = split(path);
    let mut command = archiver("--create");
    command.current_dir(parent).args([
        "--format=posix",
        "--sparse",
        // Updating access times would write every inode of the source.
        "--atime-preserve=system",
        "--pax-option=delete=atime,delete=ctime",
        // A socket is useless without the process that listened on it.
        "--warning=no-file-ignored",
        "--no-unquote",
        "--",
    ]);
    command.arg(name);
    command
}

/// Creates the private directory `staging`, and returns the command that extracts its standard input there.
pub(super) fn unpack(staging: &Path) -> io::Result<Command> {
    create_private(staging).map_err(|error| error_at(staging, &error))?;
    let mut command = archiver("--extract");
    command.current_dir(staging);
    command.args(["--same-owner", "--same-permissions", "--warning=no-timestamp"]);
    Ok(command)
}

/// Reads a tree that nothing writes to, and returns a hexadecimal digest for each aspect. The keys are meant for error
/// messages. The name of `path` itself has no effect.
pub(super) fn digest(path: &Path) -> io::Result<BTreeMap<String, String>> {
    Ok(hashes::of_tree(path)?
        .map(|(aspect, sum)| (aspect.to_owned(), format!("{sum:032x}")))
        .into())
}

fn check_programs(version: &mut Command, trial: &mut Command) -> Result<(), String> {
    const REMEDY: &str = "install the package tar of your distribution";
    let run = |command: &mut Command| {
        command.output().map_err(|error| format!("`tar` can't be run ({error}); {REMEDY}"))
    };
    if !run(version)?.stdout.starts_with(b"tar (GNU tar)") {
        return Err(format!("`tar` is not GNU tar; {REMEDY}"));
    }
    // A tar that was built without extended attributes accepts the options, and only warns.
    let trial = run(trial)?;
    if trial.status.success() && trial.stderr.is_empty() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&trial.stderr);
    let reason = stderr.lines().next().map_or_else(|| trial.status.to_string(), str::to_owned);
    Err(format!("`tar` can't copy extended attributes ({reason}); {REMEDY}"))
}

/// ACLs are copied as extended attributes, which contain numeric IDs. With `--acls`, tar 1.34 stores the names of users
/// despite `--numeric-owner`, and a name may have another ID on the target.
fn archiver(operation: &str) -> Command {
    let mut command = tar();
    command.args([operation, "--file=-", "--numeric-owner", "--xattrs", "--xattrs-include=*"]);
    command.args(HOST_ATTRIBUTES.map(|prefix| format!("--xattrs-exclude={prefix}*")));
    command.arg(format!("--blocking-factor={RECORD_BLOCKS}"));
    command
}

fn tar() -> Command {
    let mut command = Command::new("tar");
    // In other locales, tar converts names between character sets.
    command.env("LC_ALL", "C").env_remove("TAR_OPTIONS").env_remove("POSIXLY_CORRECT");
    command
}

/// Extracted files would inherit a default ACL or the setgid bit, which the directory gets from its parent.
fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)?;
    for name in [DEFAULT_ACL, ACCESS_ACL] {
        match rustix::fs::lremovexattr(directory, name) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    fs::set_permissions(directory, Permissions::from_mode(0o700))
}

/// The number of blocks would be too low on a file system that compresses. If the holes can't be found, for example
/// because the service holds a lease on the file, the whole size counts.
fn data_bytes(entry: &Entry<'_>, stat: &Stat) -> u64 {
    let size = stat.st_size.cast_unsigned();
    let without_holes = || -> io::Result<u64> {
        let file = entry.open()?;
        let (mut bytes, mut offset) = (0, 0);
        while let Some(data) = next_data(&file, offset..size)? {
            bytes += data.end - data.start;
            offset = data.end;
        }
        Ok(bytes)
    };
    if may_have_holes(stat) { without_holes().unwrap_or(size) } else { size }
}

/// Tar looks for holes under the same condition.
fn may_have_holes(stat: &Stat) -> bool {
    i128::from(stat.st_blocks) * 512 < i128::from(stat.st_size)
}

/// Returns the first part of `range` that is not a hole. The part is never empty.
fn next_data(file: &File, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
    let start = match rustix::fs::seek(file, SeekFrom::Data(range.start)) {
        Ok(start) if start < range.end => start,
        Ok(_) | Err(Errno::NXIO) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let end = rustix::fs::seek(file, SeekFrom::Hole(start))?;
    Ok(Some(start..end.clamp(start + 1, range.end)))
}
