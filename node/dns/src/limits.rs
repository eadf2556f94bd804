//! The resource limits and timeouts of this crate. [`Stats`](crate::Stats) counts how often they are reached.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};

/// The largest answer over UDP that is sent or requested, in bytes: passes every link unfragmented (DNS
/// flag day 2020).
pub const UDP_SIZE: u16 = 1_232;
/// The largest answer over UDP to a client without EDNS, in bytes (RFC 1035, section 4.2.1).
pub const PLAIN_SIZE: u16 = 512;
/// The largest query over UDP, in bytes; a longer one is dropped.
pub const MAX_UDP_QUERY: usize = UDP_SIZE as usize;
/// The largest query over TCP, in bytes; a longer one ends the connection.
pub const MAX_TCP_QUERY: usize = 4_096;

/// Datagrams received or sent in one system call.
pub const BATCH: usize = 32;
/// Maximum number of batches read from one socket before yielding to other tasks.
pub const TURNS: usize = 4;

/// Maximum number of TCP connections per sandbox. Additional connections wait until the query deadline, and
/// are then closed.
pub const MAX_CONNECTIONS: usize = 1_024;
/// The listen backlog of each sandbox's TCP socket.
pub const BACKLOG: i32 = 4_096;
/// Receive buffer size of a sandbox's UDP socket, in bytes. The kernel doubles this, and charges about 800
/// bytes per query.
pub const RECEIVE_BUFFER: usize = 4 << 20;
/// Maximum number of forwarded queries pending on one TCP connection. At the limit, reading pauses.
pub const MAX_PIPELINED: usize = 128;
/// How long a connection may stay open without a complete query (RFC 7766, section 6.2.3).
pub const IDLE: Duration = Duration::from_secs(10);
/// How long a client may take to accept one answer over TCP.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of forwarded queries pending per sandbox. Additional queries are refused.
pub const MAX_WAITING: usize = 8_192;
/// Maximum number of a sandbox's pending queries that are forwarded concurrently. The rest are queued until
/// their deadline.
pub const MAX_ASKING: usize = 1_024;
/// Number of queries that each sandbox may forward even when [`MAX_IN_FLIGHT`] is reached.
pub const RESERVED: usize = 4;
/// Maximum number of distinct upstream queries in flight, not counting [`RESERVED`] queries.
pub const MAX_IN_FLIGHT: usize = 4_096;

/// Maximum number of bytes copied from the host's `resolv.conf` to a sandbox's.
pub const MAX_KEPT: usize = 4_096;
/// Maximum number of upstream resolvers. Additional resolvers are ignored.
pub const MAX_UPSTREAMS: usize = 8;
/// Maximum number of upstream attempts per query.
pub const MAX_TRIES: usize = 6;
/// Maximum number of mismatched datagrams before an attempt fails.
pub const MAX_STRAYS: usize = 16;
/// Maximum number of records in an upstream response. Larger responses are rejected.
pub const MAX_RECORDS: usize = 1_024;
/// Maximum number of CNAME records to follow when finding the addresses that an egress rule for a domain name allows.
pub const MAX_CNAMES: usize = 16;
/// Maximum number of bytes read from an upstream datagram.
pub const MAX_DATAGRAM: usize = 4_096;

/// Maximum number of cached responses. Entries are evicted from the client that uses the most bytes.
pub const MAX_CACHED: usize = 10_000;
/// Maximum size of the cache, in bytes.
pub const MAX_CACHED_BYTES: usize = 4 << 20;
/// Maximum time for which a response is cached, in seconds.
pub const MAX_TTL: u32 = 86_400;
/// The longest time that a negative answer is cached, in seconds (RFC 2308, section 5).
pub const MAX_NEGATIVE_TTL: u32 = 300;
/// How long a failure is cached (RFC 9520, section 3.2).
pub const FAILURE_LIFE: Duration = Duration::from_secs(1);

/// The limits on queries and connections that are in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) connections: usize,
    pub(crate) waiting: usize,
    pub(crate) asking: usize,
    pub(crate) in_flight: usize,
}

impl Limits {
    /// Limits that a test reaches with few sockets.
    #[cfg(test)]
    pub(crate) const SMALL: Self =
        Self { connections: 16, waiting: 160, asking: 50, in_flight: 100 };

    /// Returns the default limits, reduced to fit `RLIMIT_NOFILE`. Each query in flight and each connection
    /// uses one or two descriptors, and the rest of the process needs some too.
    pub(crate) fn from_rlimit() -> Self {
        let files = getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok());
        let files: usize = files.unwrap_or(usize::MAX);
        Self {
            connections: MAX_CONNECTIONS.min(files / 16),
            waiting: MAX_WAITING,
            asking: MAX_ASKING.min(files / 16),
            in_flight: MAX_IN_FLIGHT.min(files / 4),
        }
    }
}
