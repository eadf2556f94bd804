//! Subscribes to netlink notifications. The reconciler uses them to repair changes by other programs
//! immediately, and planning uses them to follow the host's links, addresses and routing rules.
//!
//! A notification only triggers a read of the current state. A socket keeps its namespace alive, so sockets
//! in a sandbox are closed soon after the sandbox terminates.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::{
        fd::{AsRawFd, OwnedFd, RawFd},
        unix::fs::MetadataExt,
    },
    time::Duration,
};

use netnode_plan::host::links::Netns;
use nix::{
    errno::Errno,
    sys::{
        epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
        socket::{
            self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind,
            recv, setsockopt, sockopt,
        },
    },
};
use tokio::{
    io::unix::AsyncFd,
    time::{Instant, sleep_until},
};

use super::{
    filter,
    links::RawLink,
    namespace::{Namespaces, inside},
    policy,
    removals::Removals,
    socket::{Socket, split},
};

/// `NFNLGRP_NFTABLES` as a bit.
const FILTERS: u32 = 1 << (7 - 1);
/// `RTNLGRP_IPV4_RULE` and `RTNLGRP_IPV6_RULE`.
const ROUTING: u32 = 1 << (8 - 1) | 1 << (19 - 1);
/// `RTNLGRP_LINK`, `RTNLGRP_IPV4_IFADDR` and `RTNLGRP_IPV6_IFADDR`.
const ADDRESSES: u32 = 1 | 1 << (5 - 1) | 1 << (9 - 1);
/// `RTNLGRP_IPV4_ROUTE` and `RTNLGRP_IPV6_ROUTE`.
const ROUTES: u32 = 1 << (7 - 1) | 1 << (11 - 1);
/// Buffer for one notification; the beginning of a longer one is enough.
const ROOM: usize = 64 * 1024;
/// Receive buffer size in bytes. On overflow, the kernel reports that it dropped notifications.
const QUEUE: usize = 1024 * 1024;
/// Interval between checks for terminated sandboxes.
const PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of events per `epoll_wait`.
const AT_ONCE: usize = 64;
/// The epoll token of the host's packet filter.
const HOST: u64 = 0;
/// The epoll token of the host's routing rules.
const RULES: u64 = 1;
/// The epoll token of the host's links, with their addresses and routes.
const LINKS: u64 = 2;

/// A subscription to notifications in one namespace.
#[derive(Debug)]
struct Notices {
    fd: OwnedFd,
    /// Whether a message of this type is about our tables or rules.
    is_ours: fn(u16, &[u8]) -> bool,
}

/// A sandbox with open sockets.
#[derive(Debug)]
struct Watched {
    token: u64,
    /// The inode of its namespace: unique as long as a socket here is open.
    namespace: u64,
    notices: Option<Notices>,
    /// The socket for ruleset edits. It stays open, because closing it blocks until the kernel has freed the
    /// old rules, which takes much longer than the edit.
    socket: Socket,
}

/// The reconciler's subscriptions for the host and all sandboxes.
#[derive(Debug)]
pub(super) struct Watches {
    epoll: Epoll,
    /// `None` if the kernel has no packet filter.
    host: Option<Notices>,
    /// `None` if the kernel has no routing rules.
    rules: Option<Notices>,
    links: Option<Notices>,
    removals: Removals,
    sandboxes: BTreeMap<String, Watched>,
    next: u64,
    /// The time of the last check for terminated sandboxes.
    looked: Instant,
}

