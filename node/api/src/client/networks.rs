//! Client methods for managing networks.

use super::{Client, ClientError};
use crate::{
    networks::{CreateNetwork, Network, NetworkDetail, RemoveNetwork},
    operations as op,
};

impl Client {
    /// Lists all networks.
    pub async fn networks(&self) -> Result<Vec<Network>, ClientError> {
        self.call(op::NETWORKS).await
    }

    /// Creates a network for the whole cluster.
    pub async fn create_network(&self, request: &CreateNetwork) -> Result<Network, ClientError> {
        self.send(op::CREATE_NETWORK, request).await
    }

    /// Looks up a network by name, ID or ID prefix.
    pub async fn network(&self, network: &str) -> Result<NetworkDetail, ClientError> {
        self.call(op::INSPECT_NETWORK.at(network)).await
    }

    /// Removes a network for the whole cluster.
    pub async fn remove_network(&self, network: &str) -> Result<(), ClientError> {
        self.call_without_body(op::REMOVE_NETWORK.at(network)).await
    }

    /// Removes a network but keeps its WireGuard devices, so that a replacement network can take them over.
    pub async fn remove_replaced_network(&self, network: &str) -> Result<(), ClientError> {
        let remove = op::REMOVE_NETWORK.at(network).query(&[("keep_devices", "true")]);
        self.call_without_body(remove).await
    }

    /// Removes a network even if unresponsive hosts may have endpoints on it. Those endpoints lose
    /// connectivity.
    pub async fn force_remove_network(&self, network: &str) -> Result<(), ClientError> {
        self.call_without_body(op::REMOVE_NETWORK.at(network).query(&[("force", "true")])).await
    }

    /// Removes a network, with any combination of parameters.
    pub async fn remove_network_with(
        &self,
        network: &str,
        RemoveNetwork { force, keep_devices, intent }: RemoveNetwork,
    ) -> Result<(), ClientError> {
        let (force, keep_devices) = (force.to_string(), keep_devices.to_string());
        let query =
            [("force", &*force), ("keep_devices", &keep_devices), ("intent", intent.into())];
        self.call_without_body(op::REMOVE_NETWORK.at(network).query(&query)).await
    }
}
