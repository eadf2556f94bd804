//! The frames that are queued for a peer, and the packets in flight to that peer. Timing is decided in [`super::peer`].
//!
//! A node may have a thousand peers, most of them idle, so this state is allocated only while a peer has traffic.

use alloc::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    vec::Vec,
};

use super::Kind;
use crate::{
    config::Config,
    membership::Outgoing,
    packet::{FrameQueue, Framed, encoded_len},
    time::Time,
};

/// A queued frame.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) kind: Kind,
    pub(crate) frame: Arc<[u8]>,
    pub(crate) token: u64,
    pub(super) retries: u32,
    /// Whether the frame has been reported as late.
    pub(crate) reported_late: bool,
}

impl Item {
    pub(crate) fn new(kind: Kind, frame: Arc<[u8]>, token: u64) -> Self {
        Self { kind, frame, token, retries: 0, reported_late: false }
    }
}

impl Framed for Item {
    fn kind(&self) -> u8 {
        self.kind as u8
    }
    fn body(&self) -> &[u8] {
        &self.frame
    }
}

/// A packet that is not acknowledged yet.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) sent: Time,
    pub(super) deadline: Time,
    pub(super) items: Vec<Item>,
}

/// The outgoing frames and packets of one peer.
#[derive(Debug)]
pub(super) struct Traffic {
    pub(super) messages: VecDeque<Outgoing>,
    pub(super) reliable: FrameQueue<Item>,
    pub(super) unreliable: FrameQueue<Item>,
    pub(super) flight: BTreeMap<u64, InFlight>,
    flight_bytes: usize,
}

impl Traffic {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            messages: VecDeque::new(),
            reliable: FrameQueue::new(config.mtu, config.queue_bytes),
            unreliable: FrameQueue::new(config.mtu, config.queue_bytes),
            flight: BTreeMap::new(),
            flight_bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.reliable.is_empty()
            && self.unreliable.is_empty()
            && self.flight.is_empty()
    }

    /// Bytes of frames queued and in flight, with their headers.
    pub(super) fn bytes(&self) -> usize {
        self.reliable.bytes() + self.unreliable.bytes() + self.flight_bytes
    }

    /// The number of queued frames and membership messages.
    pub(super) fn queued(&self) -> usize {
        self.reliable.len() + self.unreliable.len() + self.messages.len()
    }

    /// Iterates over the reliable frames that are in flight or queued.
    pub(super) fn unconfirmed(&self) -> impl Iterator<Item = &Item> {
        self.flight.values().flat_map(|flight| &flight.items).chain(self.reliable.iter())
    }

    /// Whether the congestion window allows another packet with reliable frames.
    pub(super) fn is_window_open(&self, window: u32) -> bool {
        u32::try_from(self.flight.len()).is_ok_and(|flying| flying < window)
    }

    /// Queues a frame whose size was checked; `false` if the queue is full.
    pub(super) fn push(&mut self, item: Item, limit: usize) -> bool {
        let room = self.bytes() + encoded_len(item.frame.len()) <= limit;
        let queue = if item.kind.is_acked() { &mut self.reliable } else { &mut self.unreliable };
        room && queue.push(item).is_ok()
    }

    pub(super) fn add_in_flight(&mut self, number: u64, flight: InFlight) {
        self.flight_bytes += total_bytes(&flight.items);
        self.flight.insert(number, flight);
    }

    pub(super) fn remove_in_flight(&mut self, number: u64) -> Option<InFlight> {
        let flight = self.flight.remove(&number)?;
        self.flight_bytes -= total_bytes(&flight.items);
        Some(flight)
    }

    /// Discards all queued and in-flight frames, and returns those that required an ack.
    pub(super) fn fail(&mut self) -> Vec<Item> {
        let flight = core::mem::take(&mut self.flight);
        self.flight_bytes = 0;
        let mut items: Vec<Item> = flight.into_values().flat_map(|flight| flight.items).collect();
        while let Some(item) = self.reliable.pop() {
            items.push(item);
        }
        while self.unreliable.pop().is_some() {}
        items
    }
}

fn total_bytes(items: &[Item]) -> usize {
    items.iter().map(|item| encoded_len(item.frame.len())).sum()
}
