//! Reads files and opens sockets inside a container, for diagnostics.

use std::{
    fs::File,
    io::{self, Read},
    net::IpAddr,
    os::unix::fs::PermissionsExt,
};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, openat, readlinkat, statat};
use socket2::{Domain, Protocol, Socket, Type};

use super::{identity::Namespace, namespace::inside, processes::Processes};

/// Maximum number of bytes read from a file.
const MAX_FILE_BYTES: u64 = 256 * 1024;
/// Maximum number of path components, including the targets of symbolic links.
const MAX_COMPONENTS: usize = 64;

/// The root directory of a process.
#[derive(Debug)]
pub struct ProcessRoot(File);

impl ProcessRoot {
    /// Opens the root directory of any process that runs in the network namespace. If `is_contained` is set, only
    /// processes that belong to a container are considered.
    pub fn find(namespace: &Namespace, is_contained: bool) -> Option<Self> {
        let process = Processes::default().find_in(namespace, is_contained)?;
        File::open(format!("/proc/{}/root", process.pid)).ok().map(Self)
    }

    /// Reads a regular file. Symbolic links can't lead out of the root.
    pub fn read(&self, path: &str) -> Option<String> {
        let file = self.open(path)?;
        let mut bytes = Vec::new();
        file.metadata().ok().filter(std::fs::Metadata::is_file)?;
        file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Whether a file exists, and its mode doesn't let all users read it.
    pub fn is_private(&self, path: &str) -> bool {
        let metadata = self.open(path).and_then(|it| it.metadata().ok());
        metadata.is_some_and(|it| it.permissions().mode() & Mode::ROTH.bits() == 0)
    }

    /// Resolves the path one component at a time. `openat2` would do that, but systemd's `RestrictSUIDSGID` forbids it.
    fn open(&self, path: &str) -> Option<File> {
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let mut pending: Vec<String> = path.rsplit('/').map(str::to_owned).collect();
        let mut opened: Vec<File> = Vec::new();
        for _ in 0..MAX_COMPONENTS {
            let Some(name) = pending.pop() else { return opened.pop() };
            match name.as_str() {
                "" | "." => continue,
                ".." => {
                    opened.pop();
                    continue;
                }
                _ => {}
            }
            let parent = opened.last().unwrap_or(&self.0);
            let mode = statat(parent, &name, AtFlags::SYMLINK_NOFOLLOW).ok()?.st_mode;
            match FileType::from_raw_mode(mode) {
                FileType::Directory | FileType::RegularFile => {
                    opened.push(openat(parent, &name, flags, Mode::empty()).ok()?.into());
                }
                FileType::Symlink => {
                    let target = readlinkat(parent, &name, []).ok()?.into_string().ok()?;
                    if target.starts_with('/') {
                        opened.clear();
                    }
                    pending.extend(target.rsplit('/').map(str::to_owned));
                }
                _ => return None,
            }
        }
        None
    }
}

/// Reads the environment variables of a container process in the network namespace. Each variable ends with a NUL byte.
pub fn environment_in(namespace: &Namespace) -> Option<String> {
    let (process, mut bytes) = (Processes::default().find_in(namespace, true)?, Vec::new());
    File::open(format!("/proc/{}/environ", process.pid))
        .ok()?
        .take(MAX_FILE_BYTES)
        .read_to_end(&mut bytes)
        .ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Opens a non-blocking socket in a namespace, for the IP version of an address.
///
/// # Errors
/// The namespace can't be entered, or the kernel lacks the protocol.
pub fn socket_in(
    namespace: &Namespace,
    peer: IpAddr,
    kind: Type,
    protocol: Protocol,
) -> io::Result<Socket> {
    let domain = if peer.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
    inside(&namespace.file, || Socket::new(domain, kind.nonblocking(), Some(protocol)))?
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn reading_a_container_file_never_follows_symlinks_out_of_its_root_directory() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("root");
        fs::create_dir_all(root.join("etc")).unwrap();
        fs::write(outer.path().join("file"), "outside").unwrap();
        fs::write(root.join("file"), "inside").unwrap();
        for (name, target) in [("absolute", "/file"), ("up", "../../../file"), ("loop", "loop")] {
            symlink(target, root.join("etc").join(name)).unwrap();
        }
        let root = ProcessRoot(File::open(root).unwrap());
        for path in ["/file", "/etc/absolute", "/etc/up"] {
            assert_eq!(root.read(path).as_deref(), Some("inside"), "{path}");
        }
        for path in ["/etc/loop", "/etc", "/missing"] {
            assert_eq!(root.read(path), None, "{path}");
        }
    }
}
