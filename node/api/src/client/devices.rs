//! Client methods for devices.

use http_body_util::Full;
use hyper::Method;

use super::{Client, ClientError, json};
use crate::{
    devices::{AddDevice, Device, DeviceConfig, RemovedDevice},
    paths,
};

impl Client {
    /// Lists the devices that were added on this host.
    pub async fn devices(&self) -> Result<Vec<Device>, ClientError> {
        self.get(paths::DEVICES).await
    }

    /// Gives a device access to a network through this host.
    pub async fn add_device(&self, device: &AddDevice) -> Result<DeviceConfig, ClientError> {
        self.call(Method::POST, paths::DEVICES, json(device)?).await
    }

    /// Removes a device from one network, or from all networks.
    pub async fn remove_device(
        &self,
        name: &str,
        network: Option<&str>,
    ) -> Result<RemovedDevice, ClientError> {
        let query = network.map(|network| ("network", network));
        self.call(
            Method::DELETE,
            &paths::with_query(&paths::of_device(name), query.as_slice()),
            Full::default(),
        )
        .await
    }
}
