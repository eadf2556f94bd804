//! Finds the installed `netnode-tunnel`, and checks that the host could run it.

use std::{
    env,
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use netnode_tunnel_control::PROGRAM;
use nix::errno::Errno;

pub(super) struct Program {
    pub(super) path: PathBuf,
    /// Changes whenever the file is replaced.
    pub(super) build: String,
}

/// # Errors
/// [`io::ErrorKind::Unsupported`] if the host has no usable TUN device, and [`io::ErrorKind::NotFound`] if the
/// program is not installed.
pub(in crate::linux::wireguard) fn check_requirements() -> io::Result<()> {
    let device = File::options().read(true).write(true).open("/dev/net/tun");
    device.map_err(|_| io::ErrorKind::Unsupported)?;
    Program::find().map(drop)
}

impl Program {
    /// Looks beside the running program, and then in the absolute directories of `$PATH`.
    pub(super) fn find() -> io::Result<Self> {
        // After an upgrade, the kernel appends " (deleted)" only to the file's name.
        let running = env::current_exe().unwrap_or_default();
        let own = running.parent();
        let search_path = env::var_os("PATH").unwrap_or_default();
        let directories = own.map(Path::to_owned).into_iter().chain(env::split_paths(&search_path));
        let mut found = directories.filter(|it| it.is_absolute()).filter_map(|it| Self::at(&it));
        found.next().ok_or_else(|| Errno::ENOENT.into())
    }

    fn at(directory: &Path) -> Option<Self> {
        let path = directory.join(PROGRAM);
        let file = path.metadata().ok().filter(|it| it.is_file() && it.mode() & 0o111 != 0)?;
        let build = format!("{}-{}-{}.{}", file.ino(), file.len(), file.mtime(), file.mtime_nsec());
        Some(Self { path, build })
    }
}
