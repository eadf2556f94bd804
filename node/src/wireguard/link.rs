//! Async access to the WireGuard interface and to the UDP socket for path messages. Kernel calls run on the
//! blocking thread pool.

use std::{
    collections::BTreeMap,
    future, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
};

use netnode_kernel::{LinkSetup, SentCounter, WireGuardLink, request_receive_buffer};
use netnode_plan::wireguard::{Addresses, Device, DeviceChange, Key, LINK, MESSAGE_PORT};
use netnode_runtime::{lock, tasks::spawn_blocking};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;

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

    /// Whether the WireGuard interface exists and has this public key.
    pub(super) async fn has_key(&self, key: Key) -> bool {
        let look = move |link: &mut WireGuardLink| Ok(link.look()?.and_then(|seen| seen.public));
        exists() && self.with_link(look).await.is_ok_and(|public| public == Some(key))
    }

    /// Closes the sockets and removes the interface.
    pub(super) async fn remove(&mut self) -> io::Result<()> {
        *self = Self::default();
        spawn_blocking(remove).await?
    }

    /// Reads the peers from the kernel. Returns `None` if the interface is gone.
    pub(super) async fn read_peers(&self) -> io::Result<Option<Device>> {
        self.with_link(|link| Ok(link.look()?.map(|seen| seen.device))).await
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
            let mut link = handles.link.take().map_or_else(WireGuardLink::open, Ok)?;
            // Reopen the sockets after an error, because the kernel module may have been reloaded.
            call(&mut link).inspect(|_| handles.link = Some(link))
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
