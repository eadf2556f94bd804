//! Async access to the WireGuard interface and to the UDP socket for path messages. Kernel calls run on the
//! blocking thread pool.

use std::{
    collections::BTreeMap,
    future, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::fd::OwnedFd,
    sync::{Arc, Mutex},
};

use futures_util::FutureExt;
use netnode_kernel::{
    LinkSetup, SeenWireGuard, SentCounter, WireGuardLink, request_receive_buffer,
};
use netnode_plan::wireguard::{Addresses, Device, DeviceChange, Key, LINK, MESSAGE_PORT};
use netnode_runtime::{lock, tasks::spawn_blocking};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::UdpSocket,
};

use super::host::Obstacle;

/// Maximum size of a path message in bytes.
const MAX_MESSAGE_BYTES: usize = 256;
/// The socket's receive buffer size in bytes. A relay receives bursts from all hosts simultaneously.
const RECEIVE_BUFFER_SIZE: usize = 1 << 20;

/// Netlink sockets, opened on first use.
#[derive(Default)]
struct Handles {
    link: Option<WireGuardLink>,
    counter: Option<SentCounter>,
}

/// A handle to the WireGuard interface, which may not exist yet.
#[derive(Default)]
pub(super) struct Link {
    handles: Arc<Mutex<Handles>>,
    /// The socket, with the index and addresses of the link that it is bound to.
    socket: Option<(UdpSocket, (u32, Addresses))>,
    /// Becomes readable when the userspace tunnel's process has exited.
    exit: Option<AsyncFd<OwnedFd>>,
    is_userspace: bool,
}

/// Removes the link, if there is one. Blocks the thread.
pub(crate) fn remove() -> io::Result<()> {
    match exists().then(WireGuardLink::open) {
        Some(Err(error)) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
        Some(link) => link?.remove(),
        None => Ok(()),
    }
}

/// Checks for the interface by name, because a WireGuard query would load the kernel module on every host.
fn exists() -> bool {
    nix::net::if_::if_nametoindex(LINK).is_ok()
}

impl Link {
    /// Creates the interface, or corrects its configuration.
    pub(super) async fn set_up(&mut self, setup: LinkSetup) -> Result<(), Obstacle> {
        let index = self.with_link(move |link| link.set_up(&setup)).await;
        let bound =
            (index.map_err(|error| Obstacle::from_io_error(&error, setup.port))?, setup.addresses);
        if self.socket.as_ref().is_none_or(|(_, to)| *to != bound) {
            self.socket = None;
            let socket = bind(setup.addresses.link()).map_err(|error| match error.kind() {
                io::ErrorKind::AddrInUse => Obstacle::MessagePort(MESSAGE_PORT),
                _ => Obstacle::from_io_error(&error, setup.port),
            });
            self.socket = Some((socket?, bound));
        }
        Ok(())
    }

    /// Whether the WireGuard interface exists, and has this public key or has lost its key with its process.
    pub(super) async fn has_key(&self, key: Key) -> bool {
        let has_key =
            move |seen: SeenWireGuard| seen.public.map_or(seen.is_userspace, |it| it == key);
        exists()
            && self.with_link(WireGuardLink::look).await.is_ok_and(|it| it.is_some_and(has_key))
    }

    /// Whether the process `netnode-tunnel` served the interface at the last read of the peers.
    pub(super) fn is_userspace(&self) -> bool {
        self.is_userspace
    }

    /// Waits until the userspace tunnel has died. The next read of the peers replaces it. Cancel-safe.
    pub(super) async fn tunnel_exit(&self) {
        let Some(exit) = &self.exit else { return future::pending().await };
        // An error means that the runtime is shutting down.
        let _ = exit.readable().await;
    }

    /// Closes the sockets and removes the interface.
    pub(super) async fn remove(&mut self) -> io::Result<()> {
        *self = Self::default();
        spawn_blocking(remove).await?
    }

    /// Reads the peers. Returns `None` if the interface is gone.
    pub(super) async fn read_peers(&mut self) -> io::Result<Option<Device>> {
        self.exit.take_if(|exit| exit.readable().now_or_never().is_some());
        let needs_watch = self.exit.is_none();
        let look = move |link: &mut WireGuardLink| {
            Ok((link.look()?, needs_watch.then(|| link.exit_watch()).flatten()))
        };
        let (seen, exit) = self.with_link(look).await?;
        #[allow(
            deprecated,
            reason = "the descriptor stays open, and the successor is unsafe to call"
        )]
        if let Some(exit) = exit {
            self.exit = AsyncFd::with_interest(exit, Interest::READABLE).ok();
        }
        self.is_userspace = seen.as_ref().is_some_and(|seen| seen.is_userspace);
        Ok(seen.map(|seen| seen.device))
    }

    /// Attempts all changes. The next read of the peers reveals any that failed.
    pub(super) async fn apply(&self, changes: Vec<DeviceChange>) -> io::Result<()> {
        let apply = move |link: &mut WireGuardLink| {
            changes.iter().map(|change| link.apply(change)).fold(Ok(()), Result::and)
        };
        self.with_link(apply).await
    }

    /// The packets sent to each address since the first call; `None` if the kernel can't count them.
    pub(super) async fn sent_packet_counts(&self) -> Option<BTreeMap<Ipv4Addr, u64>> {
        let read = |handles: &mut Handles| {
            let mut counter = handles.counter.take().map_or_else(SentCounter::start, Ok)?;
            // Keep the packet counter only if the read succeeded. After an error, the next call creates a new counter.
            counter.read().inspect(|_| handles.counter = Some(counter))
        };
        self.with_handles(read).await.ok()
    }

    /// Sends a message on a best-effort basis.
    pub(super) fn send(&self, to: Ipv4Addr, message: &[u8]) {
        if let Some((socket, _)) = &self.socket {
            // Sending fails while the peer has no endpoint.
            let _ = SockRef::from(socket)
                .send_to(message, &SocketAddr::from((to, MESSAGE_PORT)).into());
        }
    }

    /// The next message, with the link address of its sender. Cancel-safe.
    pub(super) async fn receive(&self) -> (Ipv4Addr, Vec<u8>) {
        let Some((socket, _)) = &self.socket else { return future::pending().await };
        let mut buffer = [0; MAX_MESSAGE_BYTES];
        loop {
            // Datagrams from other ports come from users of the remote host, not from netnode.
            if let Ok((length, from)) = socket.recv_from(&mut buffer).await
                && let (IpAddr::V4(at), MESSAGE_PORT) = (from.ip(), from.port())
            {
                return (at, buffer.get(..length).unwrap_or_default().to_vec());
            }
        }
    }

    async fn with_link<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut WireGuardLink) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.with_handles(|handles| {
            // Keep the handle after an error, because it remembers the peers of the userspace tunnel.
            let link = handles.link.take().map_or_else(WireGuardLink::open, Ok)?;
            call(handles.link.insert(link))
        })
        .await
    }

    async fn with_handles<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Handles) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let handles = Arc::clone(&self.handles);
        spawn_blocking(move || call(&mut lock(&handles))).await?
    }
}

fn bind(at: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.bind_device(Some(LINK.as_bytes()))?;
    socket.set_nonblocking(true)?;
    request_receive_buffer(&socket, RECEIVE_BUFFER_SIZE);
    socket.bind(&SocketAddr::from((at, MESSAGE_PORT)).into())?;
    UdpSocket::from_std(socket.into())
}
