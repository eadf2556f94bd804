//! The interface to the tables, queried for each lookup.

#[cfg(test)]
pub(crate) mod fake;

use std::net::IpAddr;

/// The address family of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4, a record of type A.
    V4,
    /// IPv6, a record of type AAAA.
    V6,
}

/// The result of looking up a name in the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Matching records were written, in response order.
    Found,
    /// The name exists, but without matching records.
    NoData,
    /// The name belongs to our domain and does not exist in either family.
    NoName,
    /// The name may exist: one of the client's networks is not in sync yet. The client has to ask
    /// again.
    Unsure,
    /// The name is not in our domain: forward the query.
    NotOurs,
}

/// Whether an answer from the tables is final, or the container engine's resolver may override it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// An answer from the tables is final.
    Final,
    /// The engine's API is about to report which networks the container is on.
    Pending,
    /// The engine's API is unavailable, so its resolver has to be queried.
    Unknown,
}

/// The names visible to one sandbox, according to the current tables.
///
/// Called while answering a batch of queries, so it must be quick and must not wait.
pub trait Names: Send + Sync + 'static {
    /// Writes the addresses of a name to `out`, which is empty.
    ///
    /// The name is in lower case without a trailing dot; the root is the empty name. Letters, digits,
    /// `-` and `_` stand for themselves, every other byte of a label is written as `\DDD` (RFC 1035,
    /// section 5.1), so a dot always separates two labels.
    fn addresses(&self, name: &str, family: Family, out: &mut Vec<IpAddr>) -> Verdict;

    /// Writes the names of an address to `out`, which is empty: in ASCII, without a trailing dot.
    fn pointers(&self, address: IpAddr, out: &mut Vec<String>) -> Verdict;

    /// The TTL of answers from the tables in seconds, including negative ones.
    fn ttl(&self) -> u32;

    /// Whether other names may be forwarded to the host's resolvers: not if all networks of the sandbox
    /// are internal.
    fn may_forward(&self) -> bool;

    /// Whether answers from the tables are final.
    fn certainty(&self) -> Certainty {
        Certainty::Final
    }

    /// Whether the addresses that the engine's resolver has for a name replace an answer that is not final.
    fn prefers_engine(&self, _name: &str, _addresses: &[IpAddr]) -> bool {
        false
    }
}
