//! The message queue of every peer, and the streams to it.
//!
//! At most one stream of a peer, its *send stream*, takes messages from the queue, so they stay in order;
//! it may be a stream that either side opened. This module must never do I/O or wait: every stream and
//! every send locks this table.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use netdb_gossip_core::identity::NodeId;

use crate::{
    limits::{Limits, MAX_STREAM_MESSAGE},
    stop::lock,
    stream_control::StreamControl,
};

/// Maximum number of peers that are recorded as having rejected this node.
const MAX_REFUSING_PEERS: usize = 64;

/// Why a message was refused. Nothing was queued, and no failure will be reported for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The message is larger than [`MAX_STREAM_MESSAGE`].
    #[error("the message is {0} bytes long, but the limit is {MAX_STREAM_MESSAGE}")]
    TooLarge(usize),
    /// The peer's queue is full.
    #[error("the send queue for the peer is full")]
    Full,
    /// The limit of open streams is reached.
    #[error("too many streams are open")]
    TooManyStreams,
    /// The receiver is this node.
    #[error("a host can't send a message to itself")]
    ToSelf,
    /// The transport is shutting down.
    #[error("the transport is shutting down")]
    Stopped,
}

/// Identifies a stream of this transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(u64);

/// The stream that takes messages from a peer's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendStream {
    None,
    Dialing,
    Stream(StreamId),
}

struct Peer {
    addr: SocketAddr,
    queue: VecDeque<Vec<u8>>,
    bytes: usize,
    send_stream: SendStream,
    streams: BTreeMap<StreamId, Arc<StreamControl>>,
}

#[derive(Default)]
struct Table {
    peers: BTreeMap<NodeId, Peer>,
    next_stream: u64,
    outbound: usize,
    inbound: usize,
    stopping: bool,
    /// Peers that rejected this node's last attempt to open a stream, and have not opened a stream to this node since.
    refusing_peers: BTreeSet<NodeId>,
}

/// The send queues and open streams of all peers.
pub(crate) struct Peers {
    limits: Limits,
    table: Mutex<Table>,
}

impl Peer {
    fn clear_queue(&mut self) -> bool {
        self.bytes = 0;
        let had = !self.queue.is_empty();
        self.queue.clear();
        had
    }

    /// Assigns the send queue to the newest open stream, because older streams may be left over from a crash.
    /// Returns `false` if no stream is open.
    fn assign_open_stream(&mut self) -> bool {
        match self.streams.iter().rev().find(|(_, control)| control.is_open()) {
            Some((id, control)) => {
                self.send_stream = SendStream::Stream(*id);
                control.wake();
                true
            }
            None => false,
        }
    }
}

impl Table {
    /// Assigns a stream to a peer's queued messages. Returns the address to dial if none is open.
    fn assign_stream(&mut self, id: NodeId) -> Option<SocketAddr> {
        let peer = self.peers.get_mut(&id)?;
        if peer.queue.is_empty() {
            peer.send_stream = SendStream::None;
            return None;
        }
        if peer.assign_open_stream() {
            return None;
        }
        peer.send_stream = SendStream::Dialing;
        self.outbound += 1;
        Some(peer.addr)
    }

    fn is_over_half_full(&self, limits: &Limits) -> bool {
        self.outbound > limits.outbound_streams / 2 || self.inbound > limits.inbound_streams / 2
    }

    /// Wakes all streams when their number has just exceeded half of the limit. A shorter idle timeout applies from
    /// then on, and idle streams must recompute their deadline.
    fn wake_at_half_full(&self, limits: &Limits) {
        let half = [limits.outbound_streams / 2, limits.inbound_streams / 2];
        if self.outbound == half[0] + 1 || self.inbound == half[1] + 1 {
            self.peers
                .values()
                .flat_map(|peer| peer.streams.values())
                .for_each(|control| control.wake());
        }
    }

    fn forget_if_idle(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get(&id)
            && peer.streams.is_empty()
            && peer.queue.is_empty()
            && peer.send_stream == SendStream::None
        {
            self.peers.remove(&id);
        }
    }
}

