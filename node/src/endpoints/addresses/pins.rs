//! Keeps the allocator informed of the addresses that any host has pinned to a placed Compose service.
//!
//! Every host counts a pin as in use, so that it stays reserved whichever host holds its range.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use futures_util::FutureExt;
use netdb::{NodeId, Stopped};
use netnode_api::{
    compose::{HostRow, Pin},
    doctor::Cause,
};
use netnode_plan::{numbers::spaces::SpaceId, records::NetworkId};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};

use super::{AddressError, Addresses};
use crate::{
    cluster::{
        projects,
        tables::{cluster_table, watch_when_possible},
    },
    ipam::Source,
    runtime::fallbacks::Fallback,
};

const FOLLOW: Fallback = Fallback::retried(Cause::Network, "follow the pinned addresses");
/// The interval for rereading pins, because those of a host that leaves end without a change to their rows.
const REREAD_INTERVAL: Duration = Duration::from_mins(1);

/// The pinned addresses of all hosts.
#[derive(Debug, Default)]
pub(super) struct Pins {
    holders: watch::Sender<BTreeMap<(NetworkId, IpAddr), Holder>>,
    /// The pins that the allocator knows. The lock orders concurrent updates.
    reported: Mutex<BTreeMap<(SpaceId, u128), NodeId>>,
}

#[derive(Clone, Debug)]
struct Holder {
    node: NodeId,
    /// The service, its project and its host, for messages.
    description: String,
}

impl Addresses {
    /// The host that has pinned an address.
    pub(in super::super) fn pinned_by(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Option<NodeId> {
        self.pins.holders.borrow().get(&(network, address)).map(|it| it.node)
    }

    /// Removes the pinned addresses from those that an endpoint has requested.
    pub(in super::super) fn without_pins(
        &self,
        network: NetworkId,
        mut addresses: Vec<IpAddr>,
    ) -> Vec<IpAddr> {
        addresses.retain(|address| self.pinned_by(network, *address).is_none());
        addresses
    }

    /// Returns the error for a requested address that is pinned. Only a container runtime may ask for this host's pins,
    /// and the Docker plugin checks for which container.
    pub(super) fn refuse_pins(
        &self,
        network: NetworkId,
        requested: &[IpAddr],
        is_runtime: bool,
    ) -> Option<AddressError> {
        let holders = self.pins.holders.borrow();
        requested.iter().copied().find_map(|address| {
            let holder = holders.get(&(network, address))?;
            let is_allowed = is_runtime && holder.node == self.env.db.id();
            (!is_allowed).then(|| AddressError::Pinned { address, to: holder.description.clone() })
        })
    }

    /// Rereads the pins whenever they or the networks change, until the node stops.
    pub(in super::super) async fn follow_pins(self: Arc<Self>) -> Result<(), Stopped> {
        let table = cluster_table(&self.env.db, Pin::TABLE).await?;
        let mut changes = watch_when_possible(&table, &[], FOLLOW).await?;
        let mut catalog = self.env.networks.tables().catalog.clone();
        loop {
            self.read_pins().await?;
            let has_pins = !self.pins.holders.borrow().is_empty();
            tokio::select! {
                event = changes.next() => drop(event.ok_or(Stopped)?),
                result = catalog.changed(), if has_pins => result.map_err(|_| Stopped)?,
                () = sleep(REREAD_INTERVAL), if has_pins => {}
            }
            while changes.next().now_or_never().flatten().is_some() {}
        }
    }

    /// Reads the pins. On return, later allocations respect them.
    pub(in super::super) async fn read_pins(&self) -> Result<(), Stopped> {
        let mut reported = self.pins.reported.lock().await;
        let mut holders = BTreeMap::new();
        for row in projects::records::<Pin>(&self.env.db).await? {
            let (Ok(node), Ok(network)) = (row.host_id.parse(), row.record.network.parse()) else {
                continue;
            };
            let Pin { project, service, chosen, .. } = row.record;
            let description =
                format!("service {service} of project {project} on host {}", row.host);
            // If separated hosts have pinned the same address, all hosts choose the same row.
            for address in chosen {
                let holder = Holder { node, description: description.clone() };
                holders.entry((network, address)).or_insert(holder);
            }
        }
        let mut users = BTreeMap::new();
        for ((network, address), Holder { node, .. }) in &holders {
            let numbers = self.numbers([(*network, (*address).into())]);
            users.extend(numbers.into_iter().map(|number| (number, *node)));
        }
        let mut changes: BTreeMap<SpaceId, Vec<_>> = BTreeMap::new();
        for pin @ (space, number) in reported.keys().chain(users.keys()) {
            changes.entry(*space).or_default().push((*number, users.get(pin).copied()));
        }
        for (space, changes) in changes {
            self.env.networks.ipam().change_users(space, Source::Pins, changes).await?;
        }
        *reported = users;
        self.pins.holders.send_replace(holders);
        Ok(())
    }
}
