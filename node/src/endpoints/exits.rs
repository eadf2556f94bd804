//! Sets up a container's outbound traffic next to its runtime's gateway, and applies the network's MTU to it.
//!
//! Docker 28 creates a container's namespace before it calls the plugin, so the container is complete before its process
//! starts. Older versions create the namespace after their last call. netnode then works in parallel with Docker, which
//! still has to set up its resolver and move at least two interfaces.

use std::{sync::Arc, time::Duration};

use netnode_api::endpoints::PrepareContainer;
use netnode_kernel::{
    ENGINE_RESOLVER, Namespace, limit_default_routes, listeners_in, open_sandbox,
};
use netnode_plan::{
    host::{links::Exit, planner::Local},
    records::{EndpointId, Protocol},
};

use super::{AttachError, Endpoints, change::HAND_OVER_TIMEOUT, sandboxes::SandboxError};
use crate::runtime::{fallbacks::Fallback, tasks, timers::Retry};

/// The interval between searches for a new namespace, which may examine every process.
const NAMESPACE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval between checks of a namespace that Docker is setting up.
const START_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The time that Docker has to create a namespace after its last call to the plugin.
const NAMESPACE_TIMEOUT: Duration = Duration::from_mins(1);

const ADD_LINK: Fallback = Fallback::degraded(
    "add the interface for published ports and outbound IPv6",
    "restart the container",
);
const LIMIT_MTU: Fallback = Fallback::degraded(
    "apply the network's MTU to the container's default route",
    "large outbound packets may be lost",
);

impl Endpoints {
    /// Sets up outbound routing in a container before its runtime moves the endpoint's interface into it.
    ///
    /// For a macvlan network or an external driver, the interface is created directly in the container, so there is no
    /// move to wait for. In that case, returns the namespace's path if it already exists.
    pub(super) async fn prepare_container(
        &self,
        id: EndpointId,
        PrepareContainer { netns: path, publishes, ipv6_gateway, .. }: PrepareContainer,
    ) -> Result<Option<String>, AttachError> {
        let Some(local) = self.planning.local(id) else { return Ok(None) };
        if !local.handed_over {
            return Err(SandboxError::NotHandedOver(local.name).into());
        }
        if self
            .networks
            .catalog()
            .get(local.network)
            .is_some_and(|on| on.record.driver.is_on_wire())
        {
            return Ok(open(&path).await.map(|_| path));
        }
        if let Some(mtu) = local.exit_mtu {
            let limit = self.clone().limit_new_gateway(id, path.clone(), mtu);
            tasks::job("the MTU of a new container", limit);
        }
        if !ipv6_gateway
            && local.addresses.iter().any(|net| net.addr().is_ipv6())
            && let Ok(sandbox) = self.open_live_sandbox(&path).await
        {
            self.gateway.withdraw_ipv6_route(sandbox.name()).await?;
        }
        if !(publishes || ipv6_gateway) || !self.gateway.can_serve(&local) {
            return Ok(None);
        }
        let exit = if ipv6_gateway { Exit::Ipv6 } else { Exit::Replies };
        if open(&path).await.is_some() {
            self.add_link(id, (&path, exit), true).await;
            return Ok(None);
        }
        // Ignore errors here, because they are reported when the link is added.
        let _ = self.gateway.ensure_network().await;
        let endpoints = self.clone();
        tasks::job("the gateway link of a new container", async move {
            // Wait for Docker's resolver to start. Until then, Docker 25 may still disable IPv6 on all interfaces.
            endpoints.wait_in_sandbox(id, &path, has_engine_resolver).await?;
            // Pass `false` for `has_sysctls`, because Docker applies the container's own sysctls later.
            endpoints.add_link(id, (&path, exit), false).await;
            Some(())
        });
        Ok(None)
    }

    /// Limits the MTU of Docker's default route as soon as it appears, because a connection keeps the segment size
    /// with which it started. The periodic check reports any error.
    async fn limit_new_gateway(self, id: EndpointId, path: String, mtu: u32) {
        let is_limited =
            move |sandbox: &Namespace| limit_default_routes(sandbox, mtu).unwrap_or(false);
        self.wait_in_sandbox(id, &path, is_limited).await;
    }

    /// Waits for a new sandbox, and then until `is_done` or a timeout. Returns `None` if the endpoint is removed
    /// before the sandbox appears.
    async fn wait_in_sandbox(
        &self,
        id: EndpointId,
        path: &str,
        is_done: impl Fn(&Namespace) -> bool + Copy + Send + 'static,
    ) -> Option<()> {
        let mut retry = Retry::every(NAMESPACE_POLL_INTERVAL).within(NAMESPACE_TIMEOUT);
        let sandbox = loop {
            retry.next().await.then(|| self.planning.local(id))??;
            if let Some(sandbox) = open(path).await {
                break Arc::new(sandbox);
            }
        };
        let mut retry = Retry::every(START_POLL_INTERVAL).within(HAND_OVER_TIMEOUT);
        while retry.next().await {
            let sandbox = Arc::clone(&sandbox);
            if tasks::blocking(move || is_done(&sandbox)).await {
                break;
            }
        }
        Some(())
    }

    /// Adds a gateway link. A failure must not stop the container, whose other traffic doesn't need the link.
    async fn add_link(&self, id: EndpointId, (path, exit): (&str, Exit), has_sysctls: bool) {
        let added = async {
            let sandbox = self.open_live_sandbox(path).await?;
            self.gateway.add_early_link(id, sandbox.name(), exit, has_sysctls).await?;
            self.planning.wait_reconciled().await;
            self.limit_mtu(id).await;
            Ok::<_, AttachError>(())
        };
        ADD_LINK.check_for(&id.to_string(), added.await);
    }

    /// Sets the endpoint's MTU on the default routes that currently exist in its container.
    pub(super) async fn limit_mtu(&self, id: EndpointId) {
        let Some(local) = self.planning.local(id) else { return };
        let Some((sandbox, mtu)) = self.container_of(&local).zip(local.exit_mtu) else { return };
        let limited = tasks::blocking(move || limit_default_routes(&sandbox, mtu)).await;
        LIMIT_MTU.check_for(&id.to_string(), limited);
    }

    /// The namespace of an endpoint's container, unless it is the host's.
    pub(super) fn container_of(&self, local: &Local) -> Option<Arc<Namespace>> {
        let sandbox = self.sandboxes.handles().find(local.link_sandbox()).ok();
        sandbox.filter(|sandbox| !sandbox.is_hosts())
    }
}

async fn open(path: &str) -> Option<Namespace> {
    let path = path.to_owned();
    tasks::blocking(move || open_sandbox(&path).ok().filter(|it| !it.is_hosts())).await
}

/// netnode's own DNS sockets may already be open at the same address. Unlike Docker's, they share one port for UDP and TCP.
fn has_engine_resolver(sandbox: &Namespace) -> bool {
    let [udp, tcp] =
        [Protocol::Udp, Protocol::Tcp].map(|it| listeners_in(sandbox, it).unwrap_or_default());
    udp.difference(&tcp).any(|at| at.ip() == ENGINE_RESOLVER.ip())
}
