//! Client methods for devices, which are laptops and phones that reach a network through WireGuard.

use super::{Client, ClientError};
use crate::{
    devices::{AddDevice, Device, DeviceConfig, RemoveDevice, RemovedDevice, UpdateDevice},
    operations as op,
};

impl Client {
    /// Lists the devices of all hosts.
    pub async fn devices(&self) -> Result<Vec<Device>, ClientError> {
        self.call(op::DEVICES).await
    }

    /// Gives a device access to a network through this host.
    pub async fn add_device(&self, device: &AddDevice) -> Result<DeviceConfig, ClientError> {
        self.send(op::ADD_DEVICE, device).await
    }

    /// Returns the settings of a device, after adding networks to it or moving it to this host.
    pub async fn update_device(
        &self,
        name: &str,
        update: &UpdateDevice,
    ) -> Result<DeviceConfig, ClientError> {
        self.send(op::UPDATE_DEVICE.at(name), update).await
    }

    /// Removes a device from one network, or from all networks.
    pub async fn remove_device(
        &self,
        name: &str,
        network: Option<&str>,
    ) -> Result<RemovedDevice, ClientError> {
        self.remove_device_with(
            name,
            &RemoveDevice { network: network.map(str::to_owned), host: None },
        )
        .await
    }

    /// Like [`Self::remove_device`], with all options.
    pub async fn remove_device_with(
        &self,
        name: &str,
        options: &RemoveDevice,
    ) -> Result<RemovedDevice, ClientError> {
        let query = [("network", &options.network), ("host", &options.host)].into_iter();
        let query: Vec<_> =
            query.filter_map(|(key, value)| Some((key, value.as_deref()?))).collect();
        self.call(op::REMOVE_DEVICE.at(name).query(&query)).await
    }
}
