//! State common to all tasks of a transport.
//!
//! The shared state holds only weak references to the owner's channel and the socket, so that both close when
//! the last task ends.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex, Weak, atomic::AtomicU8},
};

use netdb_gossip_core::{
    identity::NodeId,
    packet::{ClusterTag, OLDEST_VERSION},
};
use tokio::{
    net::UdpSocket,
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

#[cfg(feature = "testing")]
use crate::memory::{Network, Origin};
use crate::{
    config::Config,
    handshake::Keys,
    incoming::{Channels, Incoming},
    limiter::HandshakeLimiter,
    limits::Limits,
    peers::Peers,
    stats::Counters,
    stop::{Stop, Tasks, lock},
    udp::Packet,
};

/// State common to all tasks of a transport.
pub(crate) struct Shell {
    pub(crate) limits: Limits,
    pub(crate) keys: Keys,
    pub(crate) tag: ClusterTag,
    pub(crate) local: SocketAddr,
    /// A weak reference to the UDP socket. The receiving task owns the socket, so that the port is released as soon as
    /// the tasks have ended.
    pub(crate) udp: Weak<UdpSocket>,
    /// The additional sockets of [`Transport::listen_on_ipv6`](crate::Transport::listen_on_ipv6).
    pub(crate) ipv6: Mutex<Option<ExtraSockets>>,
    /// The additional sockets of [`Transport::listen_in_subnet`](crate::Transport::listen_in_subnet), and the subnet's
    /// prefix length.
    pub(crate) subnet: Mutex<Option<(ExtraSockets, u8)>>,
    pub(crate) packets: mpsc::WeakSender<Packet>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) peers: Peers,
    pub(crate) limiter: Arc<HandshakeLimiter>,
    /// The minimum protocol version required of joining nodes.
    pub(crate) min_join_version: AtomicU8,
    /// When the refusal of a joiner with an outdated release was last logged.
    pub(crate) outdated_joiner_logged_at: Mutex<Option<Instant>>,
    pub(crate) tasks: Tasks,
    /// Peers for which the shutdown does not wait.
    pub(crate) abandoned: watch::Sender<BTreeSet<NodeId>>,
    pub(crate) owner: mpsc::WeakSender<Incoming>,
    /// The network that replaces the sockets of a simulated node.
    #[cfg(feature = "testing")]
    pub(crate) memory: Option<Network>,
}

/// A handle to a pair of sockets that a task owns. Dropping the handle ends that task.
pub(crate) struct ExtraSockets {
    pub(crate) local: SocketAddr,
    pub(crate) udp: Weak<UdpSocket>,
    pub(crate) _open: oneshot::Sender<()>,
}

impl Shell {
    /// Creates the state of a transport that is bound to `config.listen`.
    pub(crate) fn new(config: Config, udp: Weak<UdpSocket>, channels: &Channels) -> Self {
        let Config { listen, identity, cluster, limits } = config;
        Self {
            tag: ClusterTag::of(cluster),
            keys: Keys { identity, cluster },
            local: listen,
            udp,
            ipv6: Mutex::default(),
            subnet: Mutex::default(),
            packets: channels.packets.downgrade(),
            counters: Arc::new(Counters::default()),
            peers: Peers::new(limits.clone()),
            limiter: HandshakeLimiter::new(limits.clone()),
            min_join_version: AtomicU8::new(OLDEST_VERSION),
            outdated_joiner_logged_at: Mutex::new(None),
            tasks: Tasks::new(),
            abandoned: watch::Sender::default(),
            owner: channels.streams.downgrade(),
            limits,
            #[cfg(feature = "testing")]
            memory: None,
        }
    }

    /// The address and the UDP socket from which to send to `to`. The socket is gone after a shutdown.
    pub(crate) fn source(&self, to: SocketAddr) -> (SocketAddr, Option<Arc<UdpSocket>>) {
        let handle = |sockets: &ExtraSockets| (sockets.local, sockets.udp.upgrade());
        let extra = match to {
            SocketAddr::V6(_) => lock(&self.ipv6).as_ref().map(handle),
            SocketAddr::V4(to) => lock(&self.subnet).as_ref().and_then(|(sockets, prefix_len)| {
                let SocketAddr::V4(local) = sockets.local else { return None };
                let shared_bits = (local.ip().to_bits() ^ to.ip().to_bits()).leading_zeros();
                (shared_bits >= u32::from(*prefix_len)).then(|| handle(sockets))
            }),
        };
        extra.unwrap_or_else(|| (self.local, self.udp.upgrade()))
    }

    /// A receiver of the stop signal.
    pub(crate) fn stop(&self) -> Stop {
        self.tasks.stop()
    }

    /// The parts of this transport that a simulated network sends from.
    #[cfg(feature = "testing")]
    pub(crate) fn origin(&self) -> Origin<'_> {
        Origin {
            local: self.local,
            limits: &self.limits,
            counters: &self.counters,
            peers: &self.peers,
        }
    }
}
