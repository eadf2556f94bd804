//! Every limit of the transport: sizes fixed by the protocol, and configurable bounds.
//!
//! Every limit must be enforced, and has a test at its boundary.

use std::time::Duration;

/// Maximum size of a stream message, in bytes. Both sender and receiver enforce the limit.
pub const MAX_STREAM_MESSAGE: usize = 1024 * 1024;

/// Maximum size of a join request, in bytes. The sender is not a member yet.
pub const MAX_JOIN_REQUEST: usize = 64 * 1024;

/// Maximum size of the response to a join: one stream message minus its status byte.
pub const MAX_JOIN_ANSWER: usize = MAX_STREAM_MESSAGE - 1;

/// Maximum number of bytes of text in a refusal; longer texts are cut at a character boundary.
pub const MAX_REFUSAL_TEXT: usize = 512;

/// The largest datagram sent or accepted, as large as a jumbo frame. Larger ones are dropped and
/// counted.
pub const MAX_DATAGRAM: usize = 9000;

/// Maximum number of source addresses whose handshake rate is tracked; beyond that, new addresses share one
/// allowance.
pub const MAX_SOURCES: usize = 4096;

/// Limits of a transport. The defaults suit a host in a cluster of up to a few thousand nodes.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Timeout from opening the TCP connection until the peer is admitted, including the time that the application
    /// takes to decide. A shorter timeout frees the resources of stalled connections sooner, and a longer timeout
    /// tolerates slow links.
    pub handshake: Duration,
    /// Timeout for sending or receiving one message, and for a stalled write. At the default of 10 s, a 1 MiB
    /// message needs 105 kB/s.
    pub message: Duration,
    /// Idle timeout of a stream. A stream also fails if the peer sends no expected ack for this long.
    pub idle: Duration,
    /// The shorter idle timeout that applies while more than half of the allowed inbound or outbound streams are open.
    /// Without it, a node that contacts many peers one after another would run out of streams.
    pub idle_crowded: Duration,
    /// Maximum concurrent incoming handshakes. Additional connections are closed immediately.
    pub handshakes: usize,
    /// Maximum concurrent handshakes from one source address (IPv6: one /64), so that one silent host can't
    /// take every slot.
    pub handshakes_per_source: usize,
    /// Maximum sustained rate of handshakes from one source address, per second.
    pub handshake_rate: u32,
    /// Maximum burst of handshakes from one source address.
    pub handshake_burst: u32,
    /// Maximum inbound streams per peer. An additional stream replaces the peer's oldest, which is usually
    /// left over from a crash.
    pub inbound_streams_per_peer: usize,
    /// Maximum inbound streams in total. Additional connections are closed before their handshake.
    pub inbound_streams: usize,
    /// Maximum outbound streams, including those still connecting. A send that needs another stream fails.
    pub outbound_streams: usize,
    /// Maximum number of messages queued per peer. Additional sends fail.
    pub queue_messages: usize,
    /// Maximum number of bytes queued per peer. Additional sends fail.
    pub queue_bytes: usize,
    /// Maximum concurrent joins, each of which may buffer a 1 MiB response. Additional joins are rejected as
    /// busy.
    pub joins: usize,
    /// Maximum concurrent joins from one source address (IPv6: one /64). Anyone who has seen a token ID can
    /// start joins and stall them.
    pub joins_per_source: usize,
    /// How long the application may take to answer a join request before the joining node is told that this node is
    /// busy.
    pub join_answer: Duration,
    /// How long [`Transport::shutdown`](crate::Transport::shutdown) waits for queued messages to leave.
    pub shutdown: Duration,
    /// Capacity of the queue of received packets. Additional packets are dropped and counted.
    pub packets: usize,
    /// Capacity of the queue that passes stream messages and requests to the application. Streams wait while the queue
    /// is full.
    pub messages: usize,
    /// Kernel buffer for received packets, in bytes (the kernel may grant less).
    pub receive_buffer: usize,
    /// Kernel buffer for sent packets, in bytes (the kernel may grant less).
    pub send_buffer: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshake: Duration::from_secs(5),
            message: Duration::from_secs(10),
            idle: Duration::from_secs(30),
            idle_crowded: Duration::from_secs(1),
            handshakes: 64,
            handshakes_per_source: 16,
            handshake_rate: 64,
            handshake_burst: 128,
            inbound_streams_per_peer: 2,
            inbound_streams: 512,
            outbound_streams: 512,
            queue_messages: 256,
            queue_bytes: 4 * 1024 * 1024,
            joins: 32,
            joins_per_source: 8,
            join_answer: Duration::from_secs(10),
            shutdown: Duration::from_secs(5),
            packets: 1024,
            messages: 32,
            receive_buffer: 4 * 1024 * 1024,
            send_buffer: 2 * 1024 * 1024,
        }
    }
}
