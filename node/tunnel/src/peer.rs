//! One peer: gotatun's protocol state, and the endpoint, counters and queue, which behave like those of the kernel.
//!
//! The daemon judges a path by the counters, so they count whole datagrams, including handshakes and keepalives.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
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
/// gotatun keeps eight sessions in a ring, where unconfirmed sessions eventually overwrite the session that it sends
/// with. After this many of them in a row, nothing is sent until a session is confirmed.
const MAX_UNCONFIRMED_SESSIONS: u8 = 4;

/// What a peer needs from the rest of the tunnel.
pub(crate) trait Context {
    /// Creates the protocol state for the peer with this key and persistent keepalive.
    fn new_protocol(&self, key: Key, keepalive: u16) -> Tunn;

    /// The source address that the routing table chooses for an IPv4 endpoint.
    fn default_source(&self, remote: SocketAddr) -> Option<IpAddr>;

    /// Sends a message, and returns its size in bytes.
    fn send(&mut self, message: WgKind, path: Path) -> u64;
}

pub(crate) struct Peer {
    key: Key,
    /// Created on first use, because it takes about 20 kB and most peers of a large cluster are never dialled.
    protocol: Option<Box<Tunn>>,
    keepalive: u16,
    /// The path on which messages are sent.
    path: Option<Path>,
    /// The path of the latest authentic message, unless `path` was changed since.
    arrival: Option<Path>,
    pub(crate) allowed: BTreeSet<Ipv4Addr>,
    queue: VecDeque<Vec<u8>>,
    received: u64,
    sent: u64,
    handshake_s: Option<u64>,
    /// Whether the current session is confirmed. gotatun would also send with a session that the initiator never got.
    has_session: bool,
    /// The index of the session in this host's latest handshake response, until the peer uses that session.
    unconfirmed: Option<u32>,
    /// The number of handshake responses since a session was last confirmed.
    unconfirmed_count: u8,
    /// The remaining ticks in which no handshake is started, because the peer is about to confirm a session.
    confirmation_ticks: u8,
    /// Whether anything has arrived since the latest handshake initiation.
    is_answered: bool,
    /// The ticks since a restart, while the peer has no session.
    restart_ticks: Option<u8>,
}

impl Peer {
    pub(crate) fn new(key: Key) -> Self {
        Self {
            key,
            protocol: None,
            keepalive: 0,
            path: None,
            arrival: None,
            allowed: BTreeSet::new(),
            queue: VecDeque::new(),
            received: 0,
            sent: 0,
            handshake_s: None,
            has_session: false,
            unconfirmed: None,
            unconfirmed_count: 0,
            confirmation_ticks: 0,
            is_answered: true,
            restart_ticks: None,
        }
    }

    /// Continues from the state in a previous process, whose sessions are lost.
    pub(crate) fn restore(&mut self, state: &control::Peer, context: &mut impl Context) {
        self.path = state.endpoint.map(|remote| Path { remote, local: state.source });
        (self.received, self.sent, self.handshake_s) =
            (state.received, state.sent, state.handshake_s);
        self.keepalive = state.keepalive;
        self.restart_ticks = self.path.map(|_| 0);
        self.initiate(false, context);
    }

