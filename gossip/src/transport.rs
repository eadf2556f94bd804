//! The handle of a transport: binds, starts the tasks, sends without waiting, shuts down.
//!
//! Packets and messages are opaque to the transport. Only its owner interprets them.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use netdb_gossip_core::identity::NodeId;
use tokio::sync::oneshot;

use crate::{
    accept,
    bind::{self, BindError, Sockets},
    config::Config,
    incoming::{Inbox, channels},
    peers::SendError,
    shell::{ExtraSockets, Shell},
    stats::Stats,
    stop::lock,
    stream, udp,
};

/// The sockets of one node and their tasks. Clones share them; all tasks end when the last clone is
/// dropped or after [`Transport::shutdown`].
#[derive(Clone)]
pub struct Transport {
    running: Arc<AbortOnDrop>,
}

struct AbortOnDrop(Arc<Shell>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.tasks.abort();
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Transport({})", self.local_addr())
    }
}

impl Transport {
    /// Opens the sockets and starts to receive. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`] names the address and the reason; nothing stays open then.
    pub fn bind(config: Config) -> Result<(Self, Inbox), BindError> {
        let sockets = bind::bind(config.listen, &config.limits)?;
        let udp = Arc::new(sockets.udp);
        let (channels, inbox) = channels(config.limits.packets, config.limits.messages);
        let config = Config { listen: sockets.local, ..config };
        let shell = Arc::new(Shell::new(config, Arc::downgrade(&udp), &channels));
        shell.tasks.spawn(udp::receive(
            udp,
            channels.packets,
            Arc::clone(&shell.counters),
            shell.stop(),
        ));
        shell.tasks.spawn(accept::accept(Arc::clone(&shell), sockets.tcp, channels.streams));
        Ok((Self::new(shell), inbox))
    }

    fn new(shell: Arc<Shell>) -> Self {
        Self { running: Arc::new(AbortOnDrop(shell)) }
    }

    /// Opens a second pair of sockets at `[::]`, on the same port. Does nothing if the transport already has IPv6
    /// sockets.
    #[doc(hidden)]
    pub fn listen_on_ipv6(&self) -> Result<(), BindError> {
        let shell = &self.running.0;
        if !self.listens_on_ipv6() {
            *lock(&shell.ipv6) = self.serve(bind::bind_ipv6(shell.local.port(), &shell.limits)?);
        }
        Ok(())
    }

    /// Makes a transport that is bound to one address also listen at `address`, on the same port, and send from there to
    /// the subnet of `address`. The host need not have that address yet. Replaces the sockets of an earlier call.
    #[doc(hidden)]
    pub fn listen_in_subnet(&self, address: Ipv4Addr, prefix_len: u8) -> Result<(), BindError> {
        let shell = &self.running.0;
        let local = SocketAddr::from((address, shell.local.port()));
        if !shell.local.ip().is_unspecified() && shell.source(local).0 != local {
            let sockets = self.serve(bind::bind_unassigned(local, &shell.limits)?);
            *lock(&shell.subnet) = sockets.map(|sockets| (sockets, prefix_len));
        }
        Ok(())
    }

    /// Starts to receive on additional sockets. Closes them and returns `None` if the transport has shut down.
    fn serve(&self, Sockets { udp, tcp, local }: Sockets) -> Option<ExtraSockets> {
        let shell = &self.running.0;
        shell.udp.upgrade()?;
        let (packets, owner) = shell.packets.upgrade().zip(shell.owner.upgrade())?;
        let (udp, (open, closed)) = (Arc::new(udp), oneshot::channel());
        let sockets = ExtraSockets { local, udp: Arc::downgrade(&udp), _open: open };
        let receive = udp::receive(udp, packets, Arc::clone(&shell.counters), shell.stop());
        let accept = accept::accept(Arc::clone(shell), tcp, owner);
        shell.tasks.spawn(async move {
            tokio::select! {
                _ = closed => {}
                _ = async { tokio::join!(receive, accept) } => {}
            }
        });
        Some(sockets)
    }

    /// Closes the sockets of [`Transport::listen_on_ipv6`] in the background. Established streams stay open.
    #[doc(hidden)]
    pub fn stop_listening_on_ipv6(&self) {
        *lock(&self.running.0.ipv6) = None;
    }

