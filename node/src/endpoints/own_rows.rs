//! The rows of this host are what it has: compared now and then, and published or withdrawn again where they differ.
//!
//! Must never publish an endpoint whose sandbox has ended, nor one that is just being attached.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
    sync::Arc,
};

use netdb::{Filter, Lifetime, Network, Stopped, WriteError, WriteRefused};
use netnode_plan::{
    host::{
        mesh,
        planner::{Local, OwnRow, State},
    },
    records::{
        self, EndpointId, INGRESS_PORTS, MESH, NetworkId, PEER_KEY, PEERS, Record, ServiceId,
    },
};
use tokio::{
    sync::{oneshot, watch},
    time::sleep,
};

use super::{AttachError, Endpoints};
use crate::{planning::Command, scopes::VisitError};

/// Endpoints whose rows differ from them and can't be published, and why. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Unpublished(watch::Sender<Arc<BTreeMap<EndpointId, String>>>);

impl Unpublished {
    /// The state of an endpoint that is in `state` on this host.
    pub(super) fn state(&self, id: EndpointId, state: State) -> State {
        match self.0.borrow().get(&id) {
            Some(why) if state == State::Ready => State::Pending(format!(
                "the endpoint's current state has not been sent to other hosts: {why}"
            )),
            _ => state,
        }
    }
}

impl Endpoints {
    /// Compares the rows of this host until the node stops.
    pub(super) async fn keep_published(self) {
        if self.started().await.is_err() {
            return;
        }
        let mut before = BTreeSet::new();
        loop {
            sleep(self.timings.own_rows_period).await;
            let Ok(differing) = self.differing_rows().await else { return };
            let lasting: BTreeSet<OwnRow> = differing.intersection(&before).copied().collect();
            before = differing;
            let Ok(failed) = self.mend_rows(lasting).await else { return };
            self.held.unpublished.0.send_if_modified(|known| {
                let is_new = **known != failed;
                *known = Arc::new(failed);
                is_new
            });
        }
    }

    async fn differing_rows(&self) -> Result<BTreeSet<OwnRow>, Stopped> {
        let own = self.db.info().await?.node.member.addr.ip();
        let tunnels: Vec<IpAddr> = iter::once(own).chain(self.further_addresses()).collect();
        let (reply, differing) = oneshot::channel();
        self.tell(Command::CompareRows { tunnels, reply }).await?;
        differing.await.map_err(|_| Stopped)
    }

    /// Publishes or withdraws rows. Returns the endpoints for which that fails, and why.
    async fn mend_rows(
        &self,
        lasting: BTreeSet<OwnRow>,
    ) -> Result<BTreeMap<EndpointId, String>, Stopped> {
        let mut failed = BTreeMap::new();
        if lasting.is_empty() {
            return Ok(failed);
        }
        let _changing = self.changing.write().await;
        // Something may have changed them while this waited.
        let differing = self.differing_rows().await?;
        let there = self.sandboxes_there(None).await?;
        for row in differing.intersection(&lasting) {
            let Err(error) = self.mend_row(*row, &there).await else { continue };
            if let AttachError::Stopped(stopped) = error {
                return Err(stopped);
            }
            tracing::warn!(?row, "failed to update one of this host's table rows: {error}");
            if let OwnRow::Endpoint(_, id) = row {
                failed.insert(*id, error.to_string());
            }
        }
        Ok(failed)
    }

    async fn mend_row(&self, row: OwnRow, there: &BTreeSet<String>) -> Result<(), AttachError> {
        let (OwnRow::Endpoint(network, _) | OwnRow::Peer(network) | OwnRow::Shares(network)) = row;
        let stays = |local: &Local| local.network == network && there.contains(&local.netns);
        let mut here = self.list().into_iter().filter(|one| stays(&one.local));
        match row {
            OwnRow::Endpoint(_, id) => match here.find(|one| one.id == id) {
                Some(one) => {
                    self.publish(id, &one.local).await?;
                    tracing::info!(name = %one.local.name, endpoint = %id, "advertised the endpoint to other hosts again");
                }
                None => {
                    if let Some(scope) = self.scope(network).await? {
                        self.unpublish(&scope, id).await?;
                    }
                }
            },
            // It is published with each endpoint.
            OwnRow::Peer(_) => match here.next() {
                Some(one) => self.publish(one.id, &one.local).await?,
                None => self.delete(network, PEERS, PEER_KEY).await?,
            },
            OwnRow::Shares(_) => {
                if let Some(scope) = self.scope(network).await? {
                    self.say_shares(&scope, &mut self.shares_said(&scope).await?).await?;
                }
            }
        }
        Ok(())
    }

    /// What other hosts know of the backends here.
    async fn shares_said(&self, scope: &Network) -> Result<mesh::Rows, AttachError> {
        Ok(mesh::Rows {
            // Unknown, and so written again.
            host: records::AddressesRecord::default(),
            shares: self.said(scope, MESH).await?,
            announced: self.said(scope, INGRESS_PORTS).await?,
        })
    }

    async fn said<T: Record>(
        &self,
        scope: &Network,
        table: &str,
    ) -> Result<BTreeMap<ServiceId, T>, AttachError> {
        let table = scope.table(table, Lifetime::Owner)?;
        let own = Filter { owner: Some(self.db.id()), ..table.filter(&[]) };
        let said = self.db.rows(own).await?.into_iter().filter_map(|(_, row)| {
            Some((ServiceId(row.key().try_into().ok()?), records::decode(row.value()).ok()?))
        });
        Ok(said.collect())
    }

    async fn scope(&self, network: NetworkId) -> Result<Option<Network>, VisitError> {
        self.scopes.get(network).await
    }

    async fn delete(&self, network: NetworkId, table: &str, key: &[u8]) -> Result<(), AttachError> {
        let Some(scope) = self.scope(network).await? else { return Ok(()) };
        let table = scope.table(table, Lifetime::Owner)?;
        match table.delete(key).await {
            Ok(_) | Err(WriteError::Refused(WriteRefused::NotFound)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
