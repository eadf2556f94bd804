//! The services of the cluster: creating, updating and removing them, and their backends.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `backends` | the backends of each service, here or elsewhere |
//! | `change` | creating and updating: from a request to a row |
//! | `earlier` | ports that hosts of earlier releases would lead to another service, or not open |
//! | `vips` | virtual addresses, taken and given back |
//!
//! A row has a random id for a key. Its virtual addresses are in use on every node for as long as the row says so;
//! they are recorded nowhere else.

mod backends;
mod change;
mod earlier;
mod vips;

use std::sync::Arc;

use netdb::{CLUSTER_NETWORK, Lifetime, Name, NameError, NetDb, ServeError, Stopped, Table};
use netnode_plan::{
    records::{SERVICES, ServiceId},
    tables::services::{FindError, Listed, Services as All},
};
use tokio::sync::{Mutex, watch};

pub(crate) use backends::{Backends, BackendsError};
pub(crate) use change::{ChangeError, RemoveError, ServiceUpdate, Wanted};
pub(crate) use vips::VipError;

use crate::{name_claims::NameClaims, networks::Networks, row_turns::RowTurns, scopes::Scopes};

/// Topic of requests for names between nodes.
const NAMES: &str = "service-names";
/// Topic of requests for turns at changing a service.
const TURNS: &str = "service-turns";

/// Why there are no services.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The services as this host sees them. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Services {
    db: NetDb,
    table: Table,
    networks: Networks,
    names: NameClaims,
    turns: RowTurns,
    scopes: Scopes,
    shown: watch::Receiver<Arc<All>>,
    /// Held while a request of this host reads, changes and writes a row.
    changing: Arc<Mutex<()>>,
}

impl Services {
    /// Serves the requests of other nodes about services.
    pub(crate) async fn start(
        db: &NetDb,
        networks: &Networks,
        scopes: &Scopes,
    ) -> Result<Self, StartError> {
        let network = db.network(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        let table = network.table(SERVICES, Lifetime::Cluster)?;
        let shown = networks.tables().services.clone();
        let names = NameClaims::serve(db, NAMES, shown.clone(), holder).await?;
        let turns = RowTurns::serve(db, TURNS).await?;
        let requests = db.serve(backends::TOPIC).await?;
        tokio::spawn(backends::serve(db.clone(), networks.tables().clone(), requests));
        let (db, networks, scopes) = (db.clone(), networks.clone(), scopes.clone());
        Ok(Self { db, table, networks, names, turns, scopes, shown, changing: Arc::default() })
    }

    /// All services, as this node sees them now.
    pub(crate) fn all(&self) -> Arc<All> {
        self.shown.borrow().clone()
    }

    /// The same, now and whenever they change.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<All>> {
        self.shown.clone()
    }

    /// A service by its name, its id, or the start of that.
    pub(crate) fn find(&self, text: &str) -> Result<(ServiceId, Listed), FindError> {
        let all = self.all();
        let id = all.find(text)?;
        let unknown = || FindError::Unknown { kind: "service", text: text.to_owned() };
        all.get(id).cloned().map(|listed| (id, listed)).ok_or_else(unknown)
    }
}

/// The service that has a name, in any case.
fn holder(all: &All, name: &Name) -> Option<[u8; 16]> {
    all.named(name).or_else(|| all.called_like(name).next()).map(|(id, _)| id.0)
}
