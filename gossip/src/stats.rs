//! Transport counters. Invalid input from unauthenticated peers is counted by reason instead of being logged.
//!
//! Every counter must be incremented somewhere.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A monotonically increasing atomic counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }
}

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)*) => {
        /// The live counters.
        #[derive(Debug, Default)]
        pub(crate) struct Counters { $(pub(crate) $name: Counter,)* }

        /// A reading of all counters since the transport was bound.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats { $($(#[doc = $doc])+ pub $name: u64,)* }

        impl Counters {
            pub(crate) fn read(&self) -> Stats {
                Stats { $($name: self.$name.0.load(Relaxed),)* }
            }
        }

        impl Stats {
            /// Every counter with its name, for metrics.
            pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}

counters! {
    /// Packets received from the socket.
    packets_received,
    /// Total size of the packets received.
    packet_bytes_received,
    /// Packets written to the socket.
    packets_sent,
    /// Total size of the packets sent.
    packet_bytes_sent,
    /// Received packets that were dropped because the application's queue was full.
    packets_not_taken,
    /// Packets dropped because the socket's send buffer was full.
    packets_not_sent,
    /// Packets dropped because they exceeded the maximum datagram size.
    packets_oversized,
    /// Socket errors while sending or receiving packets.
    packet_errors,
    /// Connections closed before their handshake: too many in progress, too many from one source, or
    /// too many streams.
    connections_turned_away,
    /// Incoming handshakes that failed: an invalid hello, wrong keys, a timeout, or a peer that is not
    /// admitted.
    handshakes_refused,
    /// Streams that peers opened to this node.
    streams_accepted,
    /// Streams that this node opened.
    streams_opened,
    /// Attempts to open a stream that failed.
    streams_not_opened,
    /// Streams aborted because the peer timed out or violated the protocol.
    streams_cut,
    /// Messages received completely.
    messages_received,
    /// Total size of the messages received.
    message_bytes_received,
    /// Messages that the peer confirmed.
    messages_delivered,
    /// Messages whose transmission was started.
    messages_sent,
    /// Total size of the messages sent.
    message_bytes_sent,
    /// Joins refused, in plaintext or after the handshake.
    joins_refused,
    /// Join requests that received a successful response.
    joins_answered,
}
