//! A FIFO queue of frames that are waiting to be put in a packet, bounded in bytes.
//!
//! A frame that is too large for any packet is refused immediately. The head of the queue therefore always fits in an
//! empty packet, and never blocks the queue. An accepted frame is never dropped: it is either put in a packet or
//! returned to the caller.

use alloc::collections::VecDeque;

use super::{frame, max_frame};

/// A value that can be sent as one frame of a packet.
pub trait Framed {
    /// The frame's kind.
    fn kind(&self) -> u8;
    /// The frame's content.
    fn body(&self) -> &[u8];
}

/// Why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The frame doesn't fit in an empty packet.
    #[error("the frame is larger than a packet can carry")]
    TooLarge,
    /// The queue has reached its byte limit.
    #[error("the queue is full")]
    Full,
}

/// A refused frame, and the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused<T> {
    /// The rejected frame, returned to the caller.
    pub frame: T,
    /// Why the frame was rejected.
    pub why: Refusal,
}

/// A queue of frames.
#[derive(Clone, Debug)]
pub struct FrameQueue<T> {
    frames: VecDeque<T>,
    bytes: usize,
    max_frame_len: usize,
    limit: usize,
}

impl<T: Framed> FrameQueue<T> {
    /// An empty queue of frames for packets of `mtu` bytes, holding at most `limit` bytes (each frame
    /// counts with its kind and length).
    pub fn new(mtu: usize, limit: usize) -> Self {
        Self { frames: VecDeque::new(), bytes: 0, max_frame_len: max_frame(mtu), limit }
    }

    /// Queues a frame. Returns it in the error if it is too large or the queue is full.
    pub fn push(&mut self, frame: T) -> Result<(), Refused<T>> {
        if frame.body().len() > self.max_frame_len {
            return Err(Refused { frame, why: Refusal::TooLarge });
        }
        let bytes = self.bytes + encoded_len(&frame);
        if bytes > self.limit {
            return Err(Refused { frame, why: Refusal::Full });
        }
        self.bytes = bytes;
        self.frames.push_back(frame);
        Ok(())
    }

    /// Returns a frame to the front of the queue for retransmission. This ignores the byte limit, so the
    /// queue can exceed it by the bytes that were in flight.
    pub fn requeue(&mut self, frame: T) {
        self.bytes += encoded_len(&frame);
        self.frames.push_front(frame);
    }

    /// Removes and returns the first frame if `accept` returns `true` for it.
    pub fn pop_if(&mut self, accept: impl FnOnce(&T) -> bool) -> Option<T> {
        if !accept(self.frames.front()?) {
            return None;
        }
        let frame = self.frames.pop_front()?;
        self.bytes -= encoded_len(&frame);
        if self.frames.is_empty() {
            // Free the buffer, because a node may have a thousand queues and most of them are seldom used.
            self.frames = VecDeque::new();
        }
        Some(frame)
    }

    /// Takes the first frame.
    pub fn pop(&mut self) -> Option<T> {
        self.pop_if(|_| true)
    }

    /// The frames waiting, first to last.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.frames.iter()
    }

    /// The number of queued frames.
    pub fn len(&self) -> usize {
        self.frames.len()
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// The total encoded size of the queued frames, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The queue's capacity in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }
}

fn encoded_len(frame: &impl Framed) -> usize {
    frame::encoded_len(frame.body().len())
}
