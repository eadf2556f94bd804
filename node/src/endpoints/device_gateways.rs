//! The endpoints of [device gateways](netnode_plan::devices). Like any other endpoint, they end with their namespace.

use netdb::{Name, Stopped};
use netnode_plan::{
    devices::{OVERLAY_LINK, POLICY_NAME},
    host::planner::State,
    records::{LinkName, NetworkId},
};

use super::{AttachError, AttachRequest, Endpoint, Endpoints};

impl Endpoints {
    /// The endpoint of this host's gateway on a network.
    pub(crate) fn device_gateway(&self, network: NetworkId) -> Option<Endpoint> {
        self.select(|_, local| local.network == network && local.is_device_gateway()).pop()
    }

    /// Attaches a gateway's namespace, unless it has an endpoint already. An endpoint that has lost its address is
    /// replaced. Calls must not overlap.
    pub(crate) async fn ensure_device_gateway(
        &self,
        network: NetworkId,
        netns: String,
    ) -> Result<(), AttachError> {
        self.gate.wait_open().await?;
        self.withdraw_ended(|local| local.netns == netns).await;
        if let Some(Endpoint { id, state, .. }) = self.device_gateway(network) {
            let has_lost_address = matches!(state, State::Conflict(_))
                && self.networks.catalog().displaced(network).is_none();
            // If the detach fails, the endpoint's state keeps reporting the conflict.
            if !has_lost_address || self.detach_by_id(network, id).await.is_err() {
                return Ok(());
            }
        }
        let name = Name::new(&format!("{POLICY_NAME}-{}", self.db.id().short()))?;
        let mut request = AttachRequest::new(network.to_string(), name, netns);
        request.interface = Some(LinkName::new(OVERLAY_LINK)?);
        request.policy.services.insert(POLICY_NAME.into());
        Box::pin(self.attach(request)).await.map(drop)
    }

    /// Withdraws the endpoints of removed gateways, without waiting for the background scan.
    pub(crate) async fn withdraw_device_gateways(&self) -> Result<(), Stopped> {
        self.gate.wait_open().await?;
        self.clean_up_ended().await;
        Ok(())
    }
}