    pub(crate) fn state(&self) -> control::Peer {
        control::Peer {
            key: self.key,
            endpoint: self.path.map(|path| path.remote),
            source: self.path.and_then(|path| path.local),
            keepalive: self.keepalive,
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
        context: &mut impl Context,
    ) {
        let (had_path, old) = (self.path.is_some(), mem::replace(&mut self.keepalive, keepalive));
        if let Some(remote) = endpoint {
            (self.path, self.arrival) = (Some(Path { remote, local: None }), None);
        }
        if old != keepalive
            && let Some(protocol) = &mut self.protocol
        {
            protocol.set_persistent_keepalive(Some(keepalive));
        }
        if !had_path && (keepalive > 0 || !self.queue.is_empty()) {
            self.initiate(true, context);
        } else if old == 0 && keepalive > 0 {
            self.send_packet(BytesMut::new(), context);
        }
    }

    /// Lets the routing table choose the source address, if it was `local` so far.
    pub(crate) fn forget_source(&mut self, local: IpAddr) {
        if self.path.as_mut().and_then(|path| path.local.take_if(|at| *at == local)).is_some() {
            self.arrival = None;
        }
    }

    /// Encrypts and sends a packet, or queues it until there is a session.
    pub(crate) fn send_packet(&mut self, mut packet: BytesMut, context: &mut impl Context) {
        if packet.len() < MAX_PADDED_LEN {
            packet.resize(packet.len().next_multiple_of(16), 0);
        }
        if let Err(packet) = self.encrypt(Packet::from_bytes(packet), context) {
            if self.queue.len() == MAX_QUEUED_PACKETS {
                self.queue.pop_front();
            }
            // The copy releases the caller's buffer.
            self.queue.push_back(packet.to_vec());
            self.initiate(false, context);
        }
    }

    /// Handles a message of `length` bytes, and returns the packet that it carries, which is empty in a keepalive. If
    /// the message is authentic, `path` becomes the peer's path.
    pub(crate) fn receive(
        &mut self,
        (message, length): (WgKind, usize),
        path: Option<Path>,
        context: &mut impl Context,
    ) -> Result<Option<Packet>, Rejected> {
        let session = match &message {
            WgKind::Data(data) => Some(data.header.receiver_idx.get()),
            _ => None,
        };
        let (reply, packet) = match self.protocol(context).handle_incoming_packet(message) {
            TunnResult::WriteToNetwork(reply) => (Some(reply), None),
            TunnResult::WriteToTunnel(packet) => (None, Some(packet)),
            // A cookie doesn't prove who sent it.
            TunnResult::Done => return Ok(None),
            TunnResult::Err(_) => return Err(Rejected),
        };
        if let Some(path) = path.filter(|path| self.arrival != Some(*path) || reply.is_some()) {
            self.roam(path, context);
        }
        self.is_answered = true;
        self.received = self.received.wrapping_add(length as u64);
        let is_confirmed = match &reply {
            Some(WgKind::HandshakeResp(response)) => {
                self.unconfirmed = Some(response.sender_idx.get());
                self.unconfirmed_count = self.unconfirmed_count.saturating_add(1);
                self.has_session &= self.unconfirmed_count < MAX_UNCONFIRMED_SESSIONS;
                self.confirmation_ticks = CONFIRMATION_TICKS;
                false
            }
            None if self.unconfirmed != session => !self.has_session,
            _ => {
                self.unconfirmed.take_if(|index| Some(*index) == session);
                self.unconfirmed_count = 0;
                true
            }
        };
        if let Some(reply) = reply {
            self.send_message(reply, context);
        }
        if is_confirmed {
            (self.has_session, self.restart_ticks, self.confirmation_ticks) = (true, None, 0);
            self.handshake_s = SystemTime::UNIX_EPOCH.elapsed().ok().map(|time| time.as_secs());
            self.send_queue(context);
        }
        Ok(packet)
    }

    /// Runs the timers.
    pub(crate) fn tick(&mut self, context: &mut impl Context) {
        self.confirmation_ticks = self.confirmation_ticks.saturating_sub(1);
        let Some(protocol) = &mut self.protocol else { return };
        match protocol.update_timers() {
            Ok(Some(WgKind::Data(_))) if !self.has_session => self.initiate(false, context),
            Ok(Some(message)) => {
                let is_retry = matches!(message, WgKind::HandshakeInit(_)) && !self.is_answered;
                if is_retry && let Some(path) = &mut self.path {
                    // The source address may be the reason for the silence.
                    (path.local, self.arrival) = (None, None);
                }
                self.send_message(message, context);
            }
            Ok(None) => {}
            // gotatun has given up and stops its timers, but a persistent keepalive must keep trying.
            Err(_) => {
                protocol.reset();
                (self.queue, self.has_session) = (VecDeque::new(), false);
            }
        }
        self.restart_ticks = self.restart_ticks.and_then(|ticks| ticks.checked_add(1));
        if self.restart_ticks.is_some_and(|ticks| RESTART_RETRY_TICKS.contains(&ticks)) {
            self.initiate(true, context);
        } else if !self.queue.is_empty() {
            self.initiate(false, context);
        }
    }

    /// Replies from the address that the peer has dialled. If the routing table chooses that address anyway, the source
    /// stays open, so that it follows a change of the uplink as it does with the kernel's WireGuard.
    fn roam(&mut self, arrival: Path, context: &impl Context) {
        let local = arrival.local.filter(|at| context.default_source(arrival.remote) != Some(*at));
        (self.path, self.arrival) = (Some(Path { local, ..arrival }), Some(arrival));
    }

    fn protocol(&mut self, context: &impl Context) -> &mut Tunn {
        self.protocol.get_or_insert_with(|| context.new_protocol(self.key, self.keepalive).into())
    }

    fn send_queue(&mut self, context: &mut impl Context) {
        for packet in mem::take(&mut self.queue) {
            self.send_packet(packet.as_slice().into(), context);
        }
    }

    /// Returns the packet if there is no session.
    fn encrypt(&mut self, packet: Packet, context: &mut impl Context) -> Result<(), Packet> {
        if !self.has_session {
            return Err(packet);
        }
        let message = self.protocol(context).encapsulate_with_session(packet)?;
        self.send_message(message.into(), context);
        Ok(())
    }

    /// Starts a handshake. Unless `replaces` is set, a handshake in progress continues instead.
    fn initiate(&mut self, replaces: bool, context: &mut impl Context) {
        if self.path.is_some()
            && self.confirmation_ticks == 0
            && let Some(message) = self.protocol(context).format_handshake_initiation(replaces)
        {
            self.send_message(message.into(), context);
        }
    }

    fn send_message(&mut self, message: WgKind, context: &mut impl Context) {
        self.is_answered &= !matches!(message, WgKind::HandshakeInit(_));
        if let Some(path) = self.path {
            self.sent = self.sent.wrapping_add(context.send(message, path));
        }
    }
}

/// A message was forged, replayed, or belongs to no current session. Nothing has changed.
pub(crate) struct Rejected;
