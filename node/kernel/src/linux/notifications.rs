//! Subscribes to netlink notifications. The reconciler uses them to repair changes by other programs
//! immediately, and planning uses them to follow the host's links, addresses and routing rules.
//!
//! A notification only triggers a read of the current state. A socket keeps its namespace alive, so sockets
//! in a sandbox are closed soon after the sandbox terminates.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::fd::{AsRawFd, OwnedFd, RawFd},
    time::Duration,
};

use netnode_plan::host::links::Netns;
use nix::sys::{
    epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
    socket::{self, AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind},
};
use rustix::{io::Errno, net::RecvFlags};
use tokio::{
    io::unix::AsyncFd,
    time::{Instant, sleep_until},
};

use super::{
    filter,
    identity::{Namespace, NamespaceId},
    links::RawLink,
    namespace::{Namespaces, inside},
    policy,
    removals::Removals,
    request_receive_buffer,
    socket::{Socket, read_datagram, split},
};
use crate::Changed;

/// `NFNLGRP_NFTABLES` as a bit.
const NFTABLES_GROUP: u32 = 1 << (7 - 1);
/// `RTNLGRP_IPV4_RULE` and `RTNLGRP_IPV6_RULE`.
const RULE_GROUPS: u32 = 1 << (8 - 1) | 1 << (19 - 1);
/// `RTNLGRP_LINK`, `RTNLGRP_IPV4_IFADDR` and `RTNLGRP_IPV6_IFADDR`.
const LINK_AND_ADDRESS_GROUPS: u32 = 1 | 1 << (5 - 1) | 1 << (9 - 1);
/// `RTNLGRP_IPV4_ROUTE` and `RTNLGRP_IPV6_ROUTE`.
const ROUTE_GROUPS: u32 = 1 << (7 - 1) | 1 << (11 - 1);
/// Receive buffer size in bytes. On overflow, the kernel reports that it dropped notifications.
const SOCKET_BUFFER_BYTES: usize = 1024 * 1024;
/// Interval between checks for terminated sandboxes.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of events per `epoll_wait`.
const MAX_EVENTS: usize = 64;
/// The epoll token of the host's packet filter.
const NFTABLES_TOKEN: u64 = 0;
/// The epoll token of the host's routing rules.
const RULES_TOKEN: u64 = 1;
/// The epoll token of the host's links, with their addresses and routes.
const LINKS_TOKEN: u64 = 2;

/// A subscription to notifications in one namespace.
#[derive(Debug)]
struct Subscription {
    fd: OwnedFd,
    /// Whether a message of this type is about our tables or rules.
    is_ours: fn(u16, &[u8]) -> bool,
}

/// The netfilter sockets that are kept open in a sandbox or in a network's namespace.
#[derive(Debug)]
struct WatchedNamespace {
    token: u64,
    /// The namespace's ID, which is not reused while these sockets are open.
    namespace: NamespaceId,
    subscription: Option<Subscription>,
    /// The socket for ruleset edits. It stays open, because closing it blocks until the kernel has freed the
    /// old rules, which takes much longer than the edit.
    socket: Socket,
}

/// The reconciler's subscriptions for the host and all sandboxes.
#[derive(Debug)]
pub(super) struct Watches {
    epoll: Epoll,
    /// `None` if the kernel has no packet filter.
    host: Option<Subscription>,
    /// `None` if the kernel has no routing rules.
    rules: Option<Subscription>,
    links: Option<Subscription>,
    removals: Removals,
    watched: BTreeMap<Netns, WatchedNamespace>,
    next: u64,
    /// The time of the last check for terminated sandboxes.
    last_cleanup: Instant,
}