impl Peers {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, table: Mutex::default() }
    }

    /// Queues a message; returns an address if a stream has to be opened for it.
    pub(crate) fn push(
        &self,
        to: NodeId,
        addr: SocketAddr,
        message: Vec<u8>,
    ) -> Result<Option<SocketAddr>, SendError> {
        if message.len() > MAX_STREAM_MESSAGE {
            return Err(SendError::TooLarge(message.len()));
        }
        let mut table = lock(&self.table);
        if table.stopping {
            return Err(SendError::Stopped);
        }
        let may_dial = table.outbound < self.limits.outbound_streams;
        let peer = table.peers.entry(to).or_insert_with(|| Peer {
            addr,
            queue: VecDeque::new(),
            bytes: 0,
            send_stream: SendStream::None,
            streams: BTreeMap::new(),
        });
        if peer.queue.len() >= self.limits.queue_messages
            || peer.bytes + message.len() > self.limits.queue_bytes
        {
            table.forget_if_idle(to);
            return Err(SendError::Full);
        }
        let can_carry = peer.send_stream != SendStream::None
            || peer.streams.values().any(|control| control.is_open());
        if !can_carry && !may_dial {
            table.forget_if_idle(to);
            return Err(SendError::TooManyStreams);
        }
        peer.addr = addr;
        peer.bytes += message.len();
        peer.queue.push_back(message);
        match peer.send_stream {
            SendStream::None => {
                let dial = table.assign_stream(to);
                if dial.is_some() {
                    table.wake_at_half_full(&self.limits);
                }
                return Ok(dial);
            }
            SendStream::Dialing => {}
            SendStream::Stream(id) => {
                if let Some(control) = peer.streams.get(&id) {
                    control.wake();
                }
            }
        }
        Ok(None)
    }

    /// Dequeues the next message for a peer, if the given stream is assigned to its send queue.
    pub(crate) fn take(&self, from: NodeId, control: StreamId) -> Option<Vec<u8>> {
        let mut table = lock(&self.table);
        let peer = table.peers.get_mut(&from)?;
        if peer.send_stream != SendStream::Stream(control) {
            return None;
        }
        let message = peer.queue.pop_front()?;
        peer.bytes = peer.bytes.saturating_sub(message.len());
        Some(message)
    }

    /// The peers that have at least `count` messages queued or not acknowledged yet.
    pub(crate) fn with_backlog(&self, count: usize) -> Vec<NodeId> {
        let pending = |peer: &Peer| {
            let sent = peer.streams.values().map(|control| control.unacknowledged());
            sent.fold(peer.queue.len(), usize::saturating_add)
        };
        let table = lock(&self.table);
        table.peers.iter().filter(|(_, peer)| pending(peer) >= count).map(|(id, _)| *id).collect()
    }

    /// Registers a new outbound stream and assigns the peer's send queue to it.
    pub(crate) fn add_outbound(
        &self,
        to: NodeId,
        control: &Arc<StreamControl>,
    ) -> Option<StreamId> {
        let mut table = lock(&self.table);
        table.next_stream += 1;
        let id = StreamId(table.next_stream);
        let Some(peer) = table.peers.get_mut(&to) else {
            table.outbound = table.outbound.saturating_sub(1);
            return None;
        };
        peer.send_stream = SendStream::Stream(id);
        peer.streams.insert(id, Arc::clone(control));
        Some(id)
    }

    /// Handles a failed attempt to open a stream. Returns `true` if queued messages were dropped. If another stream to
    /// the peer is open, that stream sends the messages instead.
    pub(crate) fn dial_failed(&self, to: NodeId) -> bool {
        let mut table = lock(&self.table);
        table.outbound = table.outbound.saturating_sub(1);
        let Some(peer) = table.peers.get_mut(&to) else { return false };
        peer.send_stream = SendStream::None;
        if peer.assign_open_stream() {
            return false;
        }
        let lost = peer.clear_queue();
        table.forget_if_idle(to);
        lost
    }

    /// Records whether a peer admitted this node at the last attempt to open a stream.
    pub(crate) fn record_refusal(&self, by: NodeId, is_refused: bool) {
        let refusing_peers = &mut lock(&self.table).refusing_peers;
        if !is_refused {
            refusing_peers.remove(&by);
        } else if refusing_peers.len() < MAX_REFUSING_PEERS {
            refusing_peers.insert(by);
        }
    }

    /// Peers that rejected this node's last attempt to open a stream, and have not opened a stream to this node since.
    pub(crate) fn refusing_peers(&self) -> BTreeSet<NodeId> {
        lock(&self.table).refusing_peers.clone()
    }

    /// Whether another incoming stream is allowed.
    pub(crate) fn can_accept_stream(&self) -> bool {
        lock(&self.table).inbound < self.limits.inbound_streams
    }

    /// Registers an inbound stream, aborting the peer's oldest stream at the per-peer limit. Returns `None`
    /// at the total limit or during shutdown.
    pub(crate) fn add_inbound(
        &self,
        from: NodeId,
        addr: SocketAddr,
        control: &Arc<StreamControl>,
    ) -> Option<StreamId> {
        let mut table = lock(&self.table);
        if table.stopping || table.inbound >= self.limits.inbound_streams {
            return None;
        }
        // The peer opened a stream, so it now accepts this node as a member.
        table.refusing_peers.remove(&from);
        table.inbound += 1;
        table.next_stream += 1;
        let id = StreamId(table.next_stream);
        let peer = table.peers.entry(from).or_insert_with(|| Peer {
            addr,
            queue: VecDeque::new(),
            bytes: 0,
            send_stream: SendStream::None,
            streams: BTreeMap::new(),
        });
        let theirs = || {
            peer.streams.values().filter(|control| control.is_inbound() && !control.is_aborted())
        };
        if theirs().count() >= self.limits.inbound_streams_per_peer
            && let Some(oldest) = theirs().next()
        {
            oldest.abort();
        }
        peer.streams.insert(id, Arc::clone(control));
        table.wake_at_half_full(&self.limits);
        Some(id)
    }

    /// The current idle timeout, which is shorter while many streams are open.
    pub(crate) fn idle_timeout(&self) -> Duration {
        let crowded = lock(&self.table).is_over_half_full(&self.limits);
        if crowded { self.limits.idle_crowded } else { self.limits.idle }
    }

    /// Detaches a stream from the peer's send queue. Returns the address to dial if the remaining messages
    /// need a new stream.
    pub(crate) fn retire(&self, peer_id: NodeId, id: StreamId) -> Option<SocketAddr> {
        let mut table = lock(&self.table);
        let peer = table.peers.get_mut(&peer_id)?;
        peer.streams.get(&id)?.retire();
        if peer.send_stream == SendStream::Stream(id) { table.assign_stream(peer_id) } else { None }
    }

    /// Removes a closed stream, and drops the send queue if it was assigned to that stream. Returns whether
    /// any queued or unacknowledged messages were lost.
    pub(crate) fn remove_stream(&self, peer_id: NodeId, id: StreamId, unconfirmed: bool) -> bool {
        let mut table = lock(&self.table);
        let Some(peer) = table.peers.get_mut(&peer_id) else { return unconfirmed };
        let control = peer.streams.remove(&id);
        let mut lost = unconfirmed;
        if peer.send_stream == SendStream::Stream(id) {
            peer.send_stream = SendStream::None;
            lost |= peer.clear_queue();
        }
        match control {
            Some(control) if control.is_inbound() => {
                table.inbound = table.inbound.saturating_sub(1);
            }
            Some(_) => table.outbound = table.outbound.saturating_sub(1),
            None => {}
        }
        table.forget_if_idle(peer_id);
        lost
    }

    /// Aborts all streams of a peer.
    pub(crate) fn disconnect(&self, peer_id: NodeId) {
        if let Some(peer) = lock(&self.table).peers.get(&peer_id) {
            peer.streams.values().for_each(|control| control.abort());
        }
    }

    /// Refuses further messages; streams close once their queue is empty.
    pub(crate) fn stop(&self) {
        let mut table = lock(&self.table);
        table.stopping = true;
        table
            .peers
            .values()
            .flat_map(|peer| peer.streams.values())
            .for_each(|control| control.wake());
    }

    /// Whether no peer has a stream or a queue.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.table).peers.is_empty()
    }

    /// Whether further messages are refused.
    pub(crate) fn is_stopping(&self) -> bool {
        lock(&self.table).stopping
    }
}
