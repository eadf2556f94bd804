//! A container's own view, for a diagnosis: its files, and sockets in its network namespace.

use std::{
    fs::File,
    io::{self, Read},
    net::IpAddr,
};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use socket2::{Domain, Protocol, Socket, Type};

use super::{identity::Namespace, namespace::inside, processes::Processes};

/// The most bytes that are read of a file.
const MAX_FILE: u64 = 256 * 1024;

/// The root directory of a process.
#[derive(Debug)]
pub struct ProcessRoot(File);

impl ProcessRoot {
    /// The root of a process in a network namespace; `is_contained`: of one with process IDs of its own.
    pub fn find(namespace: &Namespace, is_contained: bool) -> Option<Self> {
        let process = Processes::default().find_in(namespace, is_contained)?;
        File::open(format!("/proc/{}/root", process.number)).ok().map(Self)
    }

    /// Reads a regular file. Symbolic links can't lead out of the root.
    pub fn read(&self, path: &str) -> Option<String> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let file = File::from(openat2(&self.0, path, flags, Mode::empty(), resolve).ok()?);
        let mut bytes = Vec::new();
        file.metadata().ok().filter(std::fs::Metadata::is_file)?;
        file.take(MAX_FILE).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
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
