//! Binds the control socket. The file appears with its final mode and group, and replaces a stale socket but
//! never a socket in use.

use std::{
    fs, io,
    os::unix::{
        fs::{FileTypeExt, PermissionsExt},
        net::{SocketAddr, UnixListener as StdListener},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use netnode_api::{files::SocketFile, start_failure::StartFailure};
use nix::unistd::{Gid, chown};
use tokio::{
    net::{UnixListener, UnixStream},
    time::timeout,
};

use crate::settings::{UnknownGroup, find_group};

/// The socket's file mode: read and write access for the owner and group.
const SOCKET_MODE: u32 = 0o660;

/// The timeout for connecting to an existing socket. After a timeout, the socket counts as in use.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A failure to bind the control socket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SocketError {
    #[error(
        "control socket {} is already in use by {}; stop that process, or choose a different path \
         with --socket",
        path.display(), describe_owner(*pid)
    )]
    InUse { path: PathBuf, pid: Option<i32> },
    #[error("{} exists and is not a socket; choose a different path with --socket, or remove the file", .0.display())]
    NotASocket(PathBuf),
    #[error("control socket directory {} does not exist; create it, or choose a different path with --socket", .0.display())]
    NoDirectory(PathBuf),
    /// The path leaves no room for a process ID within the system's limit.
    #[error("control socket path {} is too long; choose a path of at most 99 bytes with --socket", .0.display())]
    TooLong(PathBuf),
    #[error(transparent)]
    UnknownGroup(#[from] UnknownGroup),
    #[error("failed to change the group of control socket {} to {group}: {error}", path.display())]
    Group { path: PathBuf, group: String, error: nix::Error },
    #[error("failed to {operation} control socket {}: {error}", path.display())]
    Io { operation: &'static str, path: PathBuf, error: io::Error },
}

fn describe_owner(pid: Option<i32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}

/// A listening socket that removes its file when dropped.
#[derive(Debug)]
pub(crate) struct ControlSocket {
    /// Declared first, so that the file is removed before the listener closes.
    _file: SocketFile,
    pub(super) listener: UnixListener,
}

impl ControlSocket {
    /// Listens at `path`.
    pub(crate) async fn bind(path: &Path, group: Option<&str>) -> Result<Self, SocketError> {
        let gid = group.map(str::to_owned).zip(group.map(find_group).transpose()?);
        check_available(path).await?;
        StartFailure::remove(path);
        // Bind under a temporary name, so that the mode and group are set before clients can find the socket.
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{}", std::process::id()));
        let temporary = PathBuf::from(name);
        if SocketAddr::from_pathname(&temporary).is_err() {
            return Err(SocketError::TooLong(path.to_owned()));
        }
        // Remove any temporary socket file left by an earlier process with the same PID, which was killed before it
        // could rename the file.
        let _ = fs::remove_file(&temporary);
        let bound = Self::bind_as(&temporary, path, gid);
        if bound.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        bound
    }

    fn bind_as(
        temporary: &Path,
        path: &Path,
        group: Option<(String, Gid)>,
    ) -> Result<Self, SocketError> {
        let io =
            |operation| move |error| SocketError::Io { operation, path: path.to_owned(), error };
        let listener = StdListener::bind(temporary).map_err(io("create"))?;
        let mode = fs::Permissions::from_mode(SOCKET_MODE);
        fs::set_permissions(temporary, mode).map_err(io("set the permissions of"))?;
        if let Some((group, gid)) = group {
            let refused =
                |error| SocketError::Group { path: path.to_owned(), group: group.clone(), error };
            chown(temporary, None, Some(gid)).map_err(refused)?;
        }
        listener.set_nonblocking(true).map_err(io("configure"))?;
        let listener = UnixListener::from_std(listener).map_err(io("listen on"))?;
        let metadata = fs::symlink_metadata(temporary).map_err(io("create"))?;
        fs::rename(temporary, path).map_err(io("rename the temporary socket to"))?;
        Ok(Self { _file: SocketFile { path: path.to_owned(), metadata }, listener })
    }
}

/// Checks that the path is unused or holds a stale socket.
async fn check_available(path: &Path) -> Result<(), SocketError> {
    let io = |operation| move |error| SocketError::Io { operation, path: path.to_owned(), error };
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent.filter(|parent| !parent.exists()) {
        return Err(SocketError::NoDirectory(parent.to_owned()));
    }
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io("inspect")(error)),
        Ok(found) if !found.file_type().is_socket() => {
            return Err(SocketError::NotASocket(path.to_owned()));
        }
        Ok(_) => {}
    }
    match timeout(PROBE_TIMEOUT, UnixStream::connect(path)).await {
        // A stale socket: the new one replaces it.
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        // The file was removed after the check above.
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(Err(error)) => Err(io("connect to the existing")(error)),
        Ok(Ok(stream)) => {
            let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
            Err(SocketError::InUse { path: path.to_owned(), pid })
        }
        Err(_) => Err(SocketError::InUse { path: path.to_owned(), pid: None }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn refused(path: &Path, group: Option<&str>) -> String {
        ControlSocket::bind(path, group).await.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn socket_file_has_the_right_mode_and_is_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let gid = Gid::current().to_string();
        let socket = ControlSocket::bind(&path, Some(&gid)).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, SOCKET_MODE);
        drop(socket);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_but_a_live_socket_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        // Create a stale socket file: the standard library's listener doesn't delete its file when it is dropped.
        drop(StdListener::bind(&path).unwrap());
        let socket = ControlSocket::bind(&path, None).await.unwrap();
        let error = refused(&path, None).await;
        let expected = format!(
            "control socket {} is already in use by process {}",
            path.display(),
            std::process::id()
        );
        assert!(error.starts_with(&expected), "{error}");
        assert!(UnixStream::connect(&path).await.is_ok());
        drop(socket);
    }

    #[tokio::test]
    async fn dropping_the_control_socket_does_not_delete_another_listeners_file_at_the_same_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let socket = ControlSocket::bind(&path, None).await.unwrap();
        fs::remove_file(&path).unwrap();
        let other = StdListener::bind(&path).unwrap();
        drop(socket);
        assert!(path.exists());
        drop(other);
    }

    #[tokio::test]
    async fn bind_errors_explain_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();
        assert!(refused(&file, None).await.contains("is not a socket"));
        assert_eq!(fs::read(&file).unwrap(), b"x");
        let missing = dir.path().join("none/s");
        assert!(refused(&missing, None).await.contains("none does not exist"));
        let long = dir.path().join("x".repeat(120));
        assert!(refused(&long, None).await.contains("too long"));
        let error = refused(&dir.path().join("s"), Some("no-such-group")).await;
        assert!(error.contains("group no-such-group does not exist"), "{error}");
    }
}
