//! One peer: gotatun's protocol state, and the endpoint, counters and queue, which behave like those of the kernel.
//!
//! The daemon judges a path by the counters, so they count whole datagrams, including handshakes and keepalives.

use std::{
    collections::{BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::SystemTime,
};

use bytes::BytesMut;
use gotatun::{
    noise::{Tunn, TunnResult},
    packet::{Packet, WgKind},
};
use netnode_tunnel_control::{self as control, Key};

use crate::udp::Path;

/// Maximum number of packets that wait for a handshake, as in the kernel. At the limit, the oldest is dropped.
pub(crate) const MAX_QUEUED_PACKETS: usize = 128;
/// Packets are padded to a multiple of 16 bytes up to this size, which fits every path. Padding a larger packet could
/// exceed the MTU of its route, which only the kernel knows.
const MAX_PADDED_LEN: usize = 624;
/// After a restart, the ticks at which an unanswered handshake is repeated. The peer keeps using the lost session
/// meanwhile, so WireGuard's retry after 5 s would be too late.
const RESTART_RETRY_TICKS: [u8; 3] = [2, 5, 10];
/// The number of ticks for which a handshake response counts as a handshake in progress.
const CONFIRMATION_TICKS: u8 = 4;

/// The destination for a peer's messages.
pub(crate) trait Outbox {
    /// Sends a message, and returns its size in bytes.
    fn send(&mut self, message: WgKind, path: Path) -> u64;
}

pub(crate) struct Peer {
    key: Key,
    protocol: Tunn,
    path: Option<Path>,
    pub(crate) allowed: BTreeSet<Ipv4Addr>,
    queue: VecDeque<Vec<u8>>,
    received: u64,
    sent: u64,
    handshake_s: Option<u64>,
    /// Whether a session was confirmed. gotatun would send with a first session that the initiator hasn't used yet.
    has_session: bool,
    /// The index of the session in this host's latest handshake response, until the peer uses that session.
    unconfirmed: Option<u32>,
    /// The remaining ticks in which no handshake is started, because the peer is about to confirm a session.
    confirmation_ticks: u8,
    /// Whether anything has arrived since the latest handshake initiation.
    is_answered: bool,
    /// The ticks since a restart, while the peer has no session.
    restart_ticks: Option<u8>,
}

impl Peer {
    pub(crate) fn new(key: Key, protocol: Tunn) -> Self {
        Self {
            key,
            protocol,
            path: None,
            allowed: BTreeSet::new(),
            queue: VecDeque::new(),
            received: 0,
            sent: 0,
            handshake_s: None,
            has_session: false,
            unconfirmed: None,
            confirmation_ticks: 0,
            is_answered: true,
            restart_ticks: None,
        }
    }

    /// Continues from the state in a previous process, whose sessions are lost.
    pub(crate) fn restore(&mut self, state: &control::Peer, outbox: &mut impl Outbox) {
        self.path = state.endpoint.map(|remote| Path { remote, local: state.source });
        (self.received, self.sent, self.handshake_s) =
            (state.received, state.sent, state.handshake_s);
        self.protocol.set_persistent_keepalive(Some(state.keepalive));
        self.restart_ticks = self.path.map(|_| 0);
        self.initiate(false, outbox);
    }

    pub(crate) fn state(&self) -> control::Peer {
        control::Peer {
            key: self.key,
            endpoint: self.path.map(|path| path.remote),
            source: self.path.and_then(|path| path.local),
            keepalive: self.protocol.persistent_keepalive().unwrap_or(0),
            allowed: self.allowed.iter().copied().collect(),
            received: self.received,
            sent: self.sent,
            handshake_s: self.handshake_s,
        }
    }

    /// Applies new settings. Enabling the persistent keepalive sends a keepalive immediately.
    pub(crate) fn configure(
        &mut self,
        endpoint: Option<SocketAddr>,
        keepalive: u16,
        outbox: &mut impl Outbox,
    ) {
        let (had_path, old) = (self.path.is_some(), self.protocol.persistent_keepalive());
        self.path = endpoint.map(|remote| Path { remote, local: None }).or(self.path);
        if old.unwrap_or(0) != keepalive {
            self.protocol.set_persistent_keepalive(Some(keepalive));
        }
        if !had_path && (keepalive > 0 || !self.queue.is_empty()) {
            // Any handshake that the timers have started so far was never sent.
            self.initiate(true, outbox);
        } else if old.is_none() && keepalive > 0 {
            self.send_packet(BytesMut::new(), outbox);
        }
    }

    /// Lets the routing table choose the source address, if it was `local` so far.
    pub(crate) fn forget_source(&mut self, local: IpAddr) {
        if let Some(path) = &mut self.path {
            path.local.take_if(|at| *at == local);
        }
    }

    /// Encrypts and sends a packet, or queues it until there is a session.
    pub(crate) fn send_packet(&mut self, mut packet: BytesMut, outbox: &mut impl Outbox) {
        if packet.len() < MAX_PADDED_LEN {
            packet.resize(packet.len().next_multiple_of(16), 0);
        }
        if let Err(packet) = self.encrypt(Packet::from_bytes(packet), outbox) {
            if self.queue.len() == MAX_QUEUED_PACKETS {
                self.queue.pop_front();
            }
            // The copy releases the caller's buffer.
            self.queue.push_back(packet.to_vec());
            self.initiate(false, outbox);
        }
    }

    /// Handles a message of `length` bytes, and returns the packet that it carries, which is empty in a keepalive. If
    /// the message is authentic, `path` becomes the peer's path.
    pub(crate) fn receive(
        &mut self,
        (message, length): (WgKind, usize),
        path: Option<Path>,
        outbox: &mut impl Outbox,
    ) -> Result<Option<Packet>, Rejected> {
        let session = match &message {
            WgKind::Data(data) => Some(data.header.receiver_idx.get()),
            _ => None,
        };
        let (reply, packet) = match self.protocol.handle_incoming_packet(message) {
            TunnResult::WriteToNetwork(reply) => (Some(reply), None),
            TunnResult::WriteToTunnel(packet) => (None, Some(packet)),
            // A cookie doesn't prove who sent it.
            TunnResult::Done => return Ok(None),
            TunnResult::Err(_) => return Err(Rejected),
        };
        (self.path, self.is_answered) = (path.or(self.path), true);
        self.received = self.received.wrapping_add(length as u64);
        let is_confirmed = match &reply {
            Some(WgKind::HandshakeResp(response)) => {
                self.unconfirmed = Some(response.sender_idx.get());
                self.confirmation_ticks = CONFIRMATION_TICKS;
                false
            }
            Some(_) => true,
            None => {
                self.unconfirmed.take_if(|index| Some(*index) == session).is_some()
                    || !self.has_session
            }
        };
        if let Some(reply) = reply {
            self.send_message(reply, outbox);
        }
        if is_confirmed {
            (self.has_session, self.restart_ticks, self.confirmation_ticks) = (true, None, 0);
            self.handshake_s = SystemTime::UNIX_EPOCH.elapsed().ok().map(|time| time.as_secs());
            self.send_queue(outbox);
        }
        Ok(packet)
    }

    /// Runs the timers.
    pub(crate) fn tick(&mut self, outbox: &mut impl Outbox) {
        self.confirmation_ticks = self.confirmation_ticks.saturating_sub(1);
        match self.protocol.update_timers() {
            Ok(Some(message)) => {
                let is_retry = matches!(message, WgKind::HandshakeInit(_)) && !self.is_answered;
                if is_retry && let Some(path) = &mut self.path {
                    // The source address may be the reason for the silence.
                    path.local = None;
                }
                self.send_message(message, outbox);
            }
            Ok(None) => {}
            // gotatun has given up and stops its timers, but a persistent keepalive must keep trying.
            Err(_) => {
                self.protocol.reset();
                (self.queue, self.has_session) = (VecDeque::new(), false);
            }
        }
        self.restart_ticks = self.restart_ticks.and_then(|ticks| ticks.checked_add(1));
        if self.restart_ticks.is_some_and(|ticks| RESTART_RETRY_TICKS.contains(&ticks)) {
            self.initiate(true, outbox);
        } else if !self.queue.is_empty() {
            self.initiate(false, outbox);
        }
    }

    fn send_queue(&mut self, outbox: &mut impl Outbox) {
        for packet in std::mem::take(&mut self.queue) {
            self.send_packet(packet.as_slice().into(), outbox);
        }
    }

    /// Returns the packet if there is no session.
    fn encrypt(&mut self, packet: Packet, outbox: &mut impl Outbox) -> Result<(), Packet> {
        if !self.has_session {
            return Err(packet);
        }
        let message = self.protocol.encapsulate_with_session(packet)?;
        self.send_message(message.into(), outbox);
        Ok(())
    }

    /// Starts a handshake. Unless `replaces` is set, a handshake in progress continues instead.
    fn initiate(&mut self, replaces: bool, outbox: &mut impl Outbox) {
        if self.path.is_some()
            && self.confirmation_ticks == 0
            && let Some(message) = self.protocol.format_handshake_initiation(replaces)
        {
            self.send_message(message.into(), outbox);
        }
    }

    fn send_message(&mut self, message: WgKind, outbox: &mut impl Outbox) {
        self.is_answered &= !matches!(message, WgKind::HandshakeInit(_));
        if let Some(path) = self.path {
            self.sent = self.sent.wrapping_add(outbox.send(message, path));
        }
    }
}

/// A message was forged, replayed, or belongs to no current session. Nothing has changed.
pub(crate) struct Rejected;
