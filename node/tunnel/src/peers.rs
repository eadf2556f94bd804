//! The table of peers, which finds the peer for each packet and datagram. It performs no I/O.
//!
//! The cost of a packet must not depend on the number of peers, and a datagram changes nothing until it is
//! authenticated.
#![expect(clippy::disallowed_types, reason = "lookups take constant time, and no order is visible")]

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::BytesMut;
use gotatun::{
    noise::{
        Tunn, TunnResult, handshake::parse_handshake_anon, index_table::IndexTable,
        rate_limiter::RateLimiter,
    },
    packet::{Packet, WgKind},
    x25519::{PublicKey, StaticSecret},
};
use netnode_tunnel_control::{self as control, Key, PeerChange};

use crate::{
    offload::{self, Destination},
    peer::{Context, Peer},
    udp::{Path, Transmit},
};

/// The handshakes per second above which an address must present a cookie.
const MAX_HANDSHAKES_PER_ADDRESS: u64 = 100;
/// The failed handshake initiations per tick above which every address must present a cookie.
const MAX_FAILED_HANDSHAKES: u32 = 100;
/// The message type of a handshake initiation.
const INITIATION: u8 = 1;

/// The position of a peer in [`Peers::slots`].
type Slot = usize;

pub(crate) struct Peers {
    private: StaticSecret,
    public: PublicKey,
    slots: Vec<Option<Peer>>,
    by_key: BTreeMap<Key, Slot>,
    by_address: HashMap<Ipv4Addr, Slot>,
    /// The peers by the indices of their sessions and handshakes. Each tick removes the indices that have expired.
    by_index: HashMap<u32, Slot>,
    indices: IndexTable,
    limiter: Arc<RateLimiter>,
    /// Demands a cookie from every address, because a limit for each address doesn't stop forged addresses.
    strict_limiter: RateLimiter,
    /// The failed handshake initiations in the previous tick and in this tick.
    failed_handshakes: [u32; 2],
    scratch: BytesMut,
}

/// Serves one peer. It sends the peer's messages, and records the indices that responses will carry.
struct PeerContext<'a, T> {
    slot: Slot,
    private: &'a StaticSecret,
    indices: &'a IndexTable,
    limiter: &'a Arc<RateLimiter>,
    by_index: &'a mut HashMap<u32, Slot>,
    network: &'a mut T,
}

impl Peers {
    pub(crate) fn new(private: Key) -> Self {
        let private = StaticSecret::from(private);
        let public = PublicKey::from(&private);
        Self {
            private,
            public,
            slots: Vec::new(),
            by_key: BTreeMap::new(),
            by_address: HashMap::new(),
            by_index: HashMap::new(),
            indices: IndexTable::from_os_rng(),
            limiter: Arc::new(RateLimiter::new(&public, MAX_HANDSHAKES_PER_ADDRESS)),
            strict_limiter: RateLimiter::new(&public, 0),
            failed_handshakes: [0; 2],
            scratch: BytesMut::new(),
        }
    }

    pub(crate) fn public(&self) -> Key {
        self.public.to_bytes()
    }

    pub(crate) fn states(&self) -> Vec<control::Peer> {
        let peers = self.by_key.values().filter_map(|slot| self.slots.get(*slot)?.as_ref());
        peers.map(Peer::state).collect()
    }

    /// Adds a peer of the previous process, and starts a handshake if it has an endpoint.
    pub(crate) fn restore(&mut self, state: &control::Peer, network: &mut impl Transmit) {
        let slot = self.find_or_add(state.key);
        self.allow(slot, &state.allowed);
        self.with_peer(slot, network, |peer, context| peer.restore(state, context));
    }

    pub(crate) fn set(&mut self, change: &PeerChange, network: &mut impl Transmit) {
        let slot = self.find_or_add(change.key);
        if change.replaces_allowed {
            self.clear_allowed(slot);
        }
        self.allow(slot, &change.allowed);
        let endpoint = change.endpoint.map(|at| match at.ip().to_canonical() {
            IpAddr::V4(address) => (address, at.port()).into(),
            IpAddr::V6(_) => at,
        });
        let endpoint = endpoint.filter(|at| !self.is_inside(*at));
        self.with_peer(slot, network, |peer, context| {
            peer.configure(endpoint, change.keepalive, context);
        });
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        let Some(slot) = self.by_key.remove(key) else { return };
        self.clear_allowed(slot);
        self.slots.get_mut(slot).map(Option::take);
    }

    /// Stops sending from a local address.
    pub(crate) fn forget_source(&mut self, local: IpAddr) {
        self.slots.iter_mut().flatten().for_each(|peer| peer.forget_source(local));
    }

    /// Encrypts a packet for the peer that has its destination as an allowed IP, or drops it if there is none.
    pub(crate) fn send(&mut self, packet: BytesMut, network: &mut impl Transmit) {
        let slot = offload::addresses(&packet).and_then(|(_, to)| self.by_address.get(&to));
        if let Some(&slot) = slot {
            self.with_peer(slot, network, |peer, context| peer.send_packet(packet, context));
        }
    }

    /// Handles a datagram, and calls `deliver` if it carries a packet from one of its sender's allowed IPs.
    pub(crate) fn receive(
        &mut self,
        (datagram, path): (&[u8], Path),
        network: &mut impl Transmit,
        deliver: impl FnOnce(&[u8], Destination),
    ) {
        let Some((slot, decrypted)) = self.authenticate(datagram, path, network) else {
            let [_, failed] = &mut self.failed_handshakes;
            *failed = failed.saturating_add((datagram.first() == Some(&INITIATION)).into());
            return;
        };
        if let Some(packet) = decrypted.as_deref().and_then(offload::without_padding)
            && let Some((from, to)) = offload::addresses(packet)
            && self.by_address.get(&from) == Some(&slot)
        {
            let is_relayed = self.by_address.contains_key(&to);
            deliver(packet, if is_relayed { Destination::Peer } else { Destination::ThisHost });
        }
    }

