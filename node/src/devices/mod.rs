//! Connects laptops and phones to overlays through [gateways](netnode_plan::devices) on this host.
//!
//! `registry` is the list of devices, and `gateways` applies it to the disk and the kernel. This module attaches the
//! gateways to their networks. An attach can wait for other hosts, so it must never delay the removal of a device.

mod gateways;
mod registry;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use netdb::{Name, Stopped};
use netnode_kernel::SeenWireGuard;
use netnode_plan::{host::planner::State, records::NetworkId, tables::catalog::Catalog};
use tokio::{
    sync::{Mutex, Notify, watch},
    task::spawn_blocking,
    time::timeout,
};

use self::gateways::Gateways;
pub(crate) use self::{
    gateways::Running,
    registry::{Device, Gateway, NewDevice, Refusal},
};
use crate::{
    endpoints::{AttachError, Endpoints},
    networks::Networks,
    runtime::{state_file::StateFileError, tasks},
    settings::Settings,
};

/// The state file, which includes the private keys of the gateways.
pub(crate) const FILE: &str = "devices.json";
/// Interval between checks of the gateways.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Why a device was not added or removed, or why a gateway doesn't work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(
        "this host's kernel does not support WireGuard; use Linux 5.6 or later with the `wireguard` module"
    )]
    NoWireGuard,
    #[error(
        "UDP port {0} is in use by another process; run `ss -ulpn` to find the process, and stop it"
    )]
    PortTaken(u16),
    #[error("the network has been removed; remove its devices with `netdbctl device rm`")]
    NoNetwork,
    #[error("another request has removed the device")]
    Removed,
    #[error("failed to configure the WireGuard interface for devices: {0}")]
    Kernel(#[from] io::Error),
    #[error(transparent)]
    Attach(Box<AttachError>),
    #[error("failed to read the list of devices: {0}")]
    Load(StateFileError),
    #[error("failed to save the device: {0}; check the free disk space, and try again")]
    Save(StateFileError),
    #[error(
        "failed to save the removal of a device: {0}. The device is disconnected, but regains access if netnode \
         restarts before the disk is writable again"
    )]
    UnsavedRemoval(StateFileError),
    #[error("failed to generate a key: {0}")]
    Entropy(#[from] getrandom::Error),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The devices of this host.
pub(crate) struct Devices {
    /// The search domain for devices, or `None` if the DNS server is off or listens on IPv6.
    pub(crate) dns_domain: Option<String>,
    networks: Networks,
    endpoints: Endpoints,
    gateways: Arc<Mutex<Gateways>>,
    /// Prevents the background task and a request from both attaching a gateway.
    attaching: Mutex<()>,
    /// The errors of the background task's latest attempts to attach gateways.
    attach_errors: watch::Sender<BTreeMap<NetworkId, String>>,
    /// Wakes the background task, which is idle on a host without devices.
    changed: Notify,
}

/// A gateway with the state of its link, and the reason why its devices can't connect.
pub(crate) struct GatewayStatus {
    pub(crate) gateway: Gateway,
    pub(crate) link: SeenWireGuard,
    pub(crate) error: Option<String>,
}

impl Devices {
    /// Loads the devices, and spawns the task that maintains their gateways.
    pub(crate) fn start(
        networks: &Networks,
        endpoints: &Endpoints,
        settings: &Settings,
    ) -> Result<Arc<Self>, DeviceError> {
        let has_dns = settings.dns_listen.is_some_and(|at| at.0.is_ipv4());
        let devices = Arc::new(Self {
            dns_domain: has_dns.then(|| settings.dns_domain.0.clone()),
            networks: networks.clone(),
            endpoints: endpoints.clone(),
            gateways: Arc::new(Gateways::load(&settings.state_dir, endpoints.sandboxes())?.into()),
            attaching: Mutex::default(),
            attach_errors: watch::Sender::default(),
            changed: Notify::new(),
        });
        tasks::restartable("the device manager", Arc::clone(&devices), |it| {
            Box::pin(it.maintain())
        });
        Ok(devices)
    }

    /// Adds a device, and returns when it can connect. After an error, the device does not exist.
    pub(crate) async fn add(&self, new: NewDevice) -> Result<(Device, Running), DeviceError> {
        let (name, network) = (new.name.clone(), new.network);
        let device = self.with_gateways(|all, _| all.add(new)).await??;
        let running = self.connect(network).await;
        if running.is_err() {
            // Another request may have replaced the device in the meantime.
            let is_own = move |it: &Gateway| {
                it.network == network && it.devices.values().any(|it| *it == device)
            };
            // The background task retries a failed removal.
            let _ = self.remove(name, is_own).await;
        }
        self.changed.notify_one();
        Ok((device, running?))
    }

    /// Removes a device from the selected gateways, and returns the names of the networks that it was on.
    pub(crate) async fn remove(
        &self,
        name: Name,
        is_selected: impl Fn(&Gateway) -> bool + Send + 'static,
    ) -> Result<Vec<Name>, DeviceError> {
        let removed =
            self.with_gateways(move |all, catalog| all.remove(&name, is_selected, catalog)).await?;
        self.endpoints.withdraw_device_gateways().await?;
        removed
    }

    /// Stops maintaining the gateways, because the host is leaving the cluster.
    pub(crate) async fn forget_all(&self) {
        self.gateways.lock().await.registry.gateways.clear();
    }

    /// Checks all gateways.
    pub(crate) async fn status(&self) -> Result<Vec<GatewayStatus>, Stopped> {
        let check = |all: &mut Gateways, catalog: &Catalog| -> Vec<_> {
            all.registry
                .gateways
                .iter()
                .map(|it| (it.clone(), all.set_up(it.network, catalog)))
                .collect()
        };
        let describe = |(gateway, running): (Gateway, Result<Running, DeviceError>)| {
            let (link, error) = match running {
                Ok(running) => (running.link, self.endpoint_error(gateway.network)),
                Err(error) => (SeenWireGuard::default(), Some(error.to_string())),
            };
            GatewayStatus { gateway, link, error }
        };
        Ok(self.with_gateways(check).await?.into_iter().map(describe).collect())
    }

    /// Retries any removal that has failed.
    pub(crate) async fn finish_removals(&self) -> Result<(), DeviceError> {
        self.with_gateways(Gateways::finish_removals).await?
    }

    fn endpoint_error(&self, network: NetworkId) -> Option<String> {
        match self.endpoints.device_gateway(network).map(|it| it.state) {
            Some(State::Ready | State::Pending(_)) => None,
            Some(State::Conflict(why) | State::Error(why)) => Some(why),
            None => self.attach_errors.borrow().get(&network).cloned(),
        }
    }

    /// Restores the gateways after a reboot, and repairs them until the node stops.
    async fn maintain(&self) {
        while !self.endpoints.planning.is_stopped() {
            let is_clean = self.finish_removals().await.is_ok();
            let networks: Vec<_> =
                self.gateways.lock().await.registry.gateways.iter().map(|it| it.network).collect();
            let mut errors = BTreeMap::new();
            for &network in &networks {
                errors.extend(
                    self.connect(network).await.err().map(|error| (network, error.to_string())),
                );
            }
            self.attach_errors.send_replace(errors);
            let delay =
                if is_clean && networks.is_empty() { Duration::MAX } else { REPAIR_INTERVAL };
            let _ = timeout(delay, self.changed.notified()).await;
        }
    }

    async fn connect(&self, network: NetworkId) -> Result<Running, DeviceError> {
        let _attaching = self.attaching.lock().await;
        let running =
            self.with_gateways(move |all, catalog| all.set_up(network, catalog)).await??;
        let attached = self.endpoints.ensure_device_gateway(network, running.netns.clone()).await;
        attached.map(|()| running).map_err(|error| DeviceError::Attach(error.into()))
    }

    async fn with_gateways<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Gateways, &Catalog) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let mut gateways = Arc::clone(&self.gateways).lock_owned().await;
        let catalog = self.networks.catalog();
        spawn_blocking(move || work(&mut gateways, &catalog)).await.map_err(|_| Stopped)
    }
}