impl Watches {
    /// Subscribes to notifications about the host.
    pub(super) fn new(host: &File) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let rules = inside(host, Notices::of_rules).flatten().ok();
        let links = inside(host, Notices::of_links).flatten().ok();
        let host = inside(host, Notices::of_filter).flatten().ok();
        for (token, notices) in [(HOST, &host), (RULES, &rules), (LINKS, &links)] {
            if let Some(Notices { fd, .. }) = notices {
                epoll.add(fd, EpollEvent::new(EpollFlags::EPOLLIN, token))?;
            }
        }
        let (sandboxes, next, looked) = (BTreeMap::new(), LINKS + 1, Instant::now());
        Ok(Self {
            epoll,
            host,
            rules,
            links,
            removals: Removals::default(),
            sandboxes,
            next,
            looked,
        })
    }

    /// Discards notifications about the host's packet filter, which is read next.
    pub(super) fn begin_filter(&self) {
        self.host.iter().for_each(Notices::forget);
    }

    /// Discards notifications about the host's routing rules, which are read next.
    pub(super) fn begin_rules(&self) {
        self.rules.iter().for_each(Notices::forget);
    }

    /// Discards notifications about the host's links, which are read next.
    pub(super) fn begin_links(&self) {
        self.links.iter().for_each(Notices::forget);
    }

    /// Sets the indexes of our links in the host's namespace.
    pub(super) fn handle_links(&mut self, ours: impl Iterator<Item = u32>) {
        self.removals = Removals::new(ours.collect());
    }

    /// Subscribes to notifications about a sandbox's packet filter, and discards earlier ones. If that fails, only the
    /// periodic comparison finds changes.
    pub(super) fn add(&mut self, path: &str, namespaces: &Namespaces) {
        let Ok(there) = namespaces.open(&Netns::Sandbox(path.to_owned())) else {
            self.sandboxes.remove(path);
            return;
        };
        let before = self.sandboxes.remove(path).filter(|watched| watched.is_of(&there));
        let Some(mut watched) = before.or_else(|| self.open(&there)) else { return };
        match &watched.notices {
            Some(notices) => notices.forget(),
            None => watched.notices = self.listen(&there, watched.token),
        }
        self.sandboxes.insert(path.to_owned(), watched);
    }

    fn open(&mut self, there: &File) -> Option<Watched> {
        let namespace = there.metadata().ok()?.ino();
        let socket = inside(there, Socket::netfilter).flatten().ok()?;
        let token = self.next;
        self.next += 1;
        Some(Watched { token, namespace, notices: None, socket })
    }

    fn listen(&self, there: &File, token: u64) -> Option<Notices> {
        let notices = inside(there, Notices::of_filter).flatten().ok()?;
        self.epoll.add(&notices.fd, EpollEvent::new(EpollFlags::EPOLLIN, token)).ok()?;
        Some(notices)
    }

    /// Unsubscribes from a sandbox until it is added again.
    pub(super) fn mute(&mut self, path: &str) {
        if let Some(watched) = self.sandboxes.get_mut(path) {
            watched.notices = None;
        }
    }

    /// The socket that edits a sandbox's packet filter, if its path still leads to the same namespace.
    pub(super) fn socket(&mut self, at: &Netns, there: &File) -> Option<&mut Socket> {
        let Netns::Sandbox(path) = at else { return None };
        let watched = self.sandboxes.get_mut(path).filter(|watched| watched.is_of(there))?;
        Some(&mut watched.socket)
    }

    /// Closes the sockets in sandboxes that have ended.
    pub(super) fn close_ended(&mut self, namespaces: &Namespaces) {
        self.looked = Instant::now();
        self.sandboxes.retain(|path, watched| {
            let there = namespaces.open(&Netns::Sandbox(path.clone()));
            there.is_ok_and(|there| watched.is_of(&there))
        });
    }

    /// Waits until one of our tables or routing rules changes, or one of our host links loses an address or
    /// route.
    ///
    /// # Errors
    /// Polling the sockets failed.
    pub(super) async fn changed_by_others(&mut self, namespaces: &Namespaces) -> io::Result<()> {
        #[allow(
            deprecated,
            reason = "what is owned here stays open; its successor is unsafe to call"
        )]
        let ready = AsyncFd::new(self.epoll.0.try_clone()?)?;
        loop {
            tokio::select! {
                told = ready.readable() => {
                    let mut told = told?;
                    if self.is_told()? {
                        return Ok(());
                    }
                    told.clear_ready();
                }
                () = sleep_until(self.looked + PERIOD) => self.close_ended(namespaces),
            }
        }
    }

    /// Drains pending notifications, and returns whether any concerns our objects.
    fn is_told(&mut self) -> io::Result<bool> {
        let mut told = [EpollEvent::empty(); AT_ONCE];
        loop {
            let count = self.epoll.wait(&mut told, EpollTimeout::ZERO)?;
            let mut is_ours = false;
            for event in told.iter().take(count) {
                is_ours |= self.notices(event.data()).is_some_and(Notices::about_ours);
            }
            if let Some(links) = &self.links {
                // Dropped notifications are left to the periodic comparison: a router has floods of them.
                links.take(|told| self.removals.handle(told.unwrap_or_default()));
                is_ours |= self.removals.take_harmed();
            }
            if is_ours || count == 0 {
                return Ok(is_ours);
            }
        }
    }

    fn notices(&self, token: u64) -> Option<&Notices> {
        match token {
            HOST => return self.host.as_ref(),
            RULES => return self.rules.as_ref(),
            _ => {}
        }
        self.sandboxes.values().find(|watched| watched.token == token)?.notices.as_ref()
    }
}

