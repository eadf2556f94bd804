//! The link in the kernel and the socket for messages, for a task: calls that block run on other threads.

use std::{
    collections::BTreeMap,
    future, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
};

use netnode_plan::wireguard::{Addresses, Device, DeviceChange, Key, LINK, MESSAGE_PORT};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::{net::UdpSocket, task::spawn_blocking};

use super::host::Obstacle;
use crate::kernel::{LinkSetup, SentCounter, WireGuardLink};

/// Room for a message.
const MAX_MESSAGE: usize = 256;
/// Room for messages that wait, in bytes: a relay gets some from every host at once.
const QUEUE: usize = 1 << 20;

/// The sockets to the kernel.
#[derive(Default)]
struct Handles {
    link: Option<WireGuardLink>,
    counter: Option<SentCounter>,
}

/// The link, which may not exist yet.
#[derive(Default)]
pub(super) struct Link {
    handles: Arc<Mutex<Handles>>,
    /// The socket, with the index and addresses of the link that it is bound to.
    socket: Option<(UdpSocket, (u32, Addresses))>,
}

/// Removes the link, if there is one. Blocks.
pub(crate) fn remove() -> io::Result<()> {
    match exists().then(WireGuardLink::open) {
        Some(Err(error)) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
        Some(link) => link?.remove(),
        None => Ok(()),
    }
}

/// Whether a link has the name. Asking WireGuard would load its module on every host.
fn exists() -> bool {
    nix::net::if_::if_nametoindex(LINK).is_ok()
}

impl Link {
    /// Creates the link, or mends what differs.
    pub(super) async fn set_up(&mut self, setup: LinkSetup) -> Result<(), Obstacle> {
        let index = self.on_link(move |link| link.set_up(&setup)).await;
        let bound = (index.map_err(|error| Obstacle::of(&error, setup.port))?, setup.addresses);
        if self.socket.as_ref().is_none_or(|(_, to)| *to != bound) {
            self.socket = None;
            let socket = bind(setup.addresses.link()).map_err(|error| match error.kind() {
                io::ErrorKind::AddrInUse => Obstacle::MessagePort(MESSAGE_PORT),
                _ => Obstacle::of(&error, setup.port),
            });
            self.socket = Some((socket?, bound));
        }
        Ok(())
    }

    /// Whether there is a link with this public key.
    pub(super) async fn has_key(&self, key: Key) -> bool {
        let look = move |link: &mut WireGuardLink| Ok(link.look()?.and_then(|seen| seen.public));
        exists() && self.on_link(look).await.is_ok_and(|public| public == Some(key))
    }

    /// Removes the link.
    pub(super) async fn remove(&mut self) -> io::Result<()> {
        *self = Self::default();
        spawn_blocking(remove).await?
    }

    /// The peers; `None` if the link is gone.
    pub(super) async fn look(&self) -> io::Result<Option<Device>> {
        self.on_link(|link| Ok(link.look()?.map(|seen| seen.device))).await
    }

    /// Applies the changes. The next look shows those that failed.
    pub(super) async fn apply(&self, changes: Vec<DeviceChange>) -> io::Result<()> {
        let apply = move |link: &mut WireGuardLink| {
            changes.iter().map(|change| link.apply(change)).fold(Ok(()), Result::and)
        };
        self.on_link(apply).await
    }

    /// The packets sent to each address since the first call; `None` if the kernel can't count them.
    pub(super) async fn sent(&self) -> Option<BTreeMap<Ipv4Addr, u64>> {
        let read = |handles: &mut Handles| {
            let mut counter = handles.counter.take().map_or_else(SentCounter::start, Ok)?;
            // After an error the table is made anew.
            counter.read().inspect(|_| handles.counter = Some(counter))
        };
        self.blocking(read).await.ok()
    }

    /// Sends a message, or loses it.
    pub(super) fn send(&self, to: Ipv4Addr, message: &[u8]) {
        if let Some((socket, _)) = &self.socket {
            // It fails while the peer has no endpoint.
            let _ = SockRef::from(socket)
                .send_to(message, &SocketAddr::from((to, MESSAGE_PORT)).into());
        }
    }

    /// The next message, with the link address of its sender. Cancel-safe.
    pub(super) async fn receive(&self) -> (Ipv4Addr, Vec<u8>) {
        let Some((socket, _)) = &self.socket else { return future::pending().await };
        let mut buffer = [0; MAX_MESSAGE];
        loop {
            // From another port it is a user's of that host.
            if let Ok((length, from)) = socket.recv_from(&mut buffer).await
                && let (IpAddr::V4(at), MESSAGE_PORT) = (from.ip(), from.port())
            {
                return (at, buffer.get(..length).unwrap_or_default().to_vec());
            }
        }
    }

    async fn on_link<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut WireGuardLink) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.blocking(|handles| {
            let mut link = handles.link.take().map_or_else(WireGuardLink::open, Ok)?;
            // After an error the sockets are opened anew: the module may have been loaded again.
            call(&mut link).inspect(|_| handles.link = Some(link))
        })
        .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Handles) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let handles = Arc::clone(&self.handles);
        spawn_blocking(move || call(&mut handles.lock().unwrap_or_else(PoisonError::into_inner)))
            .await?
    }
}

fn bind(at: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.bind_device(Some(LINK.as_bytes()))?;
    socket.set_nonblocking(true)?;
    // With less room, some messages have to be repeated.
    let _ = nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &QUEUE);
    socket.bind(&SocketAddr::from((at, MESSAGE_PORT)).into())?;
    UdpSocket::from_std(socket.into())
}
