//! Client methods for leaving the cluster, protocol upgrades, WireGuard and copied hosts.

use super::{Client, ClientError};
use crate::{
    machine::{ConfirmMachine, ConfirmedMachine},
    node::Left,
    operations as op,
    upgrade::Upgrade,
    wireguard::{SwitchWireGuard, WireGuard},
};

impl Client {
    /// Transfers the node's address ranges to other nodes, and leaves the cluster permanently. The daemon then exits.
    pub async fn leave(&self) -> Result<Left, ClientError> {
        self.call(op::LEAVE).await
    }

    /// Like [`Self::leave`], even if only this host has the authority key, or data that other hosts use.
    pub async fn force_leave(&self) -> Result<Left, ClientError> {
        self.call(op::LEAVE.query(&[("force", "true")])).await
    }

    /// Returns the cluster's protocol version and the hosts that block an upgrade.
    pub async fn upgrade(&self) -> Result<Upgrade, ClientError> {
        self.call(op::UPGRADE).await
    }

    /// Upgrades the cluster's protocol version without waiting for hosts that are down.
    pub async fn finish_upgrade(&self) -> Result<Upgrade, ClientError> {
        self.call(op::FINISH_UPGRADE).await
    }

    /// Says whether this machine is a restored host or a clone. On a clone, the daemon then exits.
    pub async fn confirm_machine(
        &self,
        request: &ConfirmMachine,
    ) -> Result<ConfirmedMachine, ClientError> {
        self.send(op::CONFIRM_MACHINE, request).await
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
