//! Client methods for protocol upgrades and WireGuard.

use http_body_util::Full;
use hyper::Method;

use super::{Client, ClientError, json};
use crate::{
    paths,
    upgrade::Upgrade,
    wireguard::{SwitchWireGuard, WireGuard},
};

impl Client {
    /// Returns the cluster's protocol version and the hosts that block an upgrade.
    pub async fn upgrade(&self) -> Result<Upgrade, ClientError> {
        self.get(paths::UPGRADE).await
    }

    /// Upgrades the cluster's protocol version without waiting for hosts that are down.
    pub async fn finish_upgrade(&self) -> Result<Upgrade, ClientError> {
        self.call(Method::POST, paths::FINISH_UPGRADE, Full::default()).await
    }

    /// Returns whether the cluster uses WireGuard, and the path to each host.
    pub async fn wireguard(&self) -> Result<WireGuard, ClientError> {
        self.get(paths::WIREGUARD).await
    }

    /// Turns WireGuard on or off for the cluster. Hosts apply the change within seconds.
    pub async fn switch_wireguard(
        &self,
        switch: SwitchWireGuard,
    ) -> Result<WireGuard, ClientError> {
        self.call(Method::POST, paths::WIREGUARD, json(&switch)?).await
    }
}
