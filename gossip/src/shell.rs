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
    stop::{Stop, Tasks},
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
    pub(crate) ipv6: Mutex<Option<Ipv6Sockets>>,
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
pub(crate) struct Ipv6Sockets {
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
