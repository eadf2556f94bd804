//! The socket of the read-only Docker API.
//!
//! A container's mount refers to the file that existed when the container started, so that file must stay in use while
//! netnode restarts. With the package, the unit `netnode-docker.socket` holds it. Otherwise, netnode passes its own socket
//! on in the same way as the DNS sockets.

use std::{
    fs::{self, Permissions},
    io,
    os::{
        fd::AsFd,
        unix::{
            fs::{FileTypeExt, MetadataExt, PermissionsExt},
            net::UnixListener,
        },
    },
    path::{Path, PathBuf},
};

use crate::runtime::{
    state_dir::StateEntry,
    {
        handover::{self, Claim},
        state_file::remove_file,
        systemd,
    },
};

/// The socket's file descriptor name in the systemd socket unit. If netnode opens the socket itself, it appends the
/// inode number of the socket file to this name.
const FD_NAME: &str = "docker-api";
/// Only root can reach the socket through its directory. A container that mounts the socket may run as any user.
const DIRECTORY_MODE: u32 = 0o700;
const SOCKET_MODE: u32 = 0o666;

/// The listening socket. Its file is never removed.
#[derive(Debug)]
pub(crate) struct ApiSocket {
    listener: UnixListener,
    /// The file descriptor name under which the socket is handed over to the next netnode process.
    name: String,
    /// The inode of the socket's file.
    inode: u64,
    handover_file: PathBuf,
}

/// The socket's path, which is `/run/netnode/docker.sock` for the control socket `/run/netnode.sock`.
pub(crate) fn path_beside(control_socket: &Path) -> PathBuf {
    let extension = if control_socket.extension().is_some() { "" } else { "d" };
    control_socket.with_extension(extension).join("docker.sock")
}

impl ApiSocket {
    /// Takes over the socket whose file is at `path`, or opens a new socket.
    pub(super) fn open(path: &Path, state_dir: &Path, claim: Claim) -> io::Result<Self> {
        let handover_file = state_dir.join(StateEntry::DockerHandover);
        let mut inherited = systemd::take_fds(|name| name.starts_with(FD_NAME));
        // If the previous process's socket can't be taken over, carry on without it. `doctor` then reports the
        // containers that still mount the old socket file.
        inherited.extend(claim.take().unwrap_or_default());
        let file = fs::symlink_metadata(path).ok().filter(|it| it.file_type().is_socket());
        let found = file.and_then(|file| {
            let own = inherited.remove_entry(&format!("{FD_NAME}-{}", file.ino()));
            let (name, mut sockets) = own.or_else(|| inherited.remove_entry(FD_NAME))?;
            Some((name, UnixListener::from(sockets.pop()?)))
        });
        for name in inherited.keys() {
            systemd::remove_stored_fds(name);
        }
        let is_at_path = |listener: &UnixListener| {
            listener.local_addr().is_ok_and(|address| address.as_pathname() == Some(path))
        };
        let (name, listener) = match found.filter(|(_, listener)| is_at_path(listener)) {
            Some(found) => found,
            None => bind(path)?,
        };
        listener.set_nonblocking(true)?;
        Ok(Self { listener, name, inode: fs::metadata(path)?.ino(), handover_file })
    }

    /// Whether the file at `path` still leads to this socket. Restarting the socket unit replaces the file.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|file| file.ino() == self.inode)
    }

    /// Returns a handle for accepting connections. After it is dropped, new clients wait for the next process.
    pub(crate) fn listen(&self) -> io::Result<tokio::net::UnixListener> {
        tokio::net::UnixListener::from_std(self.listener.try_clone()?)
    }

    /// Keeps the socket open for the next process, on a host without a service manager. Blocks the thread.
    pub(crate) fn hand_over(&self) -> io::Result<()> {
        if systemd::is_managed() {
            return Ok(());
        }
        let sockets = [(self.name.clone(), vec![self.listener.try_clone()?.into()])];
        handover::save(&self.handover_file, &sockets.into())
    }
}

/// Opens a new socket, and stores it with the service manager. Returns it with its name.
fn bind(path: &Path) -> io::Result<(String, UnixListener)> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, Permissions::from_mode(DIRECTORY_MODE))?;
    }
    // Remove whatever is at the path. It may be a directory, which Docker creates if a container mounts the path before
    // the socket exists.
    if path.is_dir() { fs::remove_dir(path) } else { remove_file(path) }?;
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(SOCKET_MODE))?;
    let name = format!("{FD_NAME}-{}", fs::metadata(path)?.ino());
    systemd::store_fds(&name, &[listener.as_fd()]);
    Ok((name, listener))
}
