//! Every limit of this crate. Reaching one is counted, see [`Stats`](crate::Stats).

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
/// Batches of one socket before other tasks get their turn.
pub const TURNS: usize = 4;

/// TCP connections of one sandbox; further ones wait, and are closed after a question's deadline.
pub const MAX_CONNECTIONS: usize = 1_024;
/// Connections of one sandbox that wait to be accepted; the kernel makes further ones try again.
pub const BACKLOG: i32 = 4_096;
/// Bytes of datagrams that wait in a sandbox's socket; the kernel drops further ones. It doubles this, and
/// counts about 800 bytes for a query.
pub const RECEIVE_BUFFER: usize = 4 << 20;
/// Queries of one connection that wait for an upstream; the next is read when one is answered.
pub const MAX_PIPELINED: usize = 128;
/// How long a connection may stay open without a complete query (RFC 7766, section 6.2.3).
pub const IDLE: Duration = Duration::from_secs(10);
/// How long a client may take to accept one answer over TCP.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries of one sandbox that wait for an upstream; further ones are refused.
pub const MAX_WAITING: usize = 8_192;
/// Those among them that are asked at a time; the others wait their turn, until a question's deadline.
pub const MAX_ASKING: usize = 1_024;
/// Those among them that are forwarded even while too many questions are in flight.
pub const RESERVED: usize = 4;
/// Different questions in flight; beyond that, all but the reserved ones wait their turn.
pub const MAX_IN_FLIGHT: usize = 4_096;

/// Bytes copied from the host's `resolv.conf` to a sandbox's; further entries are left out.
pub const MAX_KEPT: usize = 4_096;
/// Upstream resolvers of a host; further ones are ignored.
pub const MAX_UPSTREAMS: usize = 8;
/// Attempts for one question.
pub const MAX_TRIES: usize = 6;
/// Wrong datagrams before an attempt is given up.
pub const MAX_STRAYS: usize = 16;
/// Records in all sections of an upstream's answer; one with more is rejected.
pub const MAX_RECORDS: usize = 1_024;
/// The most bytes read of an upstream's datagram.
pub const MAX_DATAGRAM: usize = 4_096;

/// Cached answers. Beyond either limit, the client with most bytes loses some.
pub const MAX_CACHED: usize = 10_000;
/// Memory of the cached answers, in bytes.
pub const MAX_CACHED_BYTES: usize = 4 << 20;
/// The longest that an answer is kept, in seconds.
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

    /// The limits above, or lower ones if this process may open few files: each question in flight and each
    /// connection takes one or two, and the rest of the process needs some as well.
    pub(crate) fn of_process() -> Self {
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
