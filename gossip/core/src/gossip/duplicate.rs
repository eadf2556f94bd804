//! Detects another node that runs with this node's own keys: a copy of its state directory on another
//! host.
//!
//! Packets in this node's own name are dropped, except for one kind of frame. Three of them prove two
//! such nodes to each other: a question with a random number, an answer that repeats it and adds its
//! own number, and an answer to that. A replayed frame does not repeat a number that is still awaited.
//! Each frame is signed with the node's key, since any member could put this node's name on a packet.

use alloc::vec::Vec;
use core::net::SocketAddr;

use rand::Rng;

use super::{Gossip, Output};
use crate::{
    identity::{Generation, Identity},
    link::Kind,
    packet::{Draft, Opened, PROVEN_SINCE, varint},
};

/// Flag: the sender takes part in the cluster, and is not standing aside.
const TAKES_PART: u8 = 1;

/// Another node that runs with this node's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// Its address.
    pub addr: SocketAddr,
    /// The generation that it started with: the lower one has run for longer.
    pub began: Generation,
    /// Whether it takes part in the cluster.
    pub takes_part: bool,
}

/// The frame that duplicates exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Frame {
    takes_part: bool,
    /// A number for the receiver to repeat; 0 if no answer is wanted.
    number: u64,
    /// The receiver's own number, repeated; 0 in a question.
    repeated: u64,
    began: Generation,
}

impl Frame {
    fn encode(&self, identity: &Identity) -> Vec<u8> {
        let mut bytes = self.unsigned();
        bytes.extend(identity.sign(&signed(&bytes)));
        bytes
    }

    fn unsigned(&self) -> Vec<u8> {
        let mut bytes = Vec::from([if self.takes_part { TAKES_PART } else { 0 }]);
        bytes.extend(self.number.to_be_bytes());
        bytes.extend(self.repeated.to_be_bytes());
        varint::put(self.began.0, &mut bytes);
        bytes
    }

    fn decode(bytes: &[u8], identity: &Identity) -> Option<Self> {
        let (bytes, signature) = bytes.split_last_chunk::<64>()?;
        // Both sides hold the same key, and Ed25519 is deterministic (RFC 8032): compare signatures.
        if identity.sign(&signed(bytes)) != *signature {
            return None;
        }
        let ([flags], rest) = bytes.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (repeated, mut rest) = rest.split_first_chunk()?;
        let began = Generation(varint::take(&mut rest)?);
        let (number, repeated) = (u64::from_be_bytes(*number), u64::from_be_bytes(*repeated));
        // Bytes that follow are left to later versions.
        Some(Self { takes_part: flags & TAKES_PART != 0, number, repeated, began })
    }
}

/// The signed bytes, with a prefix that nothing else signed by this key has.
fn signed(bytes: &[u8]) -> Vec<u8> {
    [b"netdb duplicate", bytes].concat()
}

impl Gossip {
    /// Sets the node's own keys. Without them it neither asks for duplicates nor answers them.
    pub fn set_identity(&mut self, identity: Identity) {
        self.identity = Some(identity);
    }

    /// Asks whether a node with this node's own keys runs at `addr`; [`Output::Duplicate`] reports it.
    pub fn ask_duplicate(&mut self, addr: SocketAddr) {
        let number = self.duplicate_number();
        self.send_duplicate_frame(addr, number, 0);
    }

    /// Starts or stops standing aside: a silent node sends and accepts nothing but duplicate checks, so
    /// the others see it as cut off.
    pub fn set_silent(&mut self, silent: bool) {
        self.silent = silent;
    }

    /// Whether this node stands aside.
    pub fn is_silent(&self) -> bool {
        self.silent
    }

    /// The number that this node awaits. It stays the same until it was repeated, so that a late answer
    /// counts.
    fn duplicate_number(&mut self) -> u64 {
        while self.duplicate_number == 0 {
            self.duplicate_number = self.entropy.next_u64();
        }
        self.duplicate_number
    }

    fn send_duplicate_frame(&mut self, to: SocketAddr, number: u64, repeated: u64) {
        let Some(identity) = &self.identity else { return };
        let me = *self.membership.me();
        let (takes_part, began) = (!self.silent, self.began);
        let frame = Frame { takes_part, number, repeated, began }.encode(identity);
        let mut draft = Draft::new(self.config.mtu, me.id, me.generation, 0);
        if draft.push(Kind::Duplicate as u8, &frame) {
            let key = self.keyring.primary();
            let bytes = draft.seal(key, self.cluster, Some(me.id), &mut *self.entropy);
            self.outputs.push_back(Output::Packet { to, bytes });
        }
    }

    /// Handles a packet in this node's own name.
    pub(super) fn handle_own_id(&mut self, from: SocketAddr, opened: &Opened) {
        let mut frames = opened.frames.clone().filter(|frame| frame.kind == Kind::Duplicate as u8);
        let Some(frame) = frames.next() else {
            // Where packets prove their sender, this one can be anybody's.
            if opened.version < PROVEN_SINCE {
                self.membership.handle_own_id(opened.generation);
            }
            return;
        };
        let identity = self.identity.as_ref();
        let Some(frame) = identity.and_then(|own| Frame::decode(frame.body, own)) else { return };
        let own = self.duplicate_number();
        if frame.number == own || !opened.addressed {
            // The address that was asked is one of this node's own.
            return;
        }
        let is_confirmed = frame.repeated == own;
        if frame.number != 0 {
            // This side is sure already: answer without a question.
            self.send_duplicate_frame(from, if is_confirmed { 0 } else { own }, frame.number);
        }
        if is_confirmed {
            self.duplicate_number = 0;
            let Frame { takes_part, began, .. } = frame;
            if takes_part {
                self.membership.handle_own_id(opened.generation);
            }
            self.outputs.push_back(Output::Duplicate(Duplicate { addr: from, began, takes_part }));
        }
    }
}