impl Watches {
    /// Subscribes to notifications about the host.
    pub(super) fn new(host: &File) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let rules = inside(host, Subscription::for_routing_rules).flatten().ok();
        let links = inside(host, Subscription::for_links).flatten().ok();
        let host = inside(host, Subscription::for_nftables).flatten().ok();
        for (token, subscription) in
            [(NFTABLES_TOKEN, &host), (RULES_TOKEN, &rules), (LINKS_TOKEN, &links)]
        {
            if let Some(Subscription { fd, .. }) = subscription {
                epoll.add(fd, EpollEvent::new(EpollFlags::EPOLLIN, token))?;
            }
        }
        let (watched, next, last_cleanup) = (BTreeMap::new(), LINKS_TOKEN + 1, Instant::now());
        Ok(Self {
            epoll,
            host,
            rules,
            links,
            removals: Removals::default(),
            watched,
            next,
            last_cleanup,
        })
    }

    /// Discards pending notifications about the host's packet filter. Call this just before reading the filter, because
    /// the read includes those changes.
    pub(super) fn discard_filter_events(&self) {
        self.host.iter().for_each(Subscription::discard);
    }

    /// Discards pending notifications about the host's routing rules. Call this just before reading the rules, because
    /// the read includes those changes.
    pub(super) fn discard_rule_events(&self) {
        self.rules.iter().for_each(Subscription::discard);
    }

    /// Discards pending notifications about the host's links. Call this just before reading the links, because the read
    /// includes those changes.
    pub(super) fn discard_link_events(&self) {
        self.links.iter().for_each(Subscription::discard);
    }

    /// Sets the indexes of our links in the host's namespace.
    pub(super) fn set_own_links(&mut self, ours: impl Iterator<Item = u32>) {
        self.removals = Removals::new(ours.collect());
    }

    /// Subscribes to notifications about a namespace's packet filter, and discards earlier notifications. If that
    /// fails, only the periodic comparison finds changes.
    pub(super) fn add(&mut self, at: &Netns, namespaces: &Namespaces) {
        let Ok(netns) = namespaces.open(at) else {
            self.watched.remove(at);
            return;
        };
        let before = self.watched.remove(at).filter(|watched| watched.is_in_namespace(&netns));
        let Some(mut watched) = before.or_else(|| self.open(&netns)) else { return };
        match &watched.subscription {
            Some(subscription) => subscription.discard(),
            None => watched.subscription = self.subscribe(&netns, watched.token),
        }
        self.watched.insert(at.clone(), watched);
    }

    fn open(&mut self, netns: &File) -> Option<WatchedNamespace> {
        let namespace = NamespaceId::of(&netns.metadata().ok()?);
        let socket = inside(netns, Socket::netfilter).flatten().ok()?;
        let token = self.next;
        self.next += 1;
        Some(WatchedNamespace { token, namespace, subscription: None, socket })
    }

    fn subscribe(&self, netns: &File, token: u64) -> Option<Subscription> {
        let subscription = inside(netns, Subscription::for_nftables).flatten().ok()?;
        self.epoll.add(&subscription.fd, EpollEvent::new(EpollFlags::EPOLLIN, token)).ok()?;
        Some(subscription)
    }

    /// Unsubscribes from a sandbox until it is added again.
    pub(super) fn mute(&mut self, at: &Netns) {
        if let Some(watched) = self.watched.get_mut(at) {
            watched.subscription = None;
        }
    }

    /// Returns the open socket for editing the packet filter of `at`. Returns `None` if there is none, or if it belongs
    /// to a namespace other than `netns`, which happens when a path is reused.
    pub(super) fn socket(&mut self, at: &Netns, netns: &File) -> Option<&mut Socket> {
        let watched = self.watched.get_mut(at).filter(|watched| watched.is_in_namespace(netns))?;
        Some(&mut watched.socket)
    }

    /// Closes the sockets in a namespace, which would keep it alive.
    pub(super) fn close(&mut self, at: &Netns) {
        self.watched.remove(at);
    }

    /// Closes the sockets in sandboxes that have ended.
    pub(super) fn close_terminated(&mut self, namespaces: &Namespaces) {
        self.last_cleanup = Instant::now();
        self.watched.retain(|at, watched| namespaces.id(at).ok() == Some(watched.namespace));
    }

    /// Waits until one of our tables or routing rules changes, or one of our host links loses an address or
    /// route.
    ///
    /// # Errors
    /// Polling the sockets failed.
    pub(super) async fn changed_by_others(
        &mut self,
        namespaces: &Namespaces,
    ) -> io::Result<Changed> {
        #[allow(
            deprecated,
            reason = "what is owned here stays open; its successor is unsafe to call"
        )]
        let ready = AsyncFd::new(self.epoll.0.try_clone()?)?;
        loop {
            tokio::select! {
                received = ready.readable() => {
                    let mut received = received?;
                    if let Some(changed) = self.drain_all()? {
                        return Ok(changed);
                    }
                    received.clear_ready();
                }
                () = sleep_until(self.last_cleanup + CLEANUP_INTERVAL) => self.close_terminated(namespaces),
            }
        }
    }

    /// Drains pending notifications, and returns which of our objects they concern.
    fn drain_all(&mut self) -> io::Result<Option<Changed>> {
        let mut received = [EpollEvent::empty(); MAX_EVENTS];
        loop {
            let count = self.epoll.wait(&mut received, EpollTimeout::ZERO)?;
            let tokens = received.iter().take(count).map(EpollEvent::data);
            let mut changed = tokens
                .filter(|token| self.subscription(*token).is_some_and(Subscription::drain_relevant))
                .map(|token| match token {
                    NFTABLES_TOKEN | RULES_TOKEN => Changed::HostRules,
                    _ => Changed::Anything,
                })
                .max();
            if let Some(links) = &self.links {
                // Ignore overflows of the socket buffer, which are frequent on a router with many route changes. The
                // reconciler's periodic comparison finds any change that was missed.
                links.drain_with(|received| self.removals.handle(received.unwrap_or_default()));
                changed = changed.max(self.removals.take_damaged().then_some(Changed::Anything));
            }
            if changed.is_some() || count == 0 {
                return Ok(changed);
            }
        }
    }

    fn subscription(&self, token: u64) -> Option<&Subscription> {
        match token {
            NFTABLES_TOKEN => return self.host.as_ref(),
            RULES_TOKEN => return self.rules.as_ref(),
            _ => {}
        }
        self.watched.values().find(|watched| watched.token == token)?.subscription.as_ref()
    }
}

