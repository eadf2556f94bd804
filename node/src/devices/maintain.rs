//! Background tasks that keep the gateways for WireGuard devices attached to their networks, and disconnect devices
//! that were removed on other hosts.

use std::{collections::BTreeMap, time::Duration};

use futures_util::FutureExt;
use netdb::{CLUSTER_NETWORK, Stopped};
use netnode_api::{devices::Key, doctor::Cause};
use netnode_plan::{
    devices::{find_network, gateway_address},
    records::NetworkId,
};
use tokio::time::{Instant, sleep};

use super::{DeviceError, Devices, PUBLISH, Running};
use crate::{
    cluster::tables::watch_when_possible, endpoints::DeviceGateway, runtime::fallbacks::Fallback,
};

const FOLLOW: Fallback = Fallback::retried(Cause::Network, "follow the removed devices");

/// Interval between checks of the gateways.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait after startup to learn which devices other hosts have removed, before admitting the devices in the
/// state file. That file may be from a backup, and still list removed devices.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
const CONFIRM_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether this host has learned, since it started, which devices other hosts have removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Startup {
    /// Still waiting for other hosts. Devices that are already configured in the kernel stay, but none are added from
    /// the state file.
    Waiting,
    /// No other host has responded in time, so the devices in the state file are admitted without confirmation.
    Unconfirmed,
    Confirmed,
}

impl Devices {
    /// Disconnects each device that another host removes. Runs until the node stops.
    pub(super) async fn follow_removals(&self) -> Option<()> {
        let mut changes = watch_when_possible(&self.tables.removals, &[], FOLLOW).await.ok()?;
        loop {
            changes.next().await?;
            while changes.next().now_or_never().flatten().is_some() {}
            self.startup.subscribe().wait_for(|it| *it != Startup::Waiting).await.ok()?;
            self.apply_removals().await.ok()?;
            self.changed.notify_one();
        }
    }

    /// Restores the gateways after a reboot, and repairs them until the node stops.
    pub(super) async fn maintain(&self) -> Result<(), Stopped> {
        // The tunnels' keys may be copies of another machine's keys.
        self.machine.released().await;
        let (mut catalog, deadline) = (self.networks.watch(), Instant::now() + CONFIRM_TIMEOUT);
        while !self.own().await.is_empty()
            && Instant::now() < deadline
            && !self.is_confirmed().await?
        {
            sleep(CONFIRM_POLL_INTERVAL).await;
        }
        loop {
            catalog.mark_unchanged();
            let is_confirmed =
                *self.startup.borrow() == Startup::Confirmed || self.is_confirmed().await?;
            let is_clean = self.apply_removals().await?;
            self.startup.send_replace(if is_confirmed {
                Startup::Confirmed
            } else {
                Startup::Unconfirmed
            });
            let attaching = self.attaching.lock().await;
            let tunnels = self.gateways.lock().await.used_tunnels();
            let is_published = self.publish().await?;
            for &tunnel in &tunnels {
                // Ignore errors here. They are shown to the user through `Devices::status` and `Devices::obstacle`.
                let _ = self.connect(tunnel, None).await;
            }
            drop(attaching);
            let is_idle = is_clean && is_published && tunnels.is_empty();
            tokio::select! {
                () = self.changed.notified() => {}
                changed = catalog.changed(), if !is_idle => changed.map_err(|_| Stopped)?,
                () = sleep(REPAIR_INTERVAL), if !is_idle => {}
            }
        }
    }

    /// Whether this host has the cluster's rows from another host, or is the only host.
    async fn is_confirmed(&self) -> Result<bool, Stopped> {
        let mut scopes = self.db.networks().await?.into_iter();
        let is_synced =
            scopes.any(|it| it.name.as_str() == CLUSTER_NETWORK && it.synced && it.peers > 0);
        let roster = self.db.roster().await?;
        let mut others = roster.nodes.iter().filter(|(node, _)| **node != self.db.id());
        Ok(is_synced || others.all(|(_, it)| it.has_left || it.is_given_up))
    }

    /// Revokes the access of devices that were removed on any host. Returns whether all those removals have taken
    /// effect on disk and in the kernel.
    async fn apply_removals(&self) -> Result<bool, Stopped> {
        let removals = self.tables.read_removals().await?;
        Ok(self.with_gateways(move |all| all.apply(&removals)).await?.is_ok())
    }

    /// Writes this host's devices and removals to the tables, and returns whether that succeeded.
    pub(super) async fn publish(&self) -> Result<bool, Stopped> {
        let registry = self.with_gateways(|all| all.registry.clone()).await?;
        let published = async {
            self.tables.write_removals(&registry.removals).await?;
            self.tables.publish(&registry).await
        };
        Ok(PUBLISH.check(published.await).is_some())
    }

    /// Sets up a WireGuard tunnel, and attaches the gateway namespaces of its devices to their networks. With `only`,
    /// attaches just the gateway of the device with that key. Tries all networks, and then returns the first error. The
    /// caller must hold the `attaching` lock.
    pub(super) async fn connect(
        &self,
        id: NetworkId,
        only: Option<Key>,
    ) -> Result<Running, DeviceError> {
        let running = self.with_gateways(move |all| all.set_up(id)).await??;
        let devices =
            running.tunnel.devices.iter().filter(|it| only.is_none_or(|key| key == it.public_key));
        let gateways: BTreeMap<_, _> =
            devices.map(|it| (running.tunnel.gateway_of(it), &it.networks)).collect();
        self.endpoints.detach_stale_device_gateways().await?;
        let (catalog, mut result) = (self.networks.catalog(), Ok(()));
        for (gateway, grants) in gateways {
            for (rank, grant) in (0..).zip(grants) {
                let found =
                    find_network(&catalog, grant.network).zip(running.gateways.get(&gateway));
                let Some(((network, _), netns)) = found else { continue };
                let wanted = DeviceGateway {
                    id: gateway,
                    netns: netns.clone(),
                    rank,
                    resolver: gateway_address(id),
                };
                let attached = self.endpoints.ensure_device_gateway(network, wanted).await;
                self.attach_errors.send_modify(|errors| match &attached {
                    Ok(()) => drop(errors.remove(&(gateway, grant.network))),
                    Err(error) => drop(errors.insert((gateway, grant.network), error.to_string())),
                });
                result = result.and(attached);
            }
        }
        result.map(|()| running).map_err(|error| DeviceError::Attach(error.into()))
    }
}
