//! Moves endpoints between hosts. The new host publishes the endpoint with a higher move counter, and the old host
//! detaches its copy when it sees that row.
//!
//! The endpoint's row is deleted when the endpoint is detached, so an old host that is down could miss the move. The
//! move is therefore also recorded in a durable table.

use std::time::Duration;

use ipnet::IpNet;
use netdb::{Name, NodeId, Stopped};
use netnode_api::doctor::Cause;
use netnode_plan::{
    host::planner::Local,
    records::{EndpointId, EndpointRecord, NetworkId},
    tables::Rows,
};
use tokio::time::timeout;

use super::{AttachError, Endpoints, attach::Identity};
use crate::{
    cluster::{
        members,
        tables::{cluster_table, delete_if_present, watch_when_possible},
    },
    runtime::{fallbacks::Fallback, timers},
};

/// The cluster table of moves that the old host may have missed. The key is that host's ID followed by the endpoint's ID,
/// and the value is the move counter.
pub(crate) const MOVES: &str = "endpoint-moves";
const FOLLOW: Fallback = Fallback::retried(Cause::Network, "follow the moved endpoints");
const RECORD: Fallback = Fallback::degraded(
    "record the endpoint's move",
    "if you detach it before its old host is back, it reappears there",
);
const DETACH: Fallback = Fallback::degraded(
    "remove the endpoint after it moved to another host",
    "netnode keeps trying",
);

/// How long to wait for an endpoint's row, and how many times to check. Hosts that have just joined a network
/// may at first synchronise only with each other.
const ROW_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
const ROW_POLLS: u32 = 30;
/// Delay before retrying a failed detach, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The reason why an endpoint disappeared from this host during its attach.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GoneError {
    #[error("endpoint {name} was moved to {host} by a concurrent request")]
    TakenOver { name: Name, host: String },
    #[error("endpoint {0} was detached while it was being attached")]
    Detached(Name),
}

impl Endpoints {
    /// Prepares to move an endpoint here from another host. Reserves its addresses, and returns the properties that it
    /// keeps, with its move counter incremented. The network's tables must be synchronised first.
    pub(super) async fn take_over_identity(
        &self,
        network: NetworkId,
        name: &Name,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Identity, AttachError> {
        // During concurrent moves, the old row may already be deleted while the new host's row has not
        // arrived yet.
        let mut polls = timers::ticks(ROW_ARRIVAL_TIMEOUT / ROW_POLLS);
        for _ in 0..ROW_POLLS {
            polls.tick().await;
            if let Some(identity) = self.find_remote(network, name).await? {
                allocated.extend(identity.addresses.iter().map(|address| (network, *address)));
                self.addresses.mark_in_use(allocated.clone()).await?;
                return Ok(Identity { moves: identity.moves.saturating_add(1), ..identity });
            }
        }
        Err(AttachError::NotFound(name.clone()))
    }

    /// Finds an endpoint on another host by name, provided that the rows with its aliases have all been replicated.
    /// Endpoints of failed hosts are included, because users move an endpoint when its host has failed permanently.
    async fn find_remote(
        &self,
        network: NetworkId,
        name: &Name,
    ) -> Result<Option<Identity>, AttachError> {
        let rows = self.networks.tables().latest().await?;
        let found = rows.of(network).into_iter().flat_map(Rows::records);
        let elsewhere =
            found.filter(|((owner, _), record)| record.name == *name && *owner != self.db.id());
        let latest = elsewhere.max_by_key(|((owner, _), record)| (record.moves, *owner));
        Ok(latest.and_then(|(place, record)| {
            let EndpointRecord { addresses, mac, moves, backend, .. } = record.clone();
            let rows = rows.of(network)?;
            let (aliases, policy) =
                (rows.aliases(*place)?, rows.labels(*place).cloned().unwrap_or_default());
            Some(Identity { id: place.1, addresses, mac, aliases, moves, backend, policy })
        }))
    }

    /// Determines why an endpoint disappeared during its attach.
    pub(super) async fn explain_disappearance(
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
            Some(((owner, _), _)) => GoneError::TakenOver {
                name,
                host: members::look_up_host_label(&self.db, *owner).await?,
            },
            None => GoneError::Detached(name),
        })
    }

    /// Tells the hosts that still have rows for an endpoint that it has moved here.
    pub(super) async fn record_move(&self, id: EndpointId, local: &Local) -> Result<(), Stopped> {
        let (table, rows) =
            (cluster_table(&self.db, MOVES).await?, self.networks.tables().latest().await?);
        let holders =
            rows.of(local.network).into_iter().flat_map(Rows::records).map(|(holder, _)| *holder);
        for (node, _) in holders.filter(|it| it.1 == id && it.0 != self.db.id()).collect::<Vec<_>>()
        {
            RECORD.check_for(
                &id.to_string(),
                table.upsert([node.0, id.0].concat(), local.moves.to_be_bytes()).await,
            );
        }
        Ok(())
    }

    /// Detaches the local endpoints that the `MOVES` table lists as moved, and then deletes their rows. Also deletes
    /// the rows for former members. Runs until the node stops.
    pub(super) async fn follow_recorded_moves(self) -> Option<()> {
        self.gate.wait_open().await.ok()?;
        let table = cluster_table(&self.db, MOVES).await.ok()?;
        let mut changes = watch_when_possible(&table, &[], FOLLOW).await.ok()?;
        loop {
            let (roster, mut needs_retry) = (self.db.roster().await.ok()?, false);
            for row in table.list([]).await.ok()? {
                let Some((node, id)) = row.key().split_first_chunk() else { continue };
                let (node, id) = (NodeId(*node), EndpointId(id.try_into().unwrap_or_default()));
                let moves = u32::from_be_bytes(row.value().try_into().unwrap_or_default());
                let outdated =
                    self.get(id).filter(|it| node == self.db.id() && it.local.moves < moves);
                if let Some(endpoint) = outdated
                    && DETACH
                        .check_for(
                            &id.to_string(),
                            self.detach_by_id(endpoint.local.network, id).await,
                        )
                        .is_none()
                {
                    needs_retry = true;
                } else if node == self.db.id()
                    || roster.nodes.get(&node).is_some_and(|it| it.has_left)
                {
                    needs_retry |= delete_if_present(&table, row.key()).await.is_err();
                }
            }
            if let Ok(event) =
                timeout(if needs_retry { RETRY_DELAY } else { Duration::MAX }, changes.next()).await
            {
                event?;
            }
        }
    }

    /// Detaches local endpoints that have moved to another host, until the node stops.
    pub(super) async fn follow_moves(self) {
        let mut snapshot = self.planning.watch();
        let mut needs_retry = false;
        loop {
            match timeout(if needs_retry { RETRY_DELAY } else { Duration::MAX }, snapshot.changed())
                .await
            {
                Ok(Err(_)) => return,
                Ok(Ok(())) | Err(_) => needs_retry = false,
            }
            let moved = snapshot.borrow_and_update().moved.clone();
            for (id, to) in moved {
                let Some(endpoint) = self.get(id) else { continue };
                let Ok(host) = members::look_up_host_label(&self.db, to).await else { return };
                // The endpoint may have moved back while the previous endpoints were being detached.
                if self.planning.snapshot().moved.get(&id) != Some(&to) {
                    continue;
                }
                let detached = self.detach_by_id(endpoint.local.network, id).await;
                if DETACH.check_for(&id.to_string(), detached).is_some() {
                    let name = &endpoint.local.name;
                    tracing::info!(%name, endpoint = %id, node = %to, "endpoint moved to {host}");
                } else {
                    needs_retry = true;
                }
            }
        }
    }
}
