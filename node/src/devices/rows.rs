//! The cluster's two tables of devices. Both are persistent, and neither has a private key.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `devices` | host ID, tunnel ID, public key | [`Listed`], as JSON |
//! | `device-removals` | public key, network ID (or zeros for all networks), epoch | nothing |
//!
//! A removal is never deleted, because a backup may be restored long after a tombstone would have expired. A device's row
//! grants no access: a host admits only the devices in its own file.

use std::collections::{BTreeMap, BTreeSet};

use netdb::{Name, NetDb, NodeId, Row, RowError, Stopped, Table};
use netnode_plan::{devices::MAX_NETWORKS, records::NetworkId};
use serde::{Deserialize, Serialize};

use super::registry::{Device, Registry, Removal};
use crate::{
    cluster::tables::{cluster_table, delete_if_present},
    runtime::fallbacks::INVALID_ROW,
};

pub(crate) const DEVICES: &str = "devices";
pub(crate) const REMOVALS: &str = "device-removals";

/// Handles to both tables.
#[derive(Clone)]
pub(super) struct DeviceTables {
    db: NetDb,
    pub(super) devices: Table,
    pub(super) removals: Table,
}

/// A device as other hosts know it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    #[serde(skip)]
    pub(crate) host: NodeId,
    pub(crate) host_name: Name,
    pub(crate) port: u16,
    pub(crate) device: Device,
    /// Whether the device can't connect anywhere, because its host has left the cluster or no longer lists it in
    /// `devices.json`.
    #[serde(skip)]
    pub(crate) is_orphaned: bool,
}

impl DeviceTables {
    pub(super) async fn open(db: &NetDb) -> Result<Self, Stopped> {
        let (devices, removals) =
            (cluster_table(db, DEVICES).await?, cluster_table(db, REMOVALS).await?);
        Ok(Self { db: db.clone(), devices, removals })
    }

    pub(super) async fn read_removals(&self) -> Result<BTreeSet<Removal>, Stopped> {
        let decode = |row: &Row| decode_removal(row.key());
        Ok(self.removals.list(b"").await?.iter().filter_map(decode).collect())
    }

    pub(super) async fn write_removals(&self, all: &BTreeSet<Removal>) -> Result<(), RowError> {
        for Removal { public_key, network, epoch } in all {
            let key =
                [&public_key[..], &network.unwrap_or_default().0, &epoch.to_be_bytes()].concat();
            self.removals.upsert(key, Vec::new()).await?;
        }
        Ok(())
    }

    /// Reads the devices that are not in this host's `registry`, without the grants that have been removed.
    pub(super) async fn read_others(&self, registry: &Registry) -> Result<Vec<Listed>, Stopped> {
        let (own, mut rows) = (self.rows_of(registry), self.devices.list(b"").await?);
        rows.retain(|row| !own.contains_key(row.key()));
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let (mut removals, roster) = (self.read_removals().await?, self.db.roster().await?);
        removals.extend(&registry.removals);
        let mut all: Vec<_> = rows.iter().filter_map(|row| decode(row, &removals)).collect();
        all.retain(|it| !it.device.networks.is_empty());
        for listed in &mut all {
            let is_member =
                roster.nodes.get(&listed.host).is_some_and(|it| !it.has_left && !it.is_given_up);
            listed.is_orphaned = listed.host == self.db.id() || !is_member;
        }
        Ok(all)
    }

    /// Publishes this host's devices in the cluster table, and deletes the rows of devices that were explicitly
    /// removed. A device that is merely missing from `devices.json` keeps its row, so that the user can restore it.
    pub(super) async fn publish(&self, registry: &Registry) -> Result<(), RowError> {
        let (mut own, removals) = (self.rows_of(registry), self.read_removals().await?);
        for row in self.devices.list(b"").await? {
            match own.get(row.key()) {
                Some(value) if value == row.value() => drop(own.remove(row.key())),
                None if decode(&row, &removals).is_some_and(|it| it.device.networks.is_empty()) => {
                    delete_if_present(&self.devices, row.key()).await?;
                }
                _ => {}
            }
        }
        for (key, value) in own {
            self.devices.upsert(key, value).await?;
        }
        Ok(())
    }

    fn rows_of(&self, registry: &Registry) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let (host, host_name) = (self.db.id(), self.db.name());
        let rows = registry.devices().filter_map(|(tunnel, device)| {
            let key = [&host.0[..], &tunnel.id.0, &device.public_key.0].concat();
            let (host_name, device) = (host_name.clone(), device.clone());
            let listed = Listed { host, host_name, port: tunnel.port, device, is_orphaned: false };
            Some((key, serde_json::to_vec(&listed).ok()?))
        });
        rows.collect()
    }
}

/// Decodes a row, and leaves out the grants that have been removed.
fn decode(row: &Row, removals: &BTreeSet<Removal>) -> Option<Listed> {
    let report = |error| INVALID_ROW.fail(format!("{error} (table devices)"));
    let mut listed: Listed = serde_json::from_slice(row.value()).map_err(report).ok()?;
    listed.host = NodeId(*row.key().first_chunk()?);
    listed.device.networks.truncate(MAX_NETWORKS);
    let device = listed.device.clone();
    listed.device.networks.retain(|grant| !grant.is_removed(&device, removals));
    Some(listed)
}

pub(crate) fn decode_removal(key: &[u8]) -> Option<Removal> {
    let (public_key, rest) = key.split_first_chunk()?;
    let (network, epoch) = rest.split_first_chunk()?;
    let network = Some(NetworkId(*network)).filter(|id| *id != NetworkId::default());
    let epoch = u32::from_be_bytes(epoch.try_into().ok()?);
    Some(Removal { public_key: *public_key, network, epoch })
}
