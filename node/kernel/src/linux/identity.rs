//! Identifies network namespaces, to detect when a path refers to a different namespace than before.
//!
//! The kernel reuses a namespace's inode as soon as it is freed, so one side of an inode comparison must be
//! held open. A namespace's cookie is unique until the next boot.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsFd,
        unix::{fs::MetadataExt, net::UnixDatagram},
    },
    sync::OnceLock,
};

use netnode_plan::host::links::{HOST, Identity};
use nix::{
    getsockopt_impl,
    libc::{self, c_int},
    sockopt_impl,
    sys::socket::getsockopt,
};

use super::{
    namespace::inside,
    read::{self, MarkedLink},
};

/// The namespace of the main thread, which never leaves the namespace that the process started in.
const HOST_NETNS: &str = "/proc/self/ns/net";
/// The file that contains the kernel's random per-boot ID.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// `SO_NETNS_COOKIE`, since Linux 5.14.
const SO_NETNS_COOKIE: c_int = 71;

sockopt_impl!(
    /// The cookie of a socket's network namespace.
    NamespaceCookie,
    GetOnly,
    libc::SOL_SOCKET,
    SO_NETNS_COOKIE,
    u64
);

/// The cookie of a socket's network namespace; `None` where the kernel is too old to have cookies.
pub(super) fn namespace_cookie(socket: &impl AsFd) -> Option<u64> {
    getsockopt(socket, NamespaceCookie).ok()
}

/// Device and inode of a namespace. Equal ids mean the same namespace as long as one of the two is held open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamespaceId {
    device: u64,
    inode: u64,
}

impl NamespaceId {
    /// Identifies the namespace that a path currently refers to.
    pub(super) fn at(path: &str) -> io::Result<Self> {
        fs::metadata(path).map(|found| Self::of(&found))
    }

    pub(super) fn of(found: &fs::Metadata) -> Self {
        Self { device: found.dev(), inode: found.ino() }
    }

    /// Combines the device and inode into one number, for use as a per-namespace seed.
    pub fn seed(self) -> u64 {
        self.inode ^ self.device.rotate_left(u64::BITS / 2)
    }
}

/// A network namespace, kept alive by an open file.
#[derive(Debug)]
pub struct Namespace {
    pub(super) file: File,
    id: NamespaceId,
    /// Cached, because reading the cookie spawns a thread.
    cookie: OnceLock<Option<u64>>,
    /// Whether the sandbox's path is mounted only in another process's mount namespace, so that netnode sees just an
    /// empty mount point there.
    pub(super) is_mounted_elsewhere: bool,
}

impl Namespace {
    /// Opens the namespace at a path, or the host's namespace for [`HOST`].
    ///
    /// # Errors
    /// The path doesn't exist or is not a namespace.
    pub fn open(path: &str) -> io::Result<Self> {
        let file = File::open(if path == HOST { HOST_NETNS } else { path })?;
        let id = NamespaceId::of(&file.metadata()?);
        if id.device == NamespaceId::at(HOST_NETNS)?.device {
            Ok(Self { file, id, cookie: OnceLock::new(), is_mounted_elsewhere: false })
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "not a network namespace"))
        }
    }

    /// An ID that is unique while the namespace is open.
    pub fn id(&self) -> NamespaceId {
        self.id
    }

    /// Whether this is the host's namespace.
    pub fn is_hosts(&self) -> bool {
        NamespaceId::at(HOST_NETNS).is_ok_and(|own| own == self.id)
    }

    /// Returns an identifier for the namespace that stays valid across daemon restarts, or `None` if the kernel has no
    /// namespace cookies.
    pub fn identity(&self) -> Option<Identity> {
        let boot = fs::read_to_string(BOOT_ID_PATH).ok()?.trim().to_owned();
        Some(Identity { boot, cookie: self.cookie().ok()?? })
    }

    /// Returns the namespace cookie, or `None` before Linux 5.14.
    pub(super) fn cookie(&self) -> io::Result<Option<u64>> {
        if let Some(cookie) = self.cookie.get() {
            return Ok(*cookie);
        }
        let there = inside(&self.file, UnixDatagram::unbound)??;
        Ok(*self.cookie.get_or_init(|| namespace_cookie(&there)))
    }

    /// Lists the links that netnode created in this namespace.
    ///
    /// # Errors
    /// The links can't be read.
    pub fn marked_links(&self) -> io::Result<Vec<MarkedLink>> {
        read::marked_links(&self.file)
    }

    /// Whether a path refers to this namespace. Returns true on transient errors.
    pub(super) fn is_at(&self, path: &str) -> bool {
        match NamespaceId::at(path) {
            Ok(found) => found == self.id,
            Err(error) => {
                let nowhere = [libc::ENOENT, libc::ENOTDIR, libc::ESRCH];
                !error.raw_os_error().is_some_and(|code| nowhere.contains(&code))
            }
        }
    }
}
