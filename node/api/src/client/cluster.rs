//! Client methods for protocol upgrades and WireGuard.

use super::{Client, ClientError};
use crate::{
    operations as op,
    upgrade::Upgrade,
    wireguard::{SwitchWireGuard, WireGuard},
};

impl Client {
    /// Returns the cluster's protocol version and the hosts that block an upgrade.
    pub async fn upgrade(&self) -> Result<Upgrade, ClientError> {
        self.call(op::UPGRADE).await
    }

    /// Upgrades the cluster's protocol version without waiting for hosts that are down.
    pub async fn finish_upgrade(&self) -> Result<Upgrade, ClientError> {
        self.call(op::FINISH_UPGRADE).await
    }

    /// Returns whether the cluster uses WireGuard, and the path to each host.
    pub async fn wireguard(&self) -> Result<WireGuard, ClientError> {
        self.call(op::WIREGUARD).await
    }

    /// Turns WireGuard on or off for the cluster. Hosts apply the change within seconds.
    pub async fn switch_wireguard(
        &self,
        switch: SwitchWireGuard,
    ) -> Result<WireGuard, ClientError> {
        self.send(op::SWITCH_WIREGUARD, &switch).await
    }
}
