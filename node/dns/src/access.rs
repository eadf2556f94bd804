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
