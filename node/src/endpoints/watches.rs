//! The tables that the planning task follows.

use std::sync::Arc;

use netdb::{NetDb, Watch};
use netnode_plan::{
    catalog::Catalog,
    records::{ENDPOINT_ALIASES, ENDPOINTS, INGRESS_HOSTS, INGRESS_PORTS, MESH, PEERS},
    services::Services,
};
use tokio::sync::watch;

use super::StartError;
use crate::{networks::Networks, scopes};

/// The sources of rows.
pub(super) struct Watches {
    pub(super) endpoints: Watch,
    pub(super) aliases: Watch,
    pub(super) peers: Watch,
    pub(super) shares: Watch,
    pub(super) entrances: Watch,
    pub(super) hosts: Watch,
    pub(super) catalog: watch::Receiver<Arc<Catalog>>,
    pub(super) services: watch::Receiver<Arc<Services>>,
}

impl Watches {
    pub(super) async fn start(
        db: &NetDb,
        networks: &Networks,
        services: &crate::services::Services,
    ) -> Result<Self, StartError> {
        Ok(Self {
            endpoints: db.watch(scopes::in_all(ENDPOINTS)?).await?,
            aliases: db.watch(scopes::in_all(ENDPOINT_ALIASES)?).await?,
            peers: db.watch(scopes::in_all(PEERS)?).await?,
            shares: db.watch(scopes::in_all(MESH)?).await?,
            entrances: db.watch(scopes::in_all(INGRESS_PORTS)?).await?,
            hosts: db.watch(scopes::in_all(INGRESS_HOSTS)?).await?,
            catalog: networks.watch(),
            services: services.watch(),
        })
    }
}
