//! Stores the ports of Docker whose outside IPv6 clients must not reach Docker's proxy, which hides their addresses.
//!
//! The ports are stored with the endpoint before Docker opens them. Their rules therefore depend neither on Docker's
//! API, which is silent during a boot, nor on anything that netnode has to find out again after a restart.

use netnode_api::{doctor::Cause, endpoints::PrepareContainer};
use netnode_docker::Inventory;
use netnode_plan::{
    host::{planner::Locals, publish::Published},
    records::EndpointId,
};

use crate::{
    endpoints::{AttachError, Endpoints},
    runtime::fallbacks::Fallback,
};

const UPDATE: Fallback = Fallback::note(
    Cause::Port,
    "store the ports that Docker has published",
    "IPv6 clients of a port that Docker has chosen appear as a private address, and netnode keeps trying",
);

impl Endpoints {
    /// Guards the ports of a starting container. Returns whether the caller has to wait for new rules.
    pub(in crate::endpoints) async fn guard_new_ports(
        &self,
        id: EndpointId,
        container: &PrepareContainer,
        mut ports: Vec<Published>,
    ) -> Result<bool, AttachError> {
        let Some(local) = self.planning.local(id) else { return Ok(false) };
        let catalog = self.networks.catalog();
        let network = catalog.get(local.network).map(|it| &it.record);
        let has_exit = network.is_some_and(|it| !it.options.internal && !it.driver.is_on_wire());
        if !(container.ipv6_gateway && has_exit && local.handed_over) {
            ports.clear();
        } else if ports.is_empty() {
            // The plugin also prepares a running container, and doesn't know its ports then.
            return Ok(false);
        }
        let is_new = ports != local.guarded_ports;
        if is_new {
            self.store_guarded_ports(id, ports).await?;
        }
        Ok(is_new)
    }

    /// Replaces the ports from before each container's start with those that Docker has published.
    pub(super) async fn update_guarded_ports(&self, locals: &Locals, inventory: &Inventory) {
        let concerned = locals.iter().filter(|(_, it)| it.hides_ipv6_clients());
        for (id, local) in concerned {
            let ports = local.key.as_deref().and_then(|key| inventory.read().guarded_ports(key));
            if let Some(ports) = ports.filter(|it| *it != local.guarded_ports) {
                UPDATE.check(self.store_guarded_ports(*id, ports).await);
            }
        }
    }

    async fn store_guarded_ports(
        &self,
        id: EndpointId,
        ports: Vec<Published>,
    ) -> Result<(), AttachError> {
        let _changing = self.gate.endpoint(id).await;
        let Some(mut local) = self.planning.local(id) else { return Ok(()) };
        local.guarded_ports = ports;
        self.addresses.update_endpoint(id, &local).await
    }
}