    /// Whether the transport has IPv6 sockets.
    #[doc(hidden)]
    pub fn listens_on_ipv6(&self) -> bool {
        self.running.0.local.is_ipv6() || lock(&self.running.0.ipv6).is_some()
    }

    /// The address that both sockets are bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.running.0.local
    }

    /// Sends one packet. Never waits: if the socket has no room, the packet is dropped and counted.
    pub fn send_packet(&self, to: SocketAddr, bytes: &[u8]) {
        let shell = &self.running.0;
        #[cfg(feature = "testing")]
        if let Some(network) = &shell.memory {
            return network.send_packet(&shell.origin(), to, bytes.to_vec());
        }
        if let (local, Some(udp)) = shell.source(to) {
            udp::send(&udp, local, to, bytes, &shell.counters);
        }
    }

    /// Queues one message for a peer, opening a stream if there is none. Never waits. Messages to one
    /// peer arrive in order and at most once. If one may not have arrived,
    /// [`Incoming::StreamFailed`](crate::Incoming::StreamFailed) reports it, once for the whole queue.
    ///
    /// # Errors
    /// [`SendError`]; the message was not queued and no `StreamFailed` follows for it.
    pub fn send_stream(
        &self,
        to: NodeId,
        addr: SocketAddr,
        message: Vec<u8>,
    ) -> Result<(), SendError> {
        let shell = &self.running.0;
        if to == shell.keys.identity.node_id() {
            return Err(SendError::ToSelf);
        }
        if let Some(addr) = shell.peers.push(to, addr, message)? {
            stream::dial(shell, to, addr);
        }
        Ok(())
    }

    /// The peers that have at least `count` stream messages queued or not acknowledged yet.
    pub fn peers_behind_by(&self, count: usize) -> Vec<NodeId> {
        self.running.0.peers.with_backlog(count)
    }

    /// From now on, refuses joiners that do not support this protocol version, and tells them why.
    pub fn require_version(&self, version: u8) {
        self.running.0.min_join_version.store(version, Ordering::Relaxed);
    }

    /// Aborts every stream of a peer that is no longer admitted.
    pub fn disconnect(&self, peer: NodeId) {
        self.running.0.peers.disconnect(peer);
    }

    /// Returns up to 64 authenticated peers that rejected this node's last attempt to open a stream. A peer
    /// also rejects streams while it is stopping, or before it learns that this node has joined.
    pub fn refused_by(&self) -> BTreeSet<NodeId> {
        self.running.0.peers.refusing_peers()
    }

    /// The counters since the sockets were bound.
    pub fn stats(&self) -> Stats {
        self.running.0.counters.read()
    }

    /// Whether no stream is open or being opened.
    #[cfg(test)]
    pub(crate) fn is_quiet(&self) -> bool {
        self.running.0.peers.is_empty()
    }

    /// Stops receiving, waits up to [`Limits::shutdown`](crate::Limits::shutdown) for queued messages to leave, and
    /// returns when no task is left. The owner should go on reading its [`Inbox`] meanwhile: peers wait for their
    /// acks before they close.
    pub async fn shutdown(&self) {
        let shell = &self.running.0;
        shell.peers.stop();
        shell.tasks.finish(shell.limits.shutdown).await;
    }

    /// Like [`Transport::shutdown`], but doesn't wait for streams to `stopped` peers to open. A connection to a
    /// host that is switched off fails only at its timeout.
    pub async fn shutdown_without(&self, stopped: BTreeSet<NodeId>) {
        self.running.0.abandoned.send_replace(stopped);
        self.shutdown().await;
    }

    /// Discards the queued messages, as dropping the transport does, but returns only when the sockets are closed.
    #[doc(hidden)]
    pub async fn abort(self) {
        self.running.0.tasks.finish(Duration::ZERO).await;
    }
}

#[cfg(feature = "testing")]
impl crate::memory::Network {
    /// Like [`Transport::bind`]. The transport replaces an earlier transport at the same address.
    pub fn bind(&self, config: Config) -> (Transport, Inbox) {
        let (channels, inbox) = channels(config.limits.packets, config.limits.messages);
        let shell = Shell::new(config, std::sync::Weak::new(), &channels);
        let shell = Arc::new(Shell { memory: Some(self.clone()), ..shell });
        self.listen(
            shell.local,
            shell.keys.identity.public(),
            Arc::clone(&shell.counters),
            channels,
        );
        (Transport::new(shell), inbox)
    }
}
