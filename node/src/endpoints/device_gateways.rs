//! The endpoints of [device gateways](netnode_plan::devices). Like any other endpoint, they end with their namespace.

use std::net::Ipv4Addr;

use netdb::{Name, Stopped};
use netnode_plan::{
    devices::{POLICY_NAME, endpoint_prefix, overlay_link},
    host::planner::State,
    records::{LinkName, NetworkId},
};

use super::{AttachError, AttachRequest, Endpoint, Endpoints};

/// The attachment of a device gateway to one of its networks.
pub(crate) struct DeviceGateway {
    pub(crate) id: NetworkId,
    /// The path of the gateway's namespace.
    pub(crate) netns: String,
    /// The network's position in the order of DNS lookups.
    pub(crate) rank: u8,
    /// The address to which the devices send DNS queries.
    pub(crate) resolver: Ipv4Addr,
}

impl Endpoints {
    /// The endpoint of one of this host's gateways on a network.
    pub(crate) fn device_gateway(
        &self,
        gateway: NetworkId,
        network: NetworkId,
    ) -> Option<Endpoint> {
        let name = self.device_gateway_name(gateway);
        self.select(|_, local| local.network == network && local.name.as_str() == name).pop()
    }

    fn device_gateway_name(&self, gateway: NetworkId) -> String {
        endpoint_prefix(self.db.id()) + &gateway.short()
    }

    /// Attaches a gateway's namespace, unless it has an endpoint already. An endpoint that has lost its address is
    /// replaced. Calls must not overlap.
    pub(crate) async fn ensure_device_gateway(
        &self,
        network: NetworkId,
        gateway: DeviceGateway,
    ) -> Result<(), AttachError> {
        self.withdraw_ended(|local| local.netns == gateway.netns).await;
        if let Some(Endpoint { id, state, .. }) = self.device_gateway(gateway.id, network) {
            let has_lost_address = matches!(state, State::Conflict(_))
                && self.networks.catalog().displaced(network).is_none();
            // Keep the existing endpoint, unless its address was reassigned. If detaching such an endpoint fails, keep
            // it as well; its state continues to show the address conflict.
            if !has_lost_address || self.detach_by_id(network, id).await.is_err() {
                return Ok(());
            }
        }
        let name = Name::new(&self.device_gateway_name(gateway.id))?;
        let mut request = AttachRequest::new(network.to_string(), name, gateway.netns);
        request.interface = Some(LinkName::new(&overlay_link(gateway.rank))?);
        request.gw_priority = -i32::from(gateway.rank);
        request.device_resolver = Some(gateway.resolver);
        request.policy.services.insert(POLICY_NAME.into());
        Box::pin(self.attach(request)).await.map(drop)
    }

    /// Detaches the gateways from removed networks. Also detaches the endpoints that release 0.2.0 has put into a tunnel's
    /// own namespace, which have no resolver address.
    pub(crate) async fn detach_stale_device_gateways(&self) -> Result<(), Stopped> {
        self.gate.wait_open().await?;
        let catalog = self.networks.catalog();
        let stale = self.select(|_, local| {
            local.is_device_gateway()
                && (local.device_resolver.is_none() || catalog.get(local.network).is_none())
        });
        for Endpoint { id, local, .. } in stale {
            // Ignore a failure, because the next periodic check tries to detach the endpoint again.
            let _ = self.detach_by_id(local.network, id).await;
        }
        Ok(())
    }

    /// Withdraws the endpoints of removed gateways, without waiting for the background scan.
    pub(crate) async fn withdraw_device_gateways(&self) -> Result<(), Stopped> {
        self.gate.wait_open().await?;
        self.clean_up_ended().await;
        Ok(())
    }
}
