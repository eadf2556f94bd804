//! The state that a stream's task shares with the table of peers.
//!
//! Only the stream's task may change the [`Flow`]. This module must never do I/O or wait.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use tokio::{sync::Notify, time::Instant};

use crate::stop::lock;

/// The state of a stream that other tasks see and control.
#[derive(Debug)]
pub(crate) struct StreamControl {
    inbound: bool,
    /// Whether the stream has stopped taking messages from the peer's send queue.
    retired: AtomicBool,
    aborted: AtomicBool,
    pub(crate) abort_signal: Notify,
    pub(crate) wake: Notify,
    pub(crate) flow: Mutex<Flow>,
}

/// Message counts, acknowledgements and close state for both directions of a stream.
#[derive(Debug)]
pub(crate) struct Flow {
    /// When a record was last sent or received.
    pub(crate) last_activity: Instant,
    /// When the current wait for an ack began, or `None` if all sent messages are acknowledged.
    pub(crate) unacked_since: Option<Instant>,
    pub(crate) sent: u64,
    pub(crate) acked: u64,
    pub(crate) received: u64,
    pub(crate) ack_sent: u64,
    pub(crate) close_sent: Option<Instant>,
    pub(crate) peer_closed: bool,
}

impl StreamControl {
    pub(crate) fn new(inbound: bool) -> Arc<Self> {
        Arc::new(Self {
            inbound,
            retired: AtomicBool::new(false),
            aborted: AtomicBool::new(false),
            abort_signal: Notify::new(),
            wake: Notify::new(),
            flow: Mutex::new(Flow {
                last_activity: Instant::now(),
                unacked_since: None,
                sent: 0,
                acked: 0,
                received: 0,
                ack_sent: 0,
                close_sent: None,
                peer_closed: false,
            }),
        })
    }

    /// Whether the peer opened this stream.
    pub(crate) fn is_inbound(&self) -> bool {
        self.inbound
    }

    /// Whether the stream can still take messages from the peer's queue.
    pub(crate) fn is_open(&self) -> bool {
        !self.retired.load(SeqCst) && !self.is_aborted()
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.aborted.load(SeqCst)
    }

    /// The number of messages that were sent and are not acknowledged yet.
    pub(crate) fn unacknowledged(&self) -> usize {
        let flow = lock(&self.flow);
        usize::try_from(flow.sent.saturating_sub(flow.acked)).unwrap_or(usize::MAX)
    }

    /// Wakes the stream's writer, so that it checks for a message, ack or close to send.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Stops taking messages from the queue.
    pub(crate) fn retire(&self) {
        self.retired.store(true, SeqCst);
    }

    /// Ends the stream immediately.
    pub(crate) fn abort(&self) {
        self.aborted.store(true, SeqCst);
        self.abort_signal.notify_one();
    }
}

impl Flow {
    pub(crate) fn has_unacked(&self) -> bool {
        self.sent > self.acked
    }

    /// Both sides have closed, and every message is acknowledged.
    pub(crate) fn is_done(&self) -> bool {
        self.close_sent.is_some()
            && self.peer_closed
            && !self.has_unacked()
            && self.ack_sent == self.received
    }
}