/// Reports changes to the host's links, addresses and routing rules.
#[derive(Debug)]
pub struct HostChanges(AsyncFd<Subscription>);

impl HostChanges {
    /// Subscribes to the kernel's notifications.
    ///
    /// # Errors
    /// The netlink socket can't be opened.
    pub fn new() -> io::Result<Self> {
        // Use `/proc/self` rather than `/proc/thread-self`, because the main thread always stays in the host's network
        // namespace.
        let host = File::open("/proc/self/ns/net")?;
        let open = || {
            Subscription::open(
                SockProtocol::NetlinkRoute,
                LINK_AND_ADDRESS_GROUPS | RULE_GROUPS,
                is_not_our_link,
            )
        };
        Self::register(inside(&host, open)??)
    }

    fn register(subscription: Subscription) -> io::Result<Self> {
        #[allow(
            deprecated,
            reason = "what is owned here stays open; its successor is unsafe to call"
        )]
        let changes = AsyncFd::new(subscription)?;
        Ok(Self(changes))
    }

    /// Waits for a change. Pending changes are coalesced.
    ///
    /// # Errors
    /// Polling the socket failed.
    pub async fn next(&self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            let is_change = self.0.get_ref().drain_relevant();
            ready.clear_ready();
            if is_change {
                return Ok(());
            }
        }
    }

    /// Like [`Self::next`], but never returns if notifications are unavailable.
    pub async fn next_if_available(changes: Option<&Self>) {
        match changes {
            Some(changes) if changes.next().await.is_ok() => {}
            _ => std::future::pending().await,
        }
    }
}

/// Reports changes to a sandbox's links and addresses, and keeps its namespace alive.
#[derive(Debug)]
pub struct SandboxChanges(HostChanges);

impl SandboxChanges {
    /// Subscribes to the kernel's notifications.
    ///
    /// # Errors
    /// The netlink socket can't be opened.
    pub fn new(sandbox: &Namespace) -> io::Result<Self> {
        let open =
            || Subscription::open(SockProtocol::NetlinkRoute, LINK_AND_ADDRESS_GROUPS, |_, _| true);
        HostChanges::register(inside(&sandbox.file, open)??).map(Self)
    }

    /// Waits for a change, or forever if notifications are unavailable.
    pub async fn next_if_available(changes: Option<&Self>) {
        HostChanges::next_if_available(changes.map(|it| &it.0)).await;
    }
}

/// Filters out notifications about our own links. Otherwise each attach would trigger a dump of all links,
/// which delays the next attach.
fn is_not_our_link(kind: u16, message: &[u8]) -> bool {
    let link = message.get(super::socket::HEADER_LEN..).map(RawLink::from_bytes);
    let is_link = matches!(kind, nix::libc::RTM_NEWLINK | nix::libc::RTM_DELLINK);
    !(is_link && link.is_some_and(|link| link.is_bridge_port_notice() || link.mark().is_some()))
}

impl AsRawFd for Subscription {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl WatchedNamespace {
    fn is_in_namespace(&self, netns: &File) -> bool {
        netns.metadata().is_ok_and(|file| NamespaceId::of(&file) == self.namespace)
    }
}

impl Subscription {
    fn for_nftables() -> io::Result<Self> {
        Self::open(SockProtocol::NetlinkNetFilter, NFTABLES_GROUP, filter::is_relevant)
    }

    fn for_links() -> io::Result<Self> {
        Self::open(SockProtocol::NetlinkRoute, LINK_AND_ADDRESS_GROUPS | ROUTE_GROUPS, |_, _| false)
    }

    fn for_routing_rules() -> io::Result<Self> {
        Self::open(SockProtocol::NetlinkRoute, RULE_GROUPS, policy::is_relevant)
    }

    fn open(
        protocol: SockProtocol,
        groups: u32,
        is_ours: fn(u16, &[u8]) -> bool,
    ) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket::socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
        request_receive_buffer(&fd, SOCKET_BUFFER_BYTES);
        Ok(Self { fd, is_ours })
    }

    /// Discards all pending notifications.
    fn discard(&self) {
        self.drain_with(|_| ());
    }

    /// Drains pending notifications, and returns whether any passes the subscription's filter.
    fn drain_relevant(&self) -> bool {
        let mut about_ours = false;
        // Assume that dropped notifications were relevant.
        self.drain_with(|received| {
            about_ours |= received.is_none_or(|received| self.is_relevant(received));
        });
        about_ours
    }

    fn is_relevant(&self, mut bytes: &[u8]) -> bool {
        while let Some((header, message, rest)) = split(bytes) {
            if (self.is_ours)(header.message_type, message) {
                return true;
            }
            bytes = rest;
        }
        false
    }

    fn drain_with(&self, mut take: impl FnMut(Option<&[u8]>)) {
        let mut buffer = Vec::new();
        loop {
            match read_datagram(&self.fd, &mut buffer, RecvFlags::empty()) {
                Ok(datagram) => take(Some(datagram)),
                // The kernel reports an overflow once, and then resumes delivery.
                Err(Errno::NOBUFS) => take(None),
                Err(_) => return,
            }
        }
    }
}
