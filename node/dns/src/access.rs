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

    /// Lets the sandbox connect to the addresses of a name. The response is sent only after this has succeeded.
    /// The future is dropped at the query's deadline.
    fn admit<'a>(
        &'a self,
        name: &'a str,
        addresses: &'a [IpAddr],
        ttl_s: u32,
    ) -> BoxFuture<'a, io::Result<()>>;
}

/// Receives the external names that one sandbox asks for. The names are untrusted text, and the methods must not block.
pub trait Observer: Debug + Send + Sync {
    /// The sandbox's policy has denied a query.
    fn denied(&self, name: String);

    /// Whether [`Self::resolved`] should be called, which requires parsing each response.
    fn wants_answers(&self) -> bool;

    /// A name has these addresses, or other records if the list is empty. This is called before the response is sent.
    fn resolved(&self, name: String, addresses: &[IpAddr]);
}
