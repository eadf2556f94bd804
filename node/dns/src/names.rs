//! The interface to the tables, queried for each lookup.

#[cfg(test)]
pub(crate) mod fake;

use std::net::{IpAddr, SocketAddr};

pub use netnode_values::{Family, Verdict};

/// Whether netnode's own answer for a container is final. It is not while the container's networks are unknown, because
/// the container engine's resolver may know the same name on a network that takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// netnode's answer from its own tables is used without consulting the container engine's resolver.
    Final,
    /// The container is starting, and the tables of one of its networks are still missing, so every query has to wait.
    Joining,
    /// The container engine's API is expected to report the container's networks shortly, so wait for that before
    /// answering.
    Pending,
    /// The container engine's API is unavailable, so the engine's resolver must be asked whether it knows the name too.
    Unknown,
}

/// The resolvers for names that neither the tables nor the container engine's resolver answer. If these resolvers fail,
/// no other resolver is tried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstreams {
    /// The host's resolvers, through the shared forwarder and its cache.
    Host,
    /// The sandbox's own resolvers, in order.
    Own(Vec<Server>),
    /// Use no resolver other than the container engine's, which is running and forwards the sandbox's external queries
    /// itself.
    EngineOnly,
    /// The sandbox's resolvers are not known yet, but the container engine's API is expected to report them shortly.
    Pending,
}

/// One of a sandbox's own resolvers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Server {
    /// The resolver's address and port.
    pub address: SocketAddr,
    /// Whether queries are sent from the sandbox's namespace instead of the host's.
    pub is_in_sandbox: bool,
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

    /// The TTL, in seconds, of positive and negative answers from the tables.
    fn ttl(&self) -> u32;

    /// Whether other names may be forwarded to upstream resolvers: not if all networks of the sandbox
    /// are internal.
    fn may_forward(&self) -> bool;

    /// The sandbox's upstream resolvers. `is_restricted` is set if it has egress rules.
    fn upstreams(&self, _is_restricted: bool) -> Upstreams {
        Upstreams::Host
    }

    /// Whether the engine's resolver may refuse to forward, because the engine has given the sandbox no gateway. After a
    /// failure of that resolver, [`Self::upstreams`] then decides.
    fn may_lack_gateway(&self) -> bool {
        false
    }

    /// Whether answers from netnode's tables are final, or the container engine's resolver may still override them.
    fn certainty(&self) -> Certainty {
        Certainty::Final
    }

    /// Whether to use the container engine's answer (`addresses`) for `name` instead of netnode's own. Called while it
    /// is still unknown which networks the container is on.
    fn prefers_engine(&self, _name: &str, _addresses: &[IpAddr]) -> bool {
        false
    }
}
