//! Diagnostic lookups for the control API: resolves a name as a sandbox would, and explains the result.

use std::{net::SocketAddr, sync::Arc};

use netnode_dns::{Answered, Client, LookupError};
use netnode_docker::Resolution;
use netnode_plan::{host::dns::Part, records::NetworkId};

use super::{Dns, store::SandboxNames};

/// A network that a sandbox is on.
#[derive(Clone, Debug)]
pub(crate) struct AttachedNetwork {
    pub(crate) name: String,
    pub(crate) synced: bool,
    pub(crate) internal: bool,
}

/// A DNS response, with the inputs that produced it.
#[derive(Clone, Debug)]
pub(crate) struct ExplainedLookup {
    pub(crate) answered: Answered,
    pub(crate) networks: Vec<AttachedNetwork>,
    /// The endpoints and services that match the name, each with its network.
    pub(crate) parts: Vec<(String, Part)>,
    /// The upstream resolvers that the sandbox may use.
    pub(crate) resolvers: Vec<SocketAddr>,
}

impl Dns {
    /// Resolves a name on behalf of the sandbox with this namespace path and these networks.
    pub(crate) async fn explain(
        &self,
        sandbox: (String, Vec<NetworkId>),
        name: &str,
        kind: &str,
    ) -> Result<ExplainedLookup, LookupError> {
        let access = self.store.policies.subscribe(&sandbox.0);
        let names = Arc::new(SandboxNames::new(&self.store, &self.settings, sandbox, 0));
        let client =
            Client::new(Arc::clone(&names) as _, self.forwarder.clone()).with_access(access);
        let answered = client.look_up(name, kind).await?;
        let asked = name.trim_end_matches('.').to_ascii_lowercase();
        let parts = names.with_scope(|scope| {
            let is_own = scope.hostname.is_some_and(|own| own.is(&asked, scope.view.domain));
            match scope.resolve(&asked) {
                Resolution::Cluster(name) if !is_own => scope.view.parts(&name),
                _ => Vec::new(),
            }
        });
        let may_forward = netnode_dns::Names::may_forward(&*names);
        let resolvers = if may_forward { self.forwarder.upstreams() } else { Vec::new() };
        Ok(ExplainedLookup { answered, networks: names.attached_networks(), parts, resolvers })
    }
}
