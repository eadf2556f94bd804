//! Keeps this node in the routing mesh while any service publishes ports there. A member has an endpoint on
//! the ingress network, and advertises the weights of its backends.

use std::time::Duration;

use netdb::{Lifetime, Name, NameError};
use netnode_plan::{
    host::{links::HOST, mesh, planner::State},
    records::{self, ANNOUNCES, INGRESS, INGRESS_PORTS, IngressRecord, LinkName, NetworkId},
};
use tokio::time::sleep;

use super::{AttachError, DetachError, Endpoints, attach::Wish};
use crate::{scopes, services::Services};

/// Name of the interface on the host.
const INTERFACE: &str = "nn-ingress";
const AGAIN: Duration = Duration::from_secs(5);
/// Number of digits of the node ID in the name of the ingress endpoint.
const ID_DIGITS: usize = 12;

/// Why this node could not join or leave the mesh.
#[derive(Debug, thiserror::Error)]
enum PartError {
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Detach(#[from] DetachError),
}

/// The task that attaches and detaches this host's endpoint on the ingress network.
pub(super) struct MeshMembership {
    endpoints: Endpoints,
    services: Services,
    /// The mesh rows that this task has written.
    said: mesh::Rows,
}

impl MeshMembership {
    pub(super) fn new(endpoints: Endpoints, services: Services) -> Self {
        Self { endpoints, services, said: mesh::Rows::default() }
    }

    /// Updates the membership whenever endpoints, services or networks change, until the node stops.
    pub(super) async fn run(mut self) {
        let (mut shown, mut services) = (self.endpoints.planning.watch(), self.services.watch());
        let mut catalog = self.endpoints.networks.watch();
        let mut told = String::new();
        if self.endpoints.gate.started().await.is_err() {
            return;
        }
        loop {
            shown.mark_unchanged();
            services.mark_unchanged();
            catalog.mark_unchanged();
            let went = self.update_membership().await;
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

    async fn update_membership(&mut self) -> Result<(), PartError> {
        let catalog = self.endpoints.networks.catalog();
        let Some((network, listed)) = mesh::network(&catalog) else {
            self.said = mesh::Rows::default();
            return Ok(());
        };
        if self.detach_stale(network).await? {
            self.said = mesh::Rows::default();
        }
        let services = self.services.all();
        // A loopback address can't be reached from other hosts.
        let own = self.endpoints.db.info().await.map_err(AttachError::from)?.node.member.addr.ip();
        let is_needed = !own.is_loopback() && mesh::open(&services).next().is_some();
        let here = self.endpoints.select(|_, local| local.network == network).into_iter().next();
        let name = scopes::name_of(network).map_err(AttachError::from)?;
        match here {
            None if !is_needed => return Ok(()),
            None => {
                // Write this row first: peers assume that a node with an ingress endpoint but without the row
                // runs an earlier release.
                let attached = self.endpoints.db.ensure_attached(name.as_str()).await;
                let table =
                    attached.map_err(AttachError::from)?.table(INGRESS_PORTS, Lifetime::Owner);
                let announces = records::encode(&IngressRecord::default());
                let table = table.map_err(AttachError::from)?;
                table.upsert(ANNOUNCES.0, announces).await.map_err(AttachError::from)?;
                self.endpoints
                    .plug_in((network, listed.clone()), self.wish().map_err(AttachError::from)?)
                    .await?;
            }
            Some(endpoint) if !is_needed => {
                self.said = mesh::Rows::default();
                self.endpoints.give_up(network, endpoint.id).await?;
                return Ok(());
            }
            Some(_) => {}
        }
        let scope =
            self.endpoints.db.ensure_attached(name.as_str()).await.map_err(AttachError::from)?;
        Ok(self.endpoints.rows.say_shares(&scope, &mut self.said).await?)
    }

    /// Detaches this host's endpoint if a partition has made it useless: another host created the ingress network first, or
    /// has the endpoint's address. Returns whether there was such an endpoint.
    async fn detach_stale(&self, ingress: NetworkId) -> Result<bool, PartError> {
        let name = self.wish().map_err(AttachError::from)?.name;
        let mut is_detached = false;
        for own in self.endpoints.select(|_, local| local.name == name && local.netns == HOST) {
            let network = own.local.network;
            let has_lost_address = matches!(own.state, State::Conflict(_))
                && !self
                    .endpoints
                    .addresses
                    .borrowed_on(network)
                    .await
                    .map_err(AttachError::from)?
                    .is_empty();
            if network != ingress || has_lost_address {
                self.endpoints.give_up(network, own.id).await?;
                is_detached = true;
            }
        }
        Ok(is_detached)
    }

    fn wish(&self) -> Result<Wish, NameError> {
        let id = self.endpoints.db.id().to_string();
        let name = format!("node-{}", id.get(..ID_DIGITS).unwrap_or(&id));
        // The constant is a valid name.
        let interface = LinkName::new(INTERFACE).ok();
        Ok(Wish { interface, ..Wish::new(INGRESS.into(), Name::new(&name)?, HOST.into()) })
    }
}
