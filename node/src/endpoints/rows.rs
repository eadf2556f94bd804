//! Advertises this host's endpoints, tunnel addresses and mesh backends in the replicated tables.
//!
//! A background task periodically compares the rows with the local endpoints and repairs differences. That
//! task must never publish an endpoint whose sandbox has ended, or whose attach is still in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use netdb::{Filter, Lifetime, Network, NodeId, OwnerState, RowError, Stopped, Table};
use netnode_api::doctor::Cause;
use netnode_plan::{
    host::{
        mesh,
        planner::{self, Local, Locals, OwnRow, State},
        tunnels::TunnelPolicy,
    },
    records::{
        self, Aliases, ENDPOINT_ALIASES, ENDPOINT_POLICIES, ENDPOINTS, EndpointId, INGRESS_HOSTS,
        INGRESS_PORTS, MESH, MeshRecord, NetworkId, PEER_KEY, PEERS, PeerRecord, PolicyLabels,
        Record, RecordError, ServiceId, aliases_key,
    },
    tables::{Rows, catalog::Scope},
};
use tokio::{
    sync::{RwLock, watch},
    time::sleep,
};

use super::{OwnRowsError, env::Env, gate::ChangeGate, sandboxes::SandboxHandles};
use crate::{
    cluster::tables::delete_if_present,
    dataplane::planning::Command,
    networks::scopes::{self, JoinScopeError, Lease, Scopes},
    runtime::fallbacks::Fallback,
};

const REPAIR: Fallback = Fallback::retried(Cause::Network, "update this host's table rows");

/// Writes this host's rows, and joins and leaves the gossip scopes that contain them.
#[derive(Debug)]
pub(crate) struct RowPublisher {
    env: Env,
    scopes: Scopes,
    gate: ChangeGate,
    /// Keeps a network's last detach from deleting this host's row after the next attach has written it.
    host_rows: RwLock<()>,
    policy: watch::Receiver<TunnelPolicy>,
    /// The error for each endpoint whose outdated row could not be rewritten.
    unpublished: watch::Sender<BTreeMap<EndpointId, String>>,
}

