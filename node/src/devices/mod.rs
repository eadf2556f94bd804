//! Connects laptops and phones to overlays through [tunnels and gateways](netnode_plan::devices) on this host.
//!
//! | module | purpose |
//! | --- | --- |
//! | `registry`, `file` | the list of this host's devices, and its format on disk |
//! | `gateways` | applies that list to the disk and the kernel |
//! | `rows` | the devices of all hosts, and the permanent record of removals |
//! | `maintain` | the task that attaches the gateways to their networks, and follows the removals of other hosts |
//!
//! An attach can wait for other hosts, so it must never delay the removal of a device.

mod file;
mod gateways;
mod maintain;
mod registry;
mod rows;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use netdb::{NetDb, Stopped};
use netnode_api::doctor::Cause;
use netnode_kernel::SeenWireGuard;
use netnode_plan::{devices::find_network, host::planner::State, records::NetworkId};
use netnode_runtime::tasks::spawn_blocking;
use tokio::sync::{Mutex, Notify, watch};

use self::{gateways::Gateways, maintain::Startup, registry::next_epoch, rows::DeviceTables};
pub(crate) use self::{
    gateways::{Running, check_file},
    registry::{Device, Grant, NewDevice, Refusal, Tunnel},
    rows::{DEVICES, Listed, REMOVALS, decode_removal},
};
use crate::{
    cluster::machine::Machine,
    endpoints::{AttachError, Endpoint, Endpoints},
    networks::Networks,
    runtime::{fallbacks::Fallback, state_file::StateFileError, tasks},
    settings::Settings,
};

const PUBLISH: Fallback = Fallback::retried(
    Cause::WireGuard,
    "send this host's devices and their removals to the other hosts",
);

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
    db: NetDb,
    machine: Machine,
    tables: DeviceTables,
    networks: Networks,
    endpoints: Endpoints,
    gateways: Arc<Mutex<Gateways>>,
    /// Prevents the background task and a request from both attaching a gateway, and keeps a device from being published
    /// while its addition may still fail.
    attaching: Mutex<()>,
    /// The error from the latest attempt to attach each device gateway to a network. The key is the gateway's ID and
    /// the network's ID as it is stored for devices (its `original_id`).
    attach_errors: watch::Sender<BTreeMap<(NetworkId, NetworkId), String>>,
    startup: watch::Sender<Startup>,
    /// Wakes the background task, which is idle on a host without devices.
    changed: Notify,
}

/// A WireGuard tunnel for devices, with the state of its interface. `error` is set if a fault prevents all of its
/// devices from connecting.
pub(crate) struct TunnelStatus {
    pub(crate) tunnel: Tunnel,
    pub(crate) link: SeenWireGuard,
    pub(crate) error: Option<String>,
}

impl Devices {
    /// Loads the devices, and spawns the tasks that maintain their gateways.
    pub(crate) async fn start(
        db: &NetDb,
        networks: &Networks,
        endpoints: &Endpoints,
        settings: &Settings,
        machine: &Machine,
    ) -> Result<Arc<Self>, DeviceError> {
        let has_dns = settings.dns_listen.is_some_and(|at| at.0.is_ipv4());
        let devices = Arc::new(Self {
            dns_domain: has_dns.then(|| settings.dns_domain.0.clone()),
            db: db.clone(),
            machine: machine.clone(),
            tables: DeviceTables::open(db).await?,
            networks: networks.clone(),
            endpoints: endpoints.clone(),
            gateways: Arc::new(Gateways::load(&settings.state_dir, endpoints.sandboxes())?.into()),
            attaching: Mutex::default(),
            attach_errors: watch::Sender::default(),
            startup: watch::Sender::new(Startup::Waiting),
            changed: Notify::new(),
        });
        tasks::restartable("the device manager", Arc::clone(&devices), |it| {
            Box::pin(it.maintain())
        });
        tasks::restartable("the monitor of removed devices", Arc::clone(&devices), |it| {
            Box::pin(it.follow_removals())
        });
        Ok(devices)
    }

    /// Adds a device or extends its networks, and returns when it can connect. After an error, it has no new access.
    /// `predecessor` is the device's entry on the host that it moves from, which this call removes.
    pub(crate) async fn add(
        &self,
        new: NewDevice,
        predecessor: Option<&Device>,
    ) -> Result<(Device, Running), DeviceError> {
        let attaching = self.attaching.lock().await;
        let (key, ended) = (new.public_key, predecessor.map(|it| it.removals(|_| true, false)));
        let mut removals = self.tables.read_removals().await?;
        removals.extend(ended.iter().flatten());
        let stored = self.with_gateways(move |all| {
            removals.extend(&all.registry.removals);
            let own = all.registry.devices().filter(|(_, it)| it.public_key == key);
            let before: BTreeSet<_> =
                own.flat_map(|(_, it)| &it.networks).map(|it| it.network).collect();
            all.add(&new, next_epoch(&removals, key)).map(|tunnel| (tunnel, before))
        });
        let (tunnel, before) = stored.await??;
        let running = self.connect(tunnel, Some(key)).await;
        let is_added = running.is_ok();
        let finished = self.with_gateways(move |all| {
            all.restrict(|registry| {
                registry.discard(|it, grant| {
                    !is_added && it.public_key == key && !before.contains(&grant.network)
                });
                registry.removals.extend(ended.into_iter().flatten().filter(|_| is_added));
            })
        });
        // The background task retries a failed removal.
        let _ = finished.await?;
        self.endpoints.withdraw_device_gateways().await?;
        self.publish().await?;
        drop(attaching);
        self.changed.notify_one();
        let running = running?;
        let device = running.tunnel.devices.iter().find(|it| it.public_key == key).cloned();
        Ok((device.ok_or(DeviceError::Removed)?, running))
    }

