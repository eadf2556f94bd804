//! The interface to a sandbox's egress policy, which limits the external names that it can resolve.

use std::{fmt::Debug, io, net::IpAddr, sync::Arc};

use futures_util::future::BoxFuture;

/// A sandbox's access to external names.
#[derive(Clone, Debug, Default)]
pub enum Access {
    /// Every query is forwarded.
    #[default]
    Open,
    /// The sandbox's rules are not known yet, so its queries wait.
    Pending,
    /// The policy decides each query. The container engine's resolver is never used, because it forwards any
    /// name that it doesn't know.
    Restricted(Arc<dyn Policy>),
}

/// The egress rules of one sandbox. Names are written as in [`Names::addresses`](crate::Names::addresses).
pub trait Policy: Debug + Send + Sync {
    /// Whether a query for this name may leave the host.
    fn may_resolve(&self, name: &str) -> bool;

    /// Allows the sandbox to connect to the addresses that `name` resolved to. The DNS response is sent only after this
    /// has succeeded. The future is dropped at the query's deadline.
    fn admit<'a>(
        &'a self,
        name: &'a str,
        addresses: &'a [IpAddr],
        ttl_s: u32,
    ) -> BoxFuture<'a, io::Result<()>>;
}

/// Receives the external names that one sandbox asks for. The names are untrusted text, and the methods must not block.
pub trait Observer: Debug + Send + Sync {
    /// Called when the sandbox's egress policy has denied a query for `name`.
    fn denied(&self, name: String);

    /// Whether [`Self::resolved`] should be called, which requires parsing each response.
    fn wants_answers(&self) -> bool;

    /// Called with the addresses that `name` resolved to, before the response is sent. The list is empty if the answer
    /// has only other record types.
    fn resolved(&self, name: String, addresses: &[IpAddr]);
}