impl RowPublisher {
    pub(super) fn new(
        env: &Env,
        scopes: &Scopes,
        gate: &ChangeGate,
        policy: watch::Receiver<TunnelPolicy>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            scopes: scopes.clone(),
            gate: gate.clone(),
            host_rows: RwLock::default(),
            policy,
            unpublished: watch::Sender::default(),
        })
    }

    /// Joins the gossip scope of a cluster-wide network. This node stays in the scope while the lease exists.
    pub(super) async fn join(
        &self,
        network: NetworkId,
        scope: Scope,
    ) -> Result<Lease, OwnRowsError> {
        let lease = self.scopes.lease(network);
        if scope == Scope::Cluster {
            self.scopes.enter(network).await?;
        }
        Ok(lease)
    }

    /// Undoes [`Self::join`] after a failed attach.
    pub(super) async fn undo_join(&self, network: NetworkId, lease: Lease) {
        drop(lease);
        self.scopes.leave_if_idle(network).await;
    }

    /// Schedules leaving the scope of a network that no longer has endpoints on this host.
    pub(super) fn leave_later_if_unused(&self, network: NetworkId) {
        if !self.env.networks.is_host_local(network) && !self.env.planning.is_used(network) {
            self.scopes.leave_later(network);
        }
    }

    /// Leaves the scopes of networks whose last endpoint was detached just before the restart.
    pub(super) async fn leave_unused(&self) -> Result<(), Stopped> {
        for scope in self.env.db.networks().await? {
            if let Ok(network) = scope.name.as_str().parse() {
                self.scopes.leave_if_idle(network).await;
            }
        }
        Ok(())
    }

    pub(super) async fn scope(
        &self,
        network: NetworkId,
    ) -> Result<Option<Network>, JoinScopeError> {
        self.scopes.get(network).await
    }

    /// The nodes that are up and have endpoints on a network. The hosts' own endpoints don't count, because they are
    /// removed with their network.
    pub(crate) async fn nodes_on(
        &self,
        network: NetworkId,
    ) -> Result<BTreeSet<NodeId>, JoinScopeError> {
        let here = self.has_own_on(network).then(|| self.env.db.id());
        let scope = scopes::name_of(network)?;
        let known = self.env.db.known_networks().await?;
        if !known.iter().any(|(name, nodes)| *name == scope && *nodes > 0) {
            return Ok(here.into_iter().collect());
        }
        let tables = self.scopes.visit(network, self.env.networks.tables().latest()).await??;
        let rows = tables.of(network).into_iter().flat_map(Rows::with_states);
        let alive = rows.filter(|(.., state)| *state != OwnerState::Failed);
        let alive = alive.filter(|((node, _), row, _)| !row.is_for_host(*node));
        Ok(alive.map(|((node, _), ..)| node).chain(here).collect())
    }

    /// Whether this host is among the [`Self::nodes_on`] a network.
    pub(crate) fn has_own_on(&self, network: NetworkId) -> bool {
        self.env.planning.locals().values().any(|it| it.is_on(network) && !it.is_automatic())
    }

    /// This host's additional addresses, apart from the primary address that all nodes can reach.
    pub(crate) fn further_addresses(&self) -> Vec<IpAddr> {
        self.policy.borrow().further.clone()
    }

    pub(super) fn policy(&self) -> TunnelPolicy {
        self.policy.borrow().clone()
    }

    /// Publishes the rows of an endpoint.
    pub(super) async fn publish(&self, id: EndpointId, local: &Local) -> Result<(), OwnRowsError> {
        let scope = scopes::attach(&self.env.db, &scopes::name_of(local.network)?).await?;
        let own = self.env.db.info().await?.node.member.addr.ip();
        let snapshot = self.env.planning.snapshot();
        let tunnels: Vec<IpAddr> = iter::once(own).chain(self.further_addresses()).collect();
        let record = local.record(&tunnels, snapshot.tunnel_mtu);
        let peer = PeerRecord { tunnels, mtu: snapshot.tunnel_mtu };
        Record::check(&record).map_err(RecordError::from)?;
        let peers = scope.table(PEERS, Lifetime::Owner)?;
        let writing = self.host_rows.read().await;
        peers.upsert(PEER_KEY, records::encode(&peer)).await?;
        drop(writing);
        publish_labels(&scope, id, &local.policy).await?;
        self.publish_aliases(&scope, id, &local.aliases).await?;
        let endpoints = scope.table(ENDPOINTS, Lifetime::Owner)?;
        endpoints.upsert(id.0, records::encode(&record)).await?;
        Ok(())
    }

    /// Deletes all rows of an endpoint; they may be gone already.
    pub(super) async fn unpublish(
        &self,
        scope: &Network,
        id: EndpointId,
    ) -> Result<(), OwnRowsError> {
        delete_if_present(&scope.table(ENDPOINTS, Lifetime::Owner)?, &id.0).await?;
        publish_labels(scope, id, &PolicyLabels::default()).await?;
        self.publish_aliases(scope, id, &Aliases::default()).await
    }

    /// Deletes this host's row on a network where it has no endpoints. The periodic check repairs a failure.
    pub(super) async fn unpublish_host_if_unused(&self, scope: &Network, network: NetworkId) {
        let _deleting = self.host_rows.write().await;
        if !self.env.planning.is_used(network)
            && let Ok(peers) = scope.table(PEERS, Lifetime::Owner)
        {
            let _ = peers.delete(PEER_KEY).await;
        }
    }

    /// Updates the rows for aliases that do not fit into the endpoint's row. They may be large, so unchanged
    /// rows are skipped.
    ///
    /// These rows are written before the endpoint's row and deleted after it, so that a host that takes over
    /// the endpoint finds all aliases.
    async fn publish_aliases(
        &self,
        scope: &Network,
        id: EndpointId,
        aliases: &Aliases,
    ) -> Result<(), OwnRowsError> {
        let table = scope.table(ENDPOINT_ALIASES, Lifetime::Owner)?;
        let own = Filter { owner: Some(self.env.db.id()), ..table.filter(&id.0) };
        let rows = self.env.db.rows(own).await?.into_iter();
        let mut existing: BTreeMap<_, _> = rows.map(|(_, row)| (row.key().to_vec(), row)).collect();
        for (part, record) in aliases.records() {
            let (key, value) = (aliases_key(id, part), records::encode(&record));
            // Get this node's current generation, which changes at every restart. A row from an earlier generation must
            // be rewritten even if it is unchanged, or it expires.
            let generation = self.env.db.info().await?.node.member.generation;
            let row =
                existing.remove(&key).filter(|row| row.entry.dot.writer.generation == generation);
            if row.is_none_or(|row| row.value() != value) {
                table.upsert(key, value).await?;
            }
        }
        for key in existing.into_keys() {
            delete_if_present(&table, &key).await?;
        }
        Ok(())
    }

    /// Publishes this host's rows on all networks again, with the current tunnel addresses and MTU.
    pub(super) async fn republish_all(&self) {
        let _changing = self.gate.exclusive().await;
        let locals = self.env.planning.locals();
        let networks: BTreeSet<NetworkId> = locals.values().map(|local| local.network).collect();
        for network in
            networks.into_iter().filter(|network| !self.env.networks.is_host_local(*network))
        {
            if let Err(error) = self.republish_network(network, &locals).await {
                tracing::warn!(%network, "failed to advertise the network's endpoints again: {error}");
            }
        }
    }

    /// After `delay`, declares that this host has finished republishing its rows in every gossip scope where it has no
    /// endpoints. Rows from before the restart are then dropped, unless the API clients that wrote them have written
    /// them again.
    pub(super) async fn complete_other_scopes(self: Arc<Self>, delay: Duration) {
        sleep(delay).await;
        for name in self.env.db.networks().await.into_iter().flatten().map(|it| it.name) {
            let has_endpoints = name.as_str().parse().is_ok_and(|it| self.env.planning.is_used(it));
            if let (false, Ok(Some(scope))) =
                (has_endpoints, self.env.db.network_unsynced(name.as_str()).await)
            {
                // Ignore errors, which mean that this node has left the scope in the meantime, or that it is the
                // cluster-wide scope.
                let _ = scope.mark_complete().await;
            }
        }
    }

    /// Publishes all rows of this host on a network, after a start or when its address changed.
    async fn republish_network(
        &self,
        network: NetworkId,
        locals: &Locals,
    ) -> Result<(), OwnRowsError> {
        let scope = scopes::attach(&self.env.db, &scopes::name_of(network)?).await?;
        for (id, local) in locals.iter().filter(|(_, local)| local.network == network) {
            self.publish(*id, local).await?;
        }
        if self.env.networks.is_ingress(network) {
            self.publish_mesh_rows(&scope, &mut mesh::Rows::default()).await?;
        }
        scope.mark_complete().await?;
        Ok(())
    }

    /// Returns the total weight of this host's backends for each service in the routing mesh.
    pub(crate) fn shares(&self) -> BTreeMap<ServiceId, MeshRecord> {
        let snapshot = self.env.planning.snapshot();
        let (catalog, services) = (self.env.networks.catalog(), self.env.services.all());
        planner::shares(&services, &catalog, &snapshot.locals)
    }

    /// Writes the mesh rows that differ from `published`, and updates `published` to match.
    pub(super) async fn publish_mesh_rows(
        &self,
        scope: &Network,
        published: &mut mesh::Rows,
    ) -> Result<(), OwnRowsError> {
        let snapshot = self.env.planning.snapshot();
        let (catalog, services) = (self.env.networks.catalog(), self.env.services.all());
        let rows = planner::mesh_rows(&services, &catalog, &snapshot.locals, &snapshot.entrances);
        let host = snapshot.setup.record();
        if host != published.host {
            scope
                .table(INGRESS_HOSTS, Lifetime::Owner)?
                .upsert(PEER_KEY, records::encode(&host))
                .await?;
            published.host = host;
        }
        // Also advertise this host's internal port for each published port. Other nodes forward routing mesh
        // connections to the internal port.
        let entrances = scope.table(INGRESS_PORTS, Lifetime::Owner)?;
        sync_table(&entrances, &rows.announced, &mut published.announced).await?;
        sync_table(&scope.table(MESH, Lifetime::Owner)?, &rows.shares, &mut published.shares).await
    }

    /// Downgrades a ready endpoint to pending if its row could not be written.
    pub(super) fn effective_state(&self, id: EndpointId, state: State) -> State {
        match self.unpublished.borrow().get(&id) {
            Some(why) if state == State::Ready => State::Pending(format!(
                "the endpoint's current state has not been sent to other hosts: {why}"
            )),
            _ => state,
        }
    }

    /// Periodically compares this host's rows with its endpoints, and repairs rows that differ in two
    /// consecutive checks. Runs until the node stops.
    pub(super) async fn repair_periodically(
        self: Arc<Self>,
        sandboxes: Arc<SandboxHandles>,
        interval: Duration,
    ) {
        if self.gate.wait_open().await.is_err() {
            return;
        }
        let mut before = BTreeSet::new();
        loop {
            sleep(interval).await;
            let Ok(differing) = self.differing_rows().await else { return };
            let persistent: BTreeSet<OwnRow> = differing.intersection(&before).copied().collect();
            before = differing;
            let Ok(failed) = self.repair_rows(persistent, &sandboxes).await else { return };
            self.unpublished.send_replace(failed);
        }
    }

    async fn differing_rows(&self) -> Result<BTreeSet<OwnRow>, Stopped> {
        let own = self.env.db.info().await?.node.member.addr.ip();
        let tunnels: Vec<IpAddr> = iter::once(own).chain(self.further_addresses()).collect();
        self.env.planning.request(|reply| Command::CompareRows { tunnels, reply }).await
    }

    /// Rewrites or deletes the given rows. Returns the error for each endpoint whose row could not be
    /// repaired.
    async fn repair_rows(
        &self,
        persistent: BTreeSet<OwnRow>,
        sandboxes: &SandboxHandles,
    ) -> Result<BTreeMap<EndpointId, String>, Stopped> {
        let mut failed = BTreeMap::new();
        let mut result = Ok(());
        if persistent.is_empty() {
            REPAIR.check(result);
            return Ok(failed);
        }
        let _changing = self.gate.exclusive().await;
        // The rows may have changed while this task waited for the lock.
        let differing = self.differing_rows().await?;
        let existing = sandboxes.existing(|_| true).await?;
        for row in differing.intersection(&persistent) {
            let Err(error) = self.repair_row(*row, &existing).await else { continue };
            if let OwnRowsError::Stopped(stopped) = error {
                return Err(stopped);
            }
            if let OwnRow::Endpoint(_, id) = row {
                failed.insert(*id, error.to_string());
            }
            result = Err(error);
        }
        REPAIR.check(result);
        Ok(failed)
    }

    async fn repair_row(
        &self,
        row: OwnRow,
        existing: &BTreeSet<String>,
    ) -> Result<(), OwnRowsError> {
        let (OwnRow::Endpoint(network, _) | OwnRow::Peer(network) | OwnRow::Shares(network)) = row;
        let stays = |local: &Local| local.network == network && existing.contains(&local.netns);
        let locals = self.env.planning.locals();
        let mut here = locals.iter().filter(|(_, local)| stays(local));
        match row {
            OwnRow::Endpoint(_, id) => match here.find(|(other, _)| **other == id) {
                Some((_, local)) => {
                    self.publish(id, local).await?;
                    tracing::info!(name = %local.name, endpoint = %id, "advertised the endpoint to other hosts again");
                }
                None => {
                    if let Some(scope) = self.scope(network).await? {
                        self.unpublish(&scope, id).await?;
                    }
                }
            },
            // To repair the row with this host's tunnel addresses, republish any local endpoint on the network, which
            // writes that row too. If there is no such endpoint, delete the row.
            OwnRow::Peer(_) => match here.next() {
                Some((id, local)) => self.publish(*id, local).await?,
                None => self.delete(network, PEERS, PEER_KEY).await?,
            },
            OwnRow::Shares(_) => {
                if let Some(scope) = self.scope(network).await? {
                    self.publish_mesh_rows(&scope, &mut self.read_mesh_rows(&scope).await?).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads this host's mesh rows back from the tables.
    async fn read_mesh_rows(&self, scope: &Network) -> Result<mesh::Rows, OwnRowsError> {
        Ok(mesh::Rows {
            // Don't read the row with this host's addresses. Leaving it at its default makes it look outdated, so the
            // caller always rewrites it.
            host: records::AddressesRecord::default(),
            shares: self.read_own_rows(scope, MESH).await?,
            announced: self.read_own_rows(scope, INGRESS_PORTS).await?,
        })
    }

    async fn read_own_rows<T: Record>(
        &self,
        scope: &Network,
        table: &str,
    ) -> Result<BTreeMap<ServiceId, T>, OwnRowsError> {
        let table = scope.table(table, Lifetime::Owner)?;
        let own = Filter { owner: Some(self.env.db.id()), ..table.filter(&[]) };
        let published = self.env.db.rows(own).await?.into_iter().filter_map(|(_, row)| {
            Some((ServiceId(row.key().try_into().ok()?), records::decode(row.value()).ok()?))
        });
        Ok(published.collect())
    }

    async fn delete(
        &self,
        network: NetworkId,
        table: &str,
        key: &[u8],
    ) -> Result<(), OwnRowsError> {
        let Some(scope) = self.scope(network).await? else { return Ok(()) };
        Ok(delete_if_present(&scope.table(table, Lifetime::Owner)?, key).await?)
    }
}

/// Writes or deletes the row with an endpoint's policy labels.
async fn publish_labels(
    scope: &Network,
    id: EndpointId,
    labels: &PolicyLabels,
) -> Result<(), OwnRowsError> {
    let table = scope.table(ENDPOINT_POLICIES, Lifetime::Owner)?;
    if labels.is_empty() {
        delete_if_present(&table, &id.0).await?;
    } else {
        table.upsert(id.0, records::encode(labels)).await?;
    }
    Ok(())
}

/// Writes the difference between `rows` and `published` to a table, and updates `published`.
async fn sync_table<T>(
    table: &Table,
    rows: &BTreeMap<ServiceId, T>,
    published: &mut BTreeMap<ServiceId, T>,
) -> Result<(), OwnRowsError>
where
    T: Record<Error: Into<RecordError>> + Clone + PartialEq,
{
    for (id, row) in rows {
        if published.get(id) != Some(row) {
            row.check().map_err(Into::into)?;
            table.upsert(id.0, records::encode(row)).await?;
            published.insert(*id, row.clone());
        }
    }
    let gone: Vec<ServiceId> =
        published.keys().filter(|id| !rows.contains_key(*id)).copied().collect();
    for id in gone {
        // Any other failure means that this node has left the network's gossip scope, which already dropped the row.
        if let Err(RowError::Stopped(stopped)) = table.delete(id.0).await {
            return Err(stopped.into());
        }
        published.remove(&id);
    }
    Ok(())
}
