//! Requests that change how all hosts talk to each other.

use http_body_util::Full;
use hyper::Method;

use super::{Client, ClientError, json};
use crate::{
    paths,
    upgrade::Upgrade,
    wireguard::{SwitchWireGuard, WireGuard},
};

impl Client {
    /// The version of the protocol that the cluster follows, and who keeps it from the next.
    pub async fn upgrade(&self) -> Result<Upgrade, ClientError> {
        self.get(paths::UPGRADE).await
    }

    /// Moves the cluster on to the next version of the protocol without the members that are absent.
    pub async fn finish_upgrade(&self) -> Result<Upgrade, ClientError> {
        self.call(Method::POST, paths::FINISH_UPGRADE, Full::default()).await
    }

    /// Whether the cluster runs over WireGuard, and the way to each host.
    pub async fn wireguard(&self) -> Result<WireGuard, ClientError> {
        self.get(paths::WIREGUARD).await
    }

    /// Switches the cluster into WireGuard or back. The hosts follow within some seconds.
    pub async fn switch_wireguard(
        &self,
        switch: SwitchWireGuard,
    ) -> Result<WireGuard, ClientError> {
        self.call(Method::POST, paths::WIREGUARD, json(&switch)?).await
    }
}