    /// Runs the timers of all peers.
    pub(crate) fn tick(&mut self, network: &mut impl Transmit) {
        self.limiter.try_reset_count();
        self.strict_limiter.try_reset_count();
        self.failed_handshakes = [self.failed_handshakes[1], 0];
        for slot in 0..self.slots.len() {
            self.with_peer(slot, network, |peer, context| peer.tick(context));
        }
        self.by_index.retain(|index, _| self.indices.in_use(*index));
    }

    fn authenticate(
        &mut self,
        datagram: &[u8],
        path: Path,
        network: &mut impl Transmit,
    ) -> Option<(Slot, Option<Packet>)> {
        let is_flooded = datagram.first() == Some(&INITIATION)
            && self.failed_handshakes.iter().any(|count| *count > MAX_FAILED_HANDSHAKES);
        let limiter = if is_flooded { &self.strict_limiter } else { &*self.limiter };
        self.scratch.extend_from_slice(datagram);
        let message =
            match limiter.verify_packet(path.remote, Packet::from_bytes(self.scratch.split())) {
                Ok(message) => message,
                Err(TunnResult::WriteToNetwork(cookie)) => {
                    network.transmit(&Packet::from(cookie), path);
                    return None;
                }
                Err(_) => return None,
            };
        let slot = *match &message {
            WgKind::HandshakeInit(initiation) => {
                let sender = parse_handshake_anon(&self.private, &self.public, initiation).ok()?;
                self.by_key.get(&sender.peer_static_public)
            }
            WgKind::HandshakeResp(response) => self.by_index.get(&response.receiver_idx.get()),
            WgKind::CookieReply(cookie) => self.by_index.get(&cookie.receiver_idx.get()),
            WgKind::Data(data) => self.by_index.get(&data.header.receiver_idx.get()),
        }?;
        let path = Some(path).filter(|path| !self.is_inside(path.remote));
        let result = self.with_peer(slot, network, |peer, context| {
            peer.receive((message, datagram.len()), path, context)
        });
        Some((slot, result?.ok()?))
    }

    /// Whether datagrams to this endpoint would return to the link, and be encrypted again without end.
    fn is_inside(&self, endpoint: SocketAddr) -> bool {
        matches!(endpoint.ip(), IpAddr::V4(address) if self.by_address.contains_key(&address))
    }

    fn with_peer<T: Transmit, R>(
        &mut self,
        slot: Slot,
        network: &mut T,
        call: impl FnOnce(&mut Peer, &mut PeerContext<'_, T>) -> R,
    ) -> Option<R> {
        let Self { slots, private, indices, limiter, by_index, .. } = self;
        let mut context = PeerContext { slot, private, indices, limiter, by_index, network };
        Some(call(slots.get_mut(slot)?.as_mut()?, &mut context))
    }

    fn find_or_add(&mut self, key: Key) -> Slot {
        if let Some(slot) = self.by_key.get(&key) {
            return *slot;
        }
        let peer = Some(Peer::new(key));
        let slot = self.slots.iter().position(Option::is_none).unwrap_or(self.slots.len());
        match self.slots.get_mut(slot) {
            Some(free) => *free = peer,
            None => self.slots.push(peer),
        }
        self.by_key.insert(key, slot);
        slot
    }

    fn allow(&mut self, slot: Slot, addresses: &[Ipv4Addr]) {
        for address in addresses {
            let previous = self.by_address.insert(*address, slot);
            if let Some(previous) = previous.and_then(|previous| self.peer_mut(previous)) {
                previous.allowed.remove(address);
            }
            if let Some(peer) = self.peer_mut(slot) {
                peer.allowed.insert(*address);
            }
        }
    }

    fn clear_allowed(&mut self, slot: Slot) {
        let allowed = self.peer_mut(slot).map(|peer| mem::take(&mut peer.allowed));
        for address in allowed.unwrap_or_default() {
            self.by_address.remove(&address);
        }
    }

    fn peer_mut(&mut self, slot: Slot) -> Option<&mut Peer> {
        self.slots.get_mut(slot)?.as_mut()
    }
}

impl<T: Transmit> Context for PeerContext<'_, T> {
    fn new_protocol(&self, key: Key, keepalive: u16) -> Tunn {
        let (indices, limiter) = (self.indices.clone(), Arc::clone(self.limiter));
        Tunn::new(self.private.clone(), key.into(), None, Some(keepalive), indices, limiter)
    }

    fn default_source(&self, remote: SocketAddr) -> Option<IpAddr> {
        self.network.default_source(remote)
    }

    fn send(&mut self, message: WgKind, path: Path) -> u64 {
        let index = match &message {
            WgKind::HandshakeInit(initiation) => Some(initiation.sender_idx.get()),
            WgKind::HandshakeResp(response) => Some(response.sender_idx.get()),
            WgKind::CookieReply(_) | WgKind::Data(_) => None,
        };
        if let Some(index) = index {
            self.by_index.insert(index, self.slot);
        }
        let datagram = Packet::from(message);
        self.network.transmit(&datagram, path);
        datagram.len() as u64
    }
}
