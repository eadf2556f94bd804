//! Diagnostic lookups for the control API: resolves a name as a sandbox would, and explains the result.

use std::{net::SocketAddr, sync::Arc};

use netnode_dns::{Access, Answered, Client, LookupError};
use netnode_docker::Resolution;
use netnode_kernel::ENGINE_RESOLVER;
use netnode_plan::{host::dns::Part, records::NetworkId};

use super::{Dns, servers::socket_opener, store::SandboxNames};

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
    /// Returns the upstream resolvers to which a sandbox's queries for external names are forwarded, or `None` if the
    /// sandbox uses netnode's default upstream resolvers.
    pub(crate) fn own_resolvers(&self, sandbox: &str) -> Option<Vec<SocketAddr>> {
        let is_open = matches!(*self.store.policies.subscribe(sandbox).borrow(), Access::Open);
        let sandbox = (sandbox.to_owned(), Vec::new());
        SandboxNames::new(&self.store, &self.settings, sandbox, 0).own_resolvers(!is_open)
    }

    /// Returns the upstream resolvers to which a sandbox's queries for external names are forwarded.
    pub(crate) fn resolvers_of(&self, sandbox: &str) -> Vec<SocketAddr> {
        self.own_resolvers(sandbox).unwrap_or_else(|| self.forwarder.upstreams())
    }

    /// Resolves a name on behalf of the sandbox with this namespace path and these networks.
    pub(crate) async fn explain(
        &self,
        sandbox: (String, Vec<NetworkId>),
        name: &str,
        kind: &str,
    ) -> Result<ExplainedLookup, LookupError> {
        let access = self.store.policies.subscribe(&sandbox.0);
        let (netns, resolvers) = (self.sandboxes.find(&sandbox.0), self.resolvers_of(&sandbox.0));
        let names = Arc::new(SandboxNames::new(&self.store, &self.settings, sandbox, 0));
        let mut client = Client::new(Arc::clone(&names) as _, self.forwarder.clone())
            .with_access(access.clone());
        if let Ok(netns) = netns {
            let engine = self.settings.listen.filter(|at| *at == ENGINE_RESOLVER);
            client = client.with_sandbox(socket_opener(netns, access), engine);
        }
        let answered = client.look_up(name, kind).await?;
        let asked = name.trim_end_matches('.').to_ascii_lowercase();
        let parts = names.with_scope(Some(&asked), |scope| {
            let is_own = scope.hostname.is_some_and(|own| own.is(&asked, scope.view.domain));
            match scope.resolve(&asked) {
                Resolution::Cluster(name) if !is_own => scope.view.parts(&name),
                _ => Vec::new(),
            }
        });
        let may_forward = netnode_dns::Names::may_forward(&*names);
        let resolvers = if may_forward { resolvers } else { Vec::new() };
        Ok(ExplainedLookup { answered, networks: names.attached_networks(), parts, resolvers })
    }
}
