//! State common to all tasks of a transport, and opening streams to peers.
//!
//! The shared state holds only weak references to the owner's channel and the socket, so that both close when
//! the last task ends.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Weak, atomic::AtomicU8},
};

use netdb_gossip_core::{
    identity::NodeId,
    packet::{ClusterTag, FIRST_VERSION},
};
use tokio::{
    io::BufReader,
    net::{TcpStream, UdpSocket},
    sync::{mpsc, watch},
    time::Instant,
};

use crate::{
    bind::{dial, disable_nagle},
    handshake::{HandshakeError, Keys, SecureSession, initiate},
    hello::Hello,
    incoming::{Channels, Incoming},
    limiter::HandshakeLimiter,
    limits::Limits,
    peers::Peers,
    record::{Reader, Record, RecordError, Writer},
    stats::Counters,
    stop::{Stop, Tasks},
    stream::{StreamControl, StreamReader, StreamTask, StreamWriter},
    transport::Config,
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
    pub(crate) counters: Arc<Counters>,
    pub(crate) peers: Peers,
    pub(crate) limiter: Arc<HandshakeLimiter>,
    /// The minimum protocol version required of joining nodes.
    pub(crate) min_join_version: AtomicU8,
    pub(crate) tasks: Tasks,
    /// Peers for which the shutdown does not wait.
    pub(crate) abandoned: watch::Sender<BTreeSet<NodeId>>,
    pub(crate) owner: mpsc::WeakSender<Incoming>,
    /// The network that replaces the sockets of a simulated node.
    #[cfg(feature = "testing")]
    pub(crate) memory: Option<crate::memory::Network>,
}

/// Splits a connection into an encrypted reader and writer.
pub(crate) fn split_encrypted(
    stream: TcpStream,
    secured: &SecureSession,
) -> (StreamReader, StreamWriter) {
    let (read, write) = stream.into_split();
    let reader = Reader::new(BufReader::new(read), Arc::clone(&secured.session));
    (reader, Writer::new(write, Arc::clone(&secured.session)))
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
            counters: Arc::new(Counters::default()),
            peers: Peers::new(limits.clone()),
            limiter: HandshakeLimiter::new(limits.clone()),
            min_join_version: AtomicU8::new(FIRST_VERSION),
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

    /// Starts a task that opens a stream to a peer and runs it.
    pub(crate) fn dial(self: &Arc<Self>, to: NodeId, addr: SocketAddr) {
        let Some(owner) = self.owner.upgrade() else {
            self.peers.dial_failed(to);
            return;
        };
        let shell = Arc::clone(self);
        // Box the future, because it is recursive: a stream that ends may call this function again to open another
        // stream.
        let task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async move {
            #[cfg(feature = "testing")]
            if let Some(network) = &shell.memory {
                return network.run_stream(&shell, (to, addr), owner).await;
            }
            shell.open_and_run(to, addr, owner).await;
        });
        if !self.tasks.spawn(task) {
            self.peers.dial_failed(to);
        }
    }

    async fn open_and_run(
        self: Arc<Self>,
        to: NodeId,
        addr: SocketAddr,
        owner: mpsc::Sender<Incoming>,
    ) {
        let mut abandoned = self.abandoned.subscribe();
        let opened = tokio::select! {
            opened = tokio::time::timeout(self.limits.handshake, self.open(to, addr)) => opened,
            _ = abandoned.wait_for(|peers| peers.contains(&to)) => {
                Ok(Err(std::io::Error::other("the transport is shutting down").into()))
            }
        };
        let is_refused = matches!(opened, Ok(Err(HandshakeError::NotAdmitted)));
        self.peers.record_refusal(to, is_refused);
        let error = match opened {
            Ok(Ok((reader, writer))) => {
                let control = StreamControl::new(false);
                let Some(id) = self.peers.add_outbound(to, &control) else { return };
                self.counters.streams_opened.add(1);
                let running = StreamTask { shell: self, peer: to, id, control };
                return running.run(reader, writer, owner).await;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the request timed out".to_owned(),
        };
        tracing::debug!(peer = %to, %addr, error, "failed to open a stream");
        self.counters.streams_not_opened.add(1);
        if self.peers.dial_failed(to) {
            let _ = owner.send(Incoming::StreamFailed { to }).await;
        }
    }

    async fn open(
        &self,
        to: NodeId,
        addr: SocketAddr,
    ) -> Result<(StreamReader, StreamWriter), HandshakeError> {
        let mut stream = dial(self.local, addr).await?;
        disable_nagle(&stream);
        let hello = Hello::member(self.tag);
        let secured = initiate(&mut stream, &self.keys, hello, None, Some(to)).await?;
        let (mut reader, writer) = split_encrypted(stream, &secured);
        // Send nothing until the peer's initial ack of zero messages confirms that it has admitted this node.
        let quiet = Instant::now() + self.limits.handshake;
        match reader.next(Some(quiet), self.limits.handshake).await {
            Ok(Record::Ack(0)) => Ok((reader, writer)),
            Err(RecordError::Ended) => Err(HandshakeError::NotAdmitted),
            Err(error) => Err(std::io::Error::other(error).into()),
            Ok(_) => Err(HandshakeError::WrongProtocol),
        }
    }
}
