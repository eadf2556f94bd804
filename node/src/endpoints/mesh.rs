//! This node's part in the routing mesh: its endpoint on the ingress network, and the weights of its backends there.

use std::{collections::BTreeMap, time::Duration};

use netdb::{Lifetime, Name, NameError, Network, Table, WriteError};
use netnode_plan::{
    host::{
        links::HOST,
        mesh,
        planner::{self, State},
    },
    records::{
        self, ANNOUNCES, INGRESS, INGRESS_HOSTS, INGRESS_PORTS, IngressRecord, LinkName, MESH,
        MeshRecord, NetworkId, PEER_KEY, Record, ServiceId,
    },
};
use tokio::time::sleep;

use super::{AttachError, DetachError, Endpoints, attach::Wish};
use crate::scopes;

/// Name of the interface on the host.
const INTERFACE: &str = "nn-ingress";
/// Pause before another attempt after an error.
const AGAIN: Duration = Duration::from_secs(5);
/// Digits of the node's id in the name of its endpoint.
const ID_DIGITS: usize = 12;

/// Why this node does not take part.
#[derive(Debug, thiserror::Error)]
enum PartError {
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Detach(#[from] DetachError),
}

impl Endpoints {
    /// Whether it is the ingress network, on which nodes lead published ports to each other.
    pub(super) fn is_ingress(&self, network: NetworkId) -> bool {
        mesh::network(&self.networks.catalog()).is_some_and(|(ingress, _)| ingress == network)
    }

    /// Takes part as long as a service has ports in the mesh, until the node stops.
    pub(super) async fn take_part(self) {
        let (mut shown, mut services) = (self.shown.clone(), self.services.watch());
        let mut catalog = self.networks.watch();
        let (mut said, mut told) = (mesh::Rows::default(), String::new());
        if self.started().await.is_err() {
            return;
        }
        loop {
            shown.mark_unchanged();
            services.mark_unchanged();
            catalog.mark_unchanged();
            let went = self.update_membership(&mut said).await;
            let why = went.as_ref().err().map(ToString::to_string).unwrap_or_default();
            if why != told && !why.is_empty() {
                tracing::warn!("this host cannot participate in the routing mesh: {why}");
            }
            told = why;
            let again = async {
                match went {
                    Ok(()) => std::future::pending().await,
                    Err(_) => sleep(AGAIN).await,
                }
            };
            let changed = tokio::select! {
                changed = shown.changed() => changed,
                changed = services.changed() => changed,
                changed = catalog.changed() => changed,
                () = again => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    async fn update_membership(&self, said: &mut mesh::Rows) -> Result<(), PartError> {
        let catalog = self.networks.catalog();
        let Some((network, listed)) = mesh::network(&catalog) else {
            *said = mesh::Rows::default();
            return Ok(());
        };
        if self.detach_stale(network).await? {
            *said = mesh::Rows::default();
        }
        let services = self.services.all();
        // A loopback address can't be reached from other hosts.
        let own = self.db.info().await.map_err(AttachError::from)?.node.member.addr.ip();
        let is_needed = !own.is_loopback() && mesh::open(&services).next().is_some();
        let here = self.select(|_, local| local.network == network).into_iter().next();
        let name = scopes::name_of(network).map_err(AttachError::from)?;
        match here {
            None if !is_needed => return Ok(()),
            None => {
                // First, since a node with an endpoint there and without this row is taken for one of an earlier release.
                let attached = self.db.ensure_attached(name.as_str()).await;
                let table =
                    attached.map_err(AttachError::from)?.table(INGRESS_PORTS, Lifetime::Owner);
                let announces = records::encode(&IngressRecord::default());
                let table = table.map_err(AttachError::from)?;
                table.upsert(ANNOUNCES.0, announces).await.map_err(AttachError::from)?;
                self.plug_in((network, listed.clone()), self.wish().map_err(AttachError::from)?)
                    .await?;
            }
            Some(endpoint) if !is_needed => {
                *said = mesh::Rows::default();
                self.give_up(network, endpoint.id).await?;
                return Ok(());
            }
            Some(_) => {}
        }
        let scope = self.db.ensure_attached(name.as_str()).await.map_err(AttachError::from)?;
        Ok(self.say_shares(&scope, said).await?)
    }

    /// Detaches this host's endpoint if a partition has made it useless: another host created the ingress network first, or
    /// has the endpoint's address. Returns whether there was such an endpoint.
    async fn detach_stale(&self, ingress: NetworkId) -> Result<bool, PartError> {
        let name = self.wish().map_err(AttachError::from)?.name;
        let mut is_detached = false;
        for own in self.select(|_, local| local.name == name && local.netns == HOST) {
            let network = own.local.network;
            let has_lost_address = matches!(own.state, State::Conflict(_))
                && !self.borrowed_on(network).await.map_err(AttachError::from)?.is_empty();
            if network != ingress || has_lost_address {
                self.give_up(network, own.id).await?;
                is_detached = true;
            }
        }
        Ok(is_detached)
    }

    fn wish(&self) -> Result<Wish, NameError> {
        let id = self.db.id().to_string();
        let name = format!("node-{}", id.get(..ID_DIGITS).unwrap_or(&id));
        // The constant is a valid name.
        let interface = LinkName::new(INTERFACE).ok();
        Ok(Wish { interface, ..Wish::new(INGRESS.into(), Name::new(&name)?, HOST.into()) })
    }

    /// Weight of the backends here, for each service that has ports in the mesh.
    pub(crate) fn shares(&self) -> BTreeMap<ServiceId, MeshRecord> {
        let shown = self.shown.borrow().clone();
        let (catalog, services) = (self.networks.catalog(), self.services.all());
        planner::shares(&services, &catalog, &shown.locals)
    }

    /// Publishes what the other nodes have to know of the backends here, as far as it differs from what was `said`.
    pub(super) async fn say_shares(
        &self,
        scope: &Network,
        said: &mut mesh::Rows,
    ) -> Result<(), AttachError> {
        let shown = self.shown.borrow().clone();
        let (catalog, services) = (self.networks.catalog(), self.services.all());
        let rows = planner::mesh_rows(&services, &catalog, &shown.locals, &shown.entrances);
        let host = shown.setup.record();
        if host != said.host {
            scope
                .table(INGRESS_HOSTS, Lifetime::Owner)?
                .upsert(PEER_KEY, records::encode(&host))
                .await?;
            said.host = host;
        }
        // A node that is told a port uses it in place of the published one.
        let entrances = scope.table(INGRESS_PORTS, Lifetime::Owner)?;
        say(&entrances, &rows.announced, &mut said.announced).await?;
        say(&scope.table(MESH, Lifetime::Owner)?, &rows.shares, &mut said.shares).await
    }
}

/// Publishes the rows of one table.
async fn say<T>(
    table: &Table,
    rows: &BTreeMap<ServiceId, T>,
    said: &mut BTreeMap<ServiceId, T>,
) -> Result<(), AttachError>
where
    T: Record<Error: Into<records::RecordError>> + Clone + PartialEq,
{
    for (id, row) in rows {
        if said.get(id) != Some(row) {
            row.check().map_err(Into::into)?;
            table.upsert(id.0, records::encode(row)).await?;
            said.insert(*id, row.clone());
        }
    }
    let gone: Vec<ServiceId> = said.keys().filter(|id| !rows.contains_key(*id)).copied().collect();
    for id in gone {
        match table.delete(id.0).await {
            // The row went with the scope.
            Ok(_) | Err(WriteError::Refused(_)) => {}
            Err(error) => return Err(error.into()),
        }
        said.remove(&id);
    }
    Ok(())
}
