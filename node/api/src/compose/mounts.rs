//! Classifies the mounts of a container. `netdbctl compose place` and the Docker plugin both use these rules, so that
//! they agree on which services keep data.

use std::{os::unix::fs::FileTypeExt, path::Path};

/// The system files and directories that every host has.
const SYSTEM_PATHS: [&str; 16] = [
    "/dev",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/ssl/certs",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run/dbus",
    "/run/netnode",
    "/run/udev",
    "/sys",
];
/// The types of volumes that several hosts can mount.
const NETWORK_FILE_SYSTEMS: [&str; 7] =
    ["ceph", "cifs", "fuse.sshfs", "glusterfs", "nfs", "nfs4", "smb3"];
/// The length of the hexadecimal name that Docker gives an anonymous volume.
const ANONYMOUS_NAME_LEN: usize = 64;

/// The content of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountContent {
    /// Content that is available on every host, such as devices, the time zone or a network file system.
    Common,
    /// A socket or memory, which connects the containers of one host but doesn't outlast a reboot.
    Temporary,
    /// Data that exists on one host only.
    Data,
}

impl MountContent {
    /// Classifies a bind mount by its path on this host. Blocks the thread.
    pub fn of_bind(source: &Path) -> Self {
        let in_run = source.strip_prefix("/var/run").map(|rest| Path::new("/run").join(rest));
        let path = in_run.as_deref().unwrap_or(source);
        if SYSTEM_PATHS.iter().any(|it| path.starts_with(it))
            || ["/run", "/run/docker.sock"].map(Path::new).contains(&path)
        {
            return Self::Common;
        }
        match source.metadata().map(|it| it.file_type()) {
            Ok(kind) if kind.is_block_device() || kind.is_char_device() => Self::Common,
            Ok(kind) if kind.is_socket() || kind.is_fifo() => Self::Temporary,
            _ => Self::Data,
        }
    }

    /// Classifies a volume by its driver, and by the driver option `type`.
    pub fn of_volume(driver: &str, file_system: Option<&str>) -> Self {
        match (driver, file_system) {
            ("" | "local", Some("tmpfs")) => Self::Temporary,
            ("" | "local", kind) if kind.is_none_or(|it| !NETWORK_FILE_SYSTEMS.contains(&it)) => {
                Self::Data
            }
            _ => Self::Common,
        }
    }
}

/// Whether Docker has generated the name of a volume.
pub fn is_anonymous_volume(name: &str) -> bool {
    name.len() == ANONYMOUS_NAME_LEN && name.bytes().all(|it| it.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::{MountContent::*, *};

    #[test]
    fn every_bind_mount_is_data_except_for_sockets_devices_and_system_files() {
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        let (socket, device) = (directory.path().join("php"), directory.path().join("null"));
        let _listener = UnixListener::bind(&socket).unwrap();
        std::os::unix::fs::symlink("/dev/null", &device).unwrap();
        assert_eq!([&socket, &device].map(|it| MountContent::of_bind(it)), [Temporary, Common]);
        for (source, content) in [
            ("/etc/komodo/stacks/shop/data", Data),
            ("/run/media/ssd/shop", Data),
            ("/srv/shop/acme.json", Data),
            ("/srv/shop/missing.sock", Data),
            ("/etc/localtime", Common),
            ("/var/run/docker.sock", Common),
            ("/var/run", Common),
        ] {
            assert_eq!(MountContent::of_bind(Path::new(source)), content, "{source}");
        }
    }

    #[test]
    fn network_volumes_and_the_volumes_of_plugins_are_no_data() {
        let all = [("local", None), ("", Some("none")), ("local", Some("nfs")), ("rclone", None)];
        let found = all.map(|(driver, kind)| MountContent::of_volume(driver, kind));
        assert_eq!(found, [Data, Data, Common, Common]);
    }
}
