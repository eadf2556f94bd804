//! Client methods for managing networks.

use hyper::Method;

use super::{Client, ClientError, json};
use crate::{
    networks::{CreateNetwork, Network, NetworkDetail},
    paths,
};

impl Client {
    /// Lists all networks.
    pub async fn networks(&self) -> Result<Vec<Network>, ClientError> {
        self.get(paths::NETWORKS).await
    }

    /// Creates a network for the whole cluster.
    pub async fn create_network(&self, request: &CreateNetwork) -> Result<Network, ClientError> {
        self.call(Method::POST, paths::NETWORKS, json(request)?).await
    }

    /// Looks up a network by name, ID or ID prefix.
    pub async fn network(&self, network: &str) -> Result<NetworkDetail, ClientError> {
        self.get(&paths::of_network(paths::NETWORK, network)).await
    }

    /// Removes a network for the whole cluster.
    pub async fn remove_network(&self, network: &str) -> Result<(), ClientError> {
        self.call_without_body(Method::DELETE, &paths::of_network(paths::NETWORK, network)).await
    }

    /// Removes a network but keeps its WireGuard devices, so that a replacement network can take them over.
    pub async fn remove_replaced_network(&self, network: &str) -> Result<(), ClientError> {
        let path = paths::with_query(
            &paths::of_network(paths::NETWORK, network),
            &[("keep_devices", "true")],
        );
        self.call_without_body(Method::DELETE, &path).await
    }

    /// Removes a network even if unresponsive hosts may have endpoints on it. Those endpoints lose
    /// connectivity.
    pub async fn force_remove_network(&self, network: &str) -> Result<(), ClientError> {
        let path = paths::of_network(paths::NETWORK, network);
        self.call_without_body(Method::DELETE, &paths::with_query(&path, &[("force", "true")]))
            .await
    }
}
