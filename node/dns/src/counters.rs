//! Query counters for the daemon's metrics, summed over all sandboxes. Every counter must be incremented
//! somewhere.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A monotonic counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: usize) {
        self.0.fetch_add(n as u64, Relaxed);
    }
}

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)*) => {
        /// The live counters.
        #[derive(Debug, Default)]
        pub(crate) struct Counters { $(pub(crate) $name: Counter,)* }

        /// A snapshot of all counters.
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
    /// Queries over UDP.
    udp_queries,
    /// Queries over TCP.
    tcp_queries,
    /// Queries that netnode answered or refused itself, from its tables of container and service names.
    answered_here,
    /// Queries answered from the cache.
    answered_from_cache,
    /// Queries that waited for an upstream resolver.
    forwarded,
    /// Forwarded queries that were coalesced with an identical query in flight.
    joined,
    /// Queries dropped because they were unreadable, or not queries.
    dropped_queries,
    /// Queries refused because the sandbox exceeded its quota.
    refused_by_share,
    /// Queries refused because too many questions were in flight.
    refused_by_load,
    /// Queries for names that the sandbox's egress rules don't allow.
    denied_by_policy,
    /// Queries that failed because the sandbox's egress rules were not in place in time.
    policy_not_ready,
    /// Answers dropped because the socket was full, or the system refused them.
    dropped_answers,
    /// TCP connections accepted.
    connections,
    /// TCP connections closed because the sandbox had too many.
    refused_connections,
    /// TCP connections ended because the client was silent, slow or sent too long a query.
    cut_connections,
    /// Attempts to query an upstream resolver. This includes attempts that don't resend the query, but only wait longer
    /// for the response.
    upstream_tries,
    /// Attempts without an answer in time.
    upstream_silent,
    /// Attempts that ended with a system error, such as a closed port.
    upstream_unreachable,
    /// Attempts that the upstream refused or could not answer.
    upstream_refused,
    /// Truncated answers that were requested again over TCP.
    upstream_truncated,
    /// Messages from an upstream that did not answer the question.
    upstream_strays,
    /// Questions that no upstream answered.
    failed,
}
