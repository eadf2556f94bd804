//! Endpoints that move between hosts: taken over from another host, given up when another host has taken over.

use std::time::Duration;

use ipnet::IpNet;
use netdb::Name;
use netnode_plan::{
    host::planner::Local,
    records::{Aliases, EndpointId, EndpointRecord, NetworkId},
    tables::Rows,
};
use tokio::time::{interval, timeout};

use super::{AttachError, Endpoints, attach::Identity};
use crate::members;

/// How long a row may take from its writer to this node, and how often it is looked for meanwhile. Hosts that are new to a
/// network may first have their rows from each other.
const ON_THE_WAY: Duration = Duration::from_secs(3);
const LOOKS: u32 = 30;
/// Pause before an endpoint is given up again that could not be, as on a full disk.
const AGAIN: Duration = Duration::from_secs(5);

/// Why an endpoint that was being attached is not here any more.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GoneError {
    #[error("endpoint {name} was moved to {host} by a concurrent request")]
    TakenOver { name: Name, host: String },
    #[error("endpoint {0} was detached while it was being attached")]
    Detached(Name),
}

impl Endpoints {
    /// Identity of an endpoint of another host, to continue here: unchanged, but with a higher move counter. Assumes
    /// that the network's rows are here.
    pub(super) async fn taken_over(
        &self,
        network: NetworkId,
        name: &Name,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Identity, AttachError> {
        // Two hosts may take it over at once: its old row is gone then, and that of its new host is still on its way.
        let mut looks = interval(ON_THE_WAY / LOOKS);
        for _ in 0..LOOKS {
            looks.tick().await;
            if let Some((id, record, aliases)) = self.elsewhere(network, name).await? {
                taken.extend(record.addresses.iter().map(|address| (network, *address)));
                self.addresses.keep_all(taken.clone()).await?;
                return Ok(Identity {
                    id,
                    addresses: record.addresses,
                    mac: record.mac,
                    aliases,
                    moves: record.moves.saturating_add(1),
                    backend: record.backend,
                });
            }
        }
        Err(AttachError::NotThere(name.clone()))
    }

    /// The endpoint of another host with this name, once all its aliases are here. Rows of failed nodes count: a host that
    /// is down for good is a reason to move.
    async fn elsewhere(
        &self,
        network: NetworkId,
        name: &Name,
    ) -> Result<Option<(EndpointId, EndpointRecord, Aliases)>, AttachError> {
        let rows = self.networks.tables().latest().await?;
        let found = rows.of(network).into_iter().flat_map(Rows::records);
        let elsewhere =
            found.filter(|((owner, _), record)| record.name == *name && *owner != self.db.id());
        let latest = elsewhere.max_by_key(|((owner, _), record)| (record.moves, *owner));
        Ok(latest.and_then(|(place, record)| {
            Some((place.1, record.clone(), rows.of(network)?.aliases(*place)?))
        }))
    }

    /// Why an endpoint that was being attached here is gone.
    pub(super) async fn gone(
        &self,
        id: EndpointId,
        local: &Local,
    ) -> Result<GoneError, AttachError> {
        let name = local.name.clone();
        let rows = self.networks.tables().latest().await?;
        let places = rows.of(local.network).into_iter().flat_map(Rows::records);
        let elsewhere = places.filter(|((owner, of), _)| *of == id && *owner != self.db.id());
        let latest = elsewhere.max_by_key(|((owner, _), record)| (record.moves, *owner));
        Ok(match latest {
            Some(((owner, _), _)) => {
                GoneError::TakenOver { name, host: members::host_of(&self.db, *owner).await? }
            }
            None => GoneError::Detached(name),
        })
    }

    /// Gives up endpoints of this host that another host has taken over, until the node stops.
    pub(super) async fn follow_moves(self) {
        let mut shown = self.planning.watch();
        let mut again = false;
        loop {
            match timeout(if again { AGAIN } else { Duration::MAX }, shown.changed()).await {
                Ok(Err(_)) => return,
                Ok(Ok(())) | Err(_) => again = false,
            }
            let moved = shown.borrow_and_update().moved.clone();
            for (id, to) in moved {
                let Some(endpoint) = self.get(id) else { continue };
                let Ok(host) = members::host_of(&self.db, to).await else { return };
                // It may be back by now: many that go at once take a while.
                if self.planning.snapshot().moved.get(&id) != Some(&to) {
                    continue;
                }
                match self.give_up(endpoint.local.network, id).await {
                    Ok(_) => {
                        let name = &endpoint.local.name;
                        tracing::info!(%name, endpoint = %id, node = %to, "endpoint moved to {host}");
                    }
                    Err(error) => {
                        tracing::warn!(endpoint = %id, "failed to clean up an endpoint that moved to another host: \
                             {error}");
                        again = true;
                    }
                }
            }
        }
    }
}
