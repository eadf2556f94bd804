//! The DNS wire format: protocol constants, and hand-written code for the most frequent queries.
//!
//! Everything else is read and written by hickory-proto. Must never guess: the hand-written parser
//! declines any message that it does not fully understand.

pub mod fit;
pub mod plain;
pub mod reply;
pub mod reverse;
#[cfg(test)]
mod tests;
pub mod text;

use crate::limits::{PLAIN_SIZE, UDP_SIZE};

/// Size of a header in bytes (RFC 1035, section 4.1.1).
pub const HEADER: usize = 12;
/// The longest name in bytes, with its root (RFC 1035, section 2.3.4).
pub const MAX_NAME: usize = 255;

/// The bits of a header's second word.
pub mod flags {
    /// This is a response.
    pub const QR: u16 = 1 << 15;
    /// The kind of query; 0 is the only one served here.
    pub const OPCODE: u16 = 0b1111 << 11;
    /// The answer is authoritative.
    pub const AA: u16 = 1 << 10;
    /// The answer is truncated.
    pub const TC: u16 = 1 << 9;
    /// Recursion is desired.
    pub const RD: u16 = 1 << 8;
    /// Recursion is available.
    pub const RA: u16 = 1 << 7;
    /// Authentic data (RFC 4035, section 3.1.6); in a query: the client understands this bit (RFC 6840,
    /// section 5.7).
    pub const AD: u16 = 1 << 5;
    /// Checking is disabled.
    pub const CD: u16 = 1 << 4;
    /// The response code.
    pub const RCODE: u16 = 0b1111;
}

/// Types of records.
pub mod kind {
    /// An IPv4 address.
    pub const A: u16 = 1;
    /// The start of a zone, which contains the TTL of negative answers (RFC 2308).
    pub const SOA: u16 = 6;
    /// An IPv6 address.
    pub const AAAA: u16 = 28;
    /// EDNS (RFC 6891).
    pub const OPT: u16 = 41;
}

/// The class of the internet, the only one served.
pub const CLASS_IN: u16 = 1;

/// Response codes (RFC 1035, section 4.1.1).
pub mod rcode {
    /// Success.
    pub const NO_ERROR: u16 = 0;
    /// The query is malformed.
    pub const FORM_ERR: u16 = 1;
    /// No answer is available now.
    pub const SERV_FAIL: u16 = 2;
    /// The name does not exist.
    pub const NX_DOMAIN: u16 = 3;
    /// This kind of query is not served.
    pub const NOT_IMP: u16 = 4;
    /// The query is refused.
    pub const REFUSED: u16 = 5;
}

/// Extended errors (RFC 8914), sent to clients with EDNS.
pub mod ede {
    /// The option's code.
    pub const OPTION: u16 = 15;
    /// The tables are not in sync yet, or the egress rules are not in place.
    pub const NOT_READY: u16 = 14;
    /// This sandbox is on internal networks only, or its egress rules deny the name.
    pub const PROHIBITED: u16 = 18;
    /// No upstream answered.
    pub const NO_REACHABLE_AUTHORITY: u16 = 22;
    /// An upstream could not be reached.
    pub const NETWORK_ERROR: u16 = 23;
    /// Any other reason: a limit was reached, or the upstream failed.
    pub const OTHER: u16 = 0;
}

/// The EDNS part of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Edns {
    /// The largest answer that the client accepts over UDP, in bytes.
    pub size: u16,
    /// The client wants signatures (RFC 3225).
    pub dnssec_ok: bool,
}

/// The transport of a query and its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// A datagram.
    Udp,
    /// A stream.
    Tcp,
}

impl Via {
    /// The largest answer in bytes (RFC 6891, section 6.2.3: values below 512 count as 512).
    pub fn limit(self, edns: Option<Edns>) -> usize {
        match self {
            Self::Udp => {
                let size = edns.map_or(PLAIN_SIZE, |edns| edns.size.clamp(PLAIN_SIZE, UDP_SIZE));
                usize::from(size)
            }
            Self::Tcp => usize::from(u16::MAX),
        }
    }
}