/// Reports changes to the host's links, addresses and routing rules.
#[derive(Debug)]
pub struct HostChanges(AsyncFd<Notices>);

impl HostChanges {
    /// Subscribes to the kernel's notifications.
    ///
    /// # Errors
    /// The netlink socket can't be opened.
    pub fn new() -> io::Result<Self> {
        // `self`, not `thread-self`: the process's main thread never leaves its namespace.
        let host = File::open("/proc/self/ns/net")?;
        let open =
            || Notices::open(SockProtocol::NetlinkRoute, ADDRESSES | ROUTING, is_not_our_link);
        #[allow(
            deprecated,
            reason = "what is owned here stays open; its successor is unsafe to call"
        )]
        let changes = AsyncFd::new(inside(&host, open)??)?;
        Ok(Self(changes))
    }

    /// Waits for a change. Pending changes are coalesced.
    ///
    /// # Errors
    /// Polling the socket failed.
    pub async fn next(&self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            let is_change = self.0.get_ref().about_ours();
            ready.clear_ready();
            if is_change {
                return Ok(());
            }
        }
    }
}

/// Filters out notifications about our own links. Otherwise each attach would trigger a dump of all links,
/// which delays the next attach.
fn is_not_our_link(kind: u16, message: &[u8]) -> bool {
    let link = message.get(super::socket::HEADER..).map(RawLink::of);
    let is_link = matches!(kind, nix::libc::RTM_NEWLINK | nix::libc::RTM_DELLINK);
    !(is_link && link.is_some_and(|link| link.is_bridge_port_notice() || link.mark().is_some()))
}

impl AsRawFd for Notices {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl Watched {
    fn is_of(&self, there: &File) -> bool {
        there.metadata().is_ok_and(|file| file.ino() == self.namespace)
    }
}

impl Notices {
    fn of_filter() -> io::Result<Self> {
        Self::open(SockProtocol::NetlinkNetFilter, FILTERS, filter::is_about_ours)
    }

    fn of_links() -> io::Result<Self> {
        Self::open(SockProtocol::NetlinkRoute, ADDRESSES | ROUTES, |_, _| false)
    }

    fn of_rules() -> io::Result<Self> {
        Self::open(SockProtocol::NetlinkRoute, ROUTING, policy::is_about_ours)
    }

    fn open(
        protocol: SockProtocol,
        groups: u32,
        is_ours: fn(u16, &[u8]) -> bool,
    ) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket::socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
        // Exceeding the system limit requires privileges. Without them, the default size applies.
        let _ = setsockopt(&fd, sockopt::RcvBufForce, &QUEUE);
        Ok(Self { fd, is_ours })
    }

    /// Discards all pending notifications.
    fn forget(&self) {
        self.take(|_| ());
    }

    /// Drains pending notifications, and returns whether any passes the subscription's filter.
    fn about_ours(&self) -> bool {
        let mut about_ours = false;
        // Assume that dropped notifications were relevant.
        self.take(|told| about_ours |= told.is_none_or(|told| self.is_about_ours(told)));
        about_ours
    }

    fn is_about_ours(&self, mut bytes: &[u8]) -> bool {
        while let Some((header, message, rest)) = split(bytes) {
            if (self.is_ours)(header.message_type, message) {
                return true;
            }
            bytes = rest;
        }
        false
    }

    fn take(&self, mut take: impl FnMut(Option<&[u8]>)) {
        let mut buffer = vec![0; ROOM];
        loop {
            match recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => take(buffer.get(..length)),
                // The kernel reports an overflow once, and then resumes delivery.
                Err(Errno::ENOBUFS) => take(None),
                Err(_) => return,
            }
        }
    }
}
