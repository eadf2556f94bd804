//! Reads the names on Podman's own networks, for containers that are also on a netnode network.
//!
//! netavark writes them to one file per network for aardvark-dns, before a container starts or is connected. The format
//! is described in aardvark-dns's `config.md`. This module never writes to those files.

use std::{
    collections::BTreeMap, fs, future::pending, io, net::IpAddr, os::fd::OwnedFd, path::Path,
};

use netnode_plan::host::planner::Local;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;

const RUN_DIRECTORY: &str = "/run/containers/networks";
const DIRECTORY: &str = "/run/containers/networks/aardvark-dns";
/// The end of the file name of an internal network.
const INTERNAL_SUFFIX: &str = "%int";
/// The search domain that Podman gives to containers on its networks.
const DOMAIN_SUFFIX: &str = ".dns.podman";

/// Returns the ID of the container if the netavark plugin created the endpoint.
pub(super) fn container_id(local: &Local) -> Option<&str> {
    local.key.as_deref()?.strip_prefix("netavark:")?.split(':').nth(1)
}

/// One of Podman's networks with DNS.
#[derive(Debug, Default)]
pub(super) struct Network {
    /// The addresses of aardvark-dns.
    resolvers: Vec<IpAddr>,
    /// The servers from `podman network create --dns`.
    upstreams: Vec<IpAddr>,
    is_internal: bool,
    /// The running containers, by ID.
    members: BTreeMap<String, Member>,
}

#[derive(Debug)]
struct Member {
    addresses: Vec<IpAddr>,
    /// The container's name and aliases, in lower case.
    names: Vec<String>,
    /// The servers from `podman run --dns` and `containers.conf`.
    upstreams: Vec<IpAddr>,
}

/// Reads all networks. A missing directory means that no container is on such a network.
pub(super) fn read_networks() -> io::Result<Vec<Network>> {
    let files = match fs::read_dir(DIRECTORY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?,
    };
    // Skip unreadable files, because netavark may delete a file at any time. The PID file in this directory is
    // harmless, because it lists no containers.
    let read =
        |file: fs::DirEntry| Network::parse(&file.path(), &fs::read_to_string(file.path()).ok()?);
    let mut networks: Vec<_> = files.flatten().filter_map(read).collect();
    networks.sort_by(|one, other| one.resolvers.cmp(&other.resolvers));
    Ok(networks)
}

impl Network {
    fn parse(path: &Path, text: &str) -> Option<Self> {
        let addresses = |lists: &[&str]| {
            lists.iter().flat_map(|list| list.split(',')).filter_map(|it| it.parse().ok()).collect()
        };
        let mut lines = text.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let first = lines.next()?;
        let (resolvers, upstreams) = first.split_at_checked(1)?;
        let member = |line: Vec<&str>| {
            let [id, v4, v6, names, upstreams @ ..] = &*line else { return None };
            let names = names.split(',').map(str::to_ascii_lowercase).collect();
            let (addresses, upstreams) = (addresses(&[v4, v6]), addresses(upstreams));
            Some(((*id).to_owned(), Member { addresses, names, upstreams }))
        };
        Some(Self {
            resolvers: addresses(resolvers),
            upstreams: addresses(upstreams),
            is_internal: path.to_string_lossy().ends_with(INTERNAL_SUFFIX),
            members: lines.filter_map(member).collect(),
        })
    }
}

/// A container's view of Podman's networks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Container<'a> {
    pub(super) id: &'a str,
    pub(super) all: &'a [Network],
}

impl<'a> Container<'a> {
    /// Returns the addresses of a name, or `None` if the lookup should continue elsewhere. An unknown name under
    /// `.dns.podman` yields an empty list.
    pub(super) fn addresses(self, name: &str) -> Option<Vec<IpAddr>> {
        let short = name.strip_suffix(DOMAIN_SUFFIX);
        let has_name = |it: &&Member| it.names.iter().any(|own| own == short.unwrap_or(name));
        let found: Vec<_> =
            self.peers().filter(has_name).flat_map(|it| &it.addresses).copied().collect();
        (!found.is_empty() || (short.is_some() && self.networks().next().is_some()))
            .then_some(found)
    }

    /// The names of an address.
    pub(super) fn names(self, address: IpAddr) -> Option<&'a [String]> {
        Some(&self.peers().find(|it| it.addresses.contains(&address))?.names)
    }

    /// The addresses of aardvark-dns that Podman has put into the container's `resolv.conf`.
    pub(super) fn resolvers(self) -> Vec<IpAddr> {
        self.networks().flat_map(|network| &network.resolvers).copied().collect()
    }

    /// Returns the first non-empty list of upstream servers among the container's own, its netnode endpoints'
    /// (`of_endpoints`), and its Podman networks'.
    pub(super) fn upstreams(self, of_endpoints: Option<&'a [IpAddr]>) -> Option<&'a [IpAddr]> {
        let own = self.networks().filter_map(|it| Some(&*it.members.get(self.id)?.upstreams));
        own.chain(of_endpoints)
            .chain(self.networks().map(|it| &*it.upstreams))
            .find(|it| !it.is_empty())
    }

    /// Whether aardvark-dns would resolve external names for the container.
    pub(super) fn may_forward(self) -> bool {
        self.networks().any(|network| !network.is_internal)
    }

    fn networks(self) -> impl Iterator<Item = &'a Network> {
        self.all.iter().filter(move |network| network.members.contains_key(self.id))
    }

    fn peers(self) -> impl Iterator<Item = &'a Member> {
        self.networks().flat_map(|network| network.members.values())
    }
}

/// Signals changes to the files, so that they are read before the container's first query.
#[derive(Debug, Default)]
pub(super) struct Watcher(Option<AsyncFd<OwnedFd>>);

impl Watcher {
    /// Watches the directories that exist. Call this before each read.
    pub(super) fn arm(&mut self) -> io::Result<()> {
        #[allow(deprecated, reason = "the descriptor stays open; its successor is unsafe to call")]
        let events = match &self.0 {
            Some(events) => events,
            None => self.0.insert(AsyncFd::new(inotify::init(
                CreateFlags::CLOEXEC | CreateFlags::NONBLOCK,
            )?)?),
        };
        let written = WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO | WatchFlags::DELETE;
        for (path, flags) in [(RUN_DIRECTORY, WatchFlags::CREATE), (DIRECTORY, written)] {
            match inotify::add_watch(events, path, flags) {
                Ok(_) | Err(rustix::io::Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Waits for a change. This is cancel safe.
    pub(super) async fn changed(&self) {
        let Some(events) = &self.0 else { return pending().await };
        let Ok(mut ready) = events.readable().await else { return pending().await };
        while rustix::io::read(events, &mut [0; 4096]).is_ok() {}
        ready.clear_ready();
    }
}