    /// Revokes the selected network grants of `devices`, which may belong to any host. With `is_whole`, the devices'
    /// keys lose access to all networks.
    pub(crate) async fn remove(
        &self,
        devices: &[Device],
        is_selected: impl Fn(&Grant) -> bool,
        is_whole: bool,
    ) -> Result<(), DeviceError> {
        let removals = devices.iter().flat_map(|it| it.removals(&is_selected, is_whole));
        let removals: BTreeSet<_> = removals.collect();
        let recorded = removals.clone();
        let removed = self.with_gateways(move |all| {
            all.restrict(|registry| {
                registry.discard(|device, grant| grant.is_removed(device, &removals));
                registry.removals.extend(removals);
            })
        });
        let removed = removed.await?;
        PUBLISH.check(self.tables.write_removals(&recorded).await);
        self.changed.notify_one();
        self.endpoints.withdraw_device_gateways().await?;
        removed
    }

    /// Stops maintaining the gateways, because the host is leaving the cluster. Returns the number of devices.
    pub(crate) async fn forget_all(&self) -> usize {
        std::mem::take(&mut self.gateways.lock().await.registry).devices().count()
    }

    /// This host's devices.
    pub(crate) async fn own(&self) -> Vec<Device> {
        self.gateways.lock().await.registry.devices().map(|(_, it)| it.clone()).collect()
    }

    /// The devices of other hosts, and the devices that no host serves.
    pub(crate) async fn others(&self) -> Result<Vec<Listed>, Stopped> {
        let registry = self.gateways.lock().await.registry.clone();
        self.tables.read_others(&registry).await
    }

    /// Whether any device, on any host, has access to a network. `network` is the ID under which the network is stored
    /// for devices (its `original_id`).
    pub(crate) async fn exist_on(&self, network: NetworkId) -> Result<bool, Stopped> {
        let others =
            self.others().await?.into_iter().filter(|it| !it.is_orphaned).map(|it| it.device);
        let all = self.own().await.into_iter().chain(others);
        Ok(all.flat_map(|it| it.networks).any(|it| it.network == network))
    }

    /// Checks the tunnels that have devices.
    pub(crate) async fn status(&self) -> Result<Vec<TunnelStatus>, Stopped> {
        let is_waiting = *self.startup.borrow() == Startup::Waiting;
        self.with_gateways(move |all| {
            let describe = |tunnel: &Tunnel| {
                let (link, error) = match (!is_waiting).then(|| all.set_up(tunnel.id)) {
                    Some(Ok(running)) => (running.link, None),
                    other => (
                        SeenWireGuard::default(),
                        other.and_then(Result::err).map(|it| it.to_string()),
                    ),
                };
                TunnelStatus { tunnel: tunnel.clone(), link, error }
            };
            all.registry.tunnels.iter().filter(|it| !it.devices.is_empty()).map(describe).collect()
        })
        .await
    }

    /// Whether this host lets devices connect although it has reached no other host since startup, and so can't know
    /// whether any of them were removed in the meantime.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        *self.startup.borrow() == Startup::Unconfirmed
    }

    /// Retries any removal that has failed.
    pub(crate) async fn finish_removals(&self) -> Result<(), DeviceError> {
        self.with_gateways(Gateways::finish_removals).await?
    }

    /// The endpoint through which a device reaches a network.
    pub(crate) fn endpoint(
        &self,
        tunnel: &Tunnel,
        device: &Device,
        grant: &Grant,
    ) -> Option<Endpoint> {
        let (network, _) = find_network(&self.networks.catalog(), grant.network)?;
        self.endpoints.device_gateway(tunnel.gateway_of(device), network)
    }

    /// The reason why a device of a working tunnel can't reach one of its networks.
    pub(crate) fn obstacle(
        &self,
        tunnel: &Tunnel,
        device: &Device,
        grant: &Grant,
    ) -> Option<String> {
        let (catalog, name) = (self.networks.catalog(), &device.name);
        let Some((_, listed)) = find_network(&catalog, grant.network) else {
            return Some(format!(
                "the network has been removed; run `netdbctl device rm --network {} {name}`",
                grant.name
            ));
        };
        if !grant.subnets.is_empty()
            && listed.record.subnets.iter().any(|it| !grant.subnets.contains(&it.prefix))
        {
            return Some(format!(
                "the network has a new subnet, so the device needs a new file; run `netdbctl device update {name}`"
            ));
        }
        match self.endpoint(tunnel, device, grant).map(|it| it.state) {
            Some(State::Ready | State::Pending(_)) => None,
            Some(State::Conflict(why) | State::Error(why)) => Some(why),
            None => self
                .attach_errors
                .borrow()
                .get(&(tunnel.gateway_of(device), grant.network))
                .cloned(),
        }
    }

    async fn with_gateways<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Gateways) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let mut gateways = Arc::clone(&self.gateways).lock_owned().await;
        spawn_blocking(move || work(&mut gateways)).await.map_err(|_| Stopped)
    }
}
