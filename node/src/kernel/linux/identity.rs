//! Identities of network namespaces: whether a path still leads to the same one.
//!
//! The kernel reuses the inode of a namespace as soon as nothing holds it open, so inodes are only compared with that
//! of an open one. The cookie of a namespace is unique until the next boot.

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

/// The namespace that this process was started in: none of its threads stays elsewhere, least of all the main one.
const OWN: &str = "/proc/self/ns/net";
/// A random id, new at each boot.
const BOOT: &str = "/proc/sys/kernel/random/boot_id";
/// `SO_NETNS_COOKIE`, since Linux 5.14.
const COOKIE: c_int = 71;

sockopt_impl!(
    /// The cookie of a socket's network namespace.
    NamespaceCookie,
    GetOnly,
    libc::SOL_SOCKET,
    COOKIE,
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
    /// The namespace that a path leads to now.
    pub(super) fn at(path: &str) -> io::Result<Self> {
        fs::metadata(path).map(|found| Self::of(&found))
    }

    pub(super) fn of(found: &fs::Metadata) -> Self {
        Self { device: found.dev(), inode: found.ino() }
    }

    /// A number that differs from namespace to namespace.
    pub fn seed(self) -> u64 {
        self.inode ^ self.device.rotate_left(u64::BITS / 2)
    }
}

/// A network namespace, kept alive by an open file.
#[derive(Debug)]
pub struct Namespace {
    pub(super) file: File,
    id: NamespaceId,
    /// Kept once it was read, which takes a thread.
    cookie: OnceLock<Option<u64>>,
}

impl Namespace {
    /// Opens the namespace that a path leads to now; [`HOST`] is the host's own.
    ///
    /// # Errors
    /// The path leads nowhere, or to something else than a namespace.
    pub fn open(path: &str) -> io::Result<Self> {
        let file = File::open(if path == HOST { OWN } else { path })?;
        let id = NamespaceId::of(&file.metadata()?);
        if id.device == NamespaceId::at(OWN)?.device {
            Ok(Self { file, id, cookie: OnceLock::new() })
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "not a network namespace"))
        }
    }

    /// Its device and inode.
    pub fn id(&self) -> NamespaceId {
        self.id
    }

    /// Whether it is the host's own.
    pub fn is_hosts(&self) -> bool {
        NamespaceId::at(OWN).is_ok_and(|own| own == self.id)
    }

    /// Recognizes the namespace after a restart of the daemon; `None` where the kernel is too old to have cookies.
    pub fn identity(&self) -> Option<Identity> {
        let boot = fs::read_to_string(BOOT).ok()?.trim().to_owned();
        Some(Identity { boot, cookie: self.cookie().ok()?? })
    }

    /// Its cookie; `None` where the kernel is too old to have cookies.
    pub(super) fn cookie(&self) -> io::Result<Option<u64>> {
        if let Some(cookie) = self.cookie.get() {
            return Ok(*cookie);
        }
        let there = inside(&self.file, UnixDatagram::unbound)??;
        Ok(*self.cookie.get_or_init(|| namespace_cookie(&there)))
    }

    /// Our links in it.
    ///
    /// # Errors
    /// The links can't be read.
    pub fn marked_links(&self) -> io::Result<Vec<MarkedLink>> {
        read::marked_links(&self.file)
    }

    /// Whether a path leads to this namespace. If that can't be found out just now, it still does.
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
