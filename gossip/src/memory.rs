//! An in-memory network for `netdb::testing`. This module is not a stable interface.
//!
//! It replaces the sockets and Noise sessions of a [`Transport`](crate::Transport), and keeps its queues, limits and
//! admission checks. It must never use randomness other than its seeded generator.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::RangeInclusive,
    sync::{Arc, Mutex},
    time::Duration,
};

use chacha20::ChaCha8Rng;
use netdb_gossip_core::identity::{NodeId, PublicIdentity};
use rand::{RngExt, SeedableRng};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{
    incoming::{Channels, Incoming, query_owner},
    limits::Limits,
    peers::Peers,
    stats::Counters,
    stop::lock,
    stream_control::StreamControl,
};

/// The range of one-way delays. Packets overtake each other within this range.
const DELAY_MS: RangeInclusive<u64> = 1..=5;
/// How long a stream waits before it retransmits, which is TCP's minimum on Linux.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// A network with delays, loss and partitions. Clones refer to the same network.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

struct State {
    rng: ChaCha8Rng,
    loss: f64,
    listeners: BTreeMap<SocketAddr, Listener>,
    /// Each entry separates its addresses from all other addresses.
    partitions: Vec<Vec<SocketAddr>>,
}

/// The sending side of a transport.
pub(crate) struct Origin<'a> {
    pub(crate) local: SocketAddr,
    pub(crate) limits: &'a Limits,
    pub(crate) counters: &'a Counters,
    pub(crate) peers: &'a Peers,
}

/// The receiving side of a transport.
#[derive(Clone)]
struct Listener {
    /// The public keys are cached, because deriving them is slow.
    identity: PublicIdentity,
    counters: Arc<Counters>,
    channels: Channels,
}

impl Network {
    /// Creates a network without faults.
    pub fn new(seed: u64) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let state = State { rng, loss: 0.0, listeners: BTreeMap::new(), partitions: Vec::new() };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Separates `side` from all other addresses.
    pub fn partition(&self, side: Vec<SocketAddr>) {
        lock(&self.0).partitions.push(side);
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        lock(&self.0).partitions.clear();
    }

    /// Sets the probability that a transmission is lost.
    pub fn set_loss(&self, probability: f64) {
        lock(&self.0).loss = probability;
    }

    /// Whether no partition separates the addresses.
    pub fn connects(&self, from: SocketAddr, to: SocketAddr) -> bool {
        lock(&self.0).partitions.iter().all(|side| side.contains(&from) == side.contains(&to))
    }

    /// Delivers later transmissions for `addr` to `channels`.
    pub(crate) fn listen(
        &self,
        addr: SocketAddr,
        identity: PublicIdentity,
        counters: Arc<Counters>,
        channels: Channels,
    ) {
        lock(&self.0).listeners.insert(addr, Listener { identity, counters, channels });
    }

    pub(crate) fn send_packet(&self, origin: &Origin<'_>, to: SocketAddr, bytes: Vec<u8>) {
        origin.counters.packets_sent.add(1);
        origin.counters.packet_bytes_sent.add(bytes.len() as u64);
        let (network, from) = (self.clone(), origin.local);
        // The task doesn't belong to the transport, because a packet in flight outlives its sender.
        tokio::spawn(async move {
            let Some(peer) = network.transmit(from, to).await else { return };
            peer.counters.packets_received.add(1);
            peer.counters.packet_bytes_received.add(bytes.len() as u64);
            if peer.channels.packets.try_send((from, bytes)).is_err() {
                peer.counters.packets_not_taken.add(1);
            }
        });
    }

    /// Opens a stream, delivers the peer's queued messages, and closes the stream again.
    pub(crate) async fn run_stream(
        &self,
        origin: &Origin<'_>,
        (to, addr): (NodeId, SocketAddr),
        owner: mpsc::Sender<Incoming>,
    ) {
        let has_lost = match timeout(origin.limits.handshake, self.open(origin, to, addr)).await {
            Ok(Some((from, peer))) => deliver_queue(origin, from, &peer).await,
            _ => origin.peers.dial_failed(to),
        };
        if has_lost {
            let _ = owner.send(Incoming::StreamFailed { to }).await;
        }
    }

    /// Retransmits until the peer is reached. Returns this node's ID and the peer, if the peer admits this node.
    async fn open(
        &self,
        origin: &Origin<'_>,
        to: NodeId,
        addr: SocketAddr,
    ) -> Option<(NodeId, Listener)> {
        let peer = loop {
            match self.transmit(origin.local, addr).await {
                Some(listener) => break listener,
                None => sleep(RETRANSMIT_DELAY).await,
            }
        };
        let identity = lock(&self.0).listeners.get(&origin.local)?.identity;
        let request = |reply| Incoming::Admission { identity, reply };
        let is_admitted = query_owner(&peer.channels.streams, request).await?;
        origin.peers.record_refusal(to, !is_admitted);
        (is_admitted && peer.identity.node_id() == to).then_some((identity.node_id(), peer))
    }

    /// Waits for the network's delay. Returns the receiver, unless the transmission is lost.
    async fn transmit(&self, from: SocketAddr, to: SocketAddr) -> Option<Listener> {
        let delay = lock(&self.0).rng.random_range(DELAY_MS);
        sleep(Duration::from_millis(delay)).await;
        let is_connected = self.connects(from, to);
        let mut state = lock(&self.0);
        let arrives = is_connected && state.rng.random::<f64>() >= state.loss;
        state
            .listeners
            .get(&to)
            .filter(|peer| arrives && !peer.channels.streams.is_closed())
            .cloned()
    }
}

/// Passes the messages that are queued for `peer` to its owner. Returns whether any message was lost.
async fn deliver_queue(origin: &Origin<'_>, from: NodeId, peer: &Listener) -> bool {
    let to = peer.identity.node_id();
    let Some(id) = origin.peers.add_outbound(to, &StreamControl::new(false)) else { return false };
    while let Ok(permit) = peer.channels.streams.reserve().await
        && let Some(message) = origin.peers.take(to, id)
    {
        origin.counters.messages_sent.add(1);
        origin.counters.messages_delivered.add(1);
        origin.counters.message_bytes_sent.add(message.len() as u64);
        peer.counters.messages_received.add(1);
        peer.counters.message_bytes_received.add(message.len() as u64);
        permit.send(Incoming::Stream { from, message });
    }
    origin.peers.remove_stream(to, id, false)
}
