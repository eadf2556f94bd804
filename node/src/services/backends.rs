//! Lists the backends of services from the local endpoint rows. For a network that this node does not
//! replicate, a node attached to that network is queried instead.

use std::collections::{BTreeMap, BTreeSet};

use netdb::{Lifetime, Name, NetDb, NodeId, OwnerState, Requests, Stopped};
use netnode_plan::{
    records::{ATTACHMENTS, NetworkId, ServiceRecord},
    tables::{
        Rows,
        backends::{self, Serving},
        services::Tally,
    },
};

use super::Services;
use crate::{
    cluster::{
        rpc::{self, Reply},
        tables::cluster_filter,
    },
    networks::tables::Tables,
};

pub(super) const TOPIC: &str = "backends";
/// Maximum number of nodes tried in sequence for one network.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of networks queried concurrently.
const MAX_CONCURRENT_NETWORKS: usize = 16;

/// The backends on one network.
#[derive(Clone, Debug, Default)]
struct NetworkBackends {
    /// The backends, keyed by service name.
    services: BTreeMap<Name, Vec<Serving>>,
    /// False if the list was truncated to fit in a response.
    is_complete: bool,
}

/// The backends of all services, by network, as far as they are known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backends(BTreeMap<NetworkId, NetworkBackends>);

impl Backends {
    /// Returns the backends of a service, or `None` if no node reported them.
    pub(crate) fn of(&self, network: NetworkId, service: &Name) -> Option<&[Serving]> {
        Some(self.0.get(&network)?.services.get(service).map_or(&[], Vec::as_slice))
    }

    /// Whether a service is known to have no backends.
    pub(crate) fn is_empty(&self, service: &ServiceRecord) -> bool {
        self.tally(service.network, &service.name).is_some_and(|tally| tally.all == 0)
    }

    /// Counts a service's backends. Returns `None` if the list is unknown or truncated.
    pub(crate) fn tally(&self, network: NetworkId, service: &Name) -> Option<Tally> {
        let is_complete = self.0.get(&network).is_some_and(|known| known.is_complete);
        self.of(network, service).filter(|_| is_complete).map(backends::tally)
    }

    fn put(&mut self, network: NetworkId, is_complete: bool, all: Vec<Serving>) {
        let known = self.0.entry(network).or_default();
        known.is_complete = is_complete;
        for serving in all {
            known.services.entry(serving.backend.service.clone()).or_default().push(serving);
        }
    }
}

/// Serves backend requests from other nodes until the node stops.
pub(super) async fn serve(db: NetDb, tables: Tables, requests: &mut Requests) {
    let handle = async |_, (network, service): (NetworkId, Option<Name>)| {
        let known = local_backends(&db, &tables, Some(network)).await?;
        let response = known.into_values().next().map(|mut all| {
            all.retain(|one| service.as_ref().is_none_or(|s| one.backend.service == *s));
            backends::answer(&all)
        });
        // An empty response makes the requester try the next node.
        Ok(Reply::Now(response.unwrap_or_default()))
    };
    rpc::serve(requests, |body| backends::asked(body).ok(), handle).await;
}

impl Services {
    /// Returns the backends on the networks whose rows this host has, or on `only` that network.
    async fn known_backends(&self, only: Option<NetworkId>) -> Result<Backends, Stopped> {
        let mut found = Backends::default();
        for (network, all) in local_backends(&self.db, self.networks.tables(), only).await? {
            found.put(network, true, all);
        }
        Ok(found)
    }

    /// Counts the services on this host's networks that have no ready backend.
    pub(crate) async fn count_unavailable(&self) -> Result<usize, Stopped> {
        let found = self.known_backends(None).await?;
        let tally = |record: &ServiceRecord| found.tally(record.network, &record.name);
        let all = self.all();
        let tallies = all.iter().filter_map(|(_, listed)| tally(&listed.record));
        Ok(tallies.filter(|tally| tally.ready == 0).count())
    }

    /// Returns the backends of one service or of all services, querying other nodes where necessary.
    pub(crate) async fn backends(
        &self,
        only: Option<(NetworkId, &Name)>,
    ) -> Result<Backends, Stopped> {
        let mut found = self.known_backends(only.map(|(network, _)| network)).await?;
        let all = self.all();
        let networks: BTreeSet<NetworkId> = match only {
            Some((network, _)) => [network].into(),
            None => all.iter().map(|(_, listed)| listed.record.network).collect(),
        };
        let elsewhere = networks.into_iter().filter(|network| !found.0.contains_key(network));
        let service = only.map(|(_, service)| service);
        let answers = rpc::ask_all(elsewhere, MAX_CONCURRENT_NETWORKS, |network| {
            request_backends(&self.db, network, service)
        })
        .await;
        for (network, answer) in answers {
            if let Some((is_complete, all)) = answer? {
                found.put(network, is_complete, all);
            }
        }
        Ok(found)
    }
}

/// Extracts the backends from the local rows of one network, or of all synchronised networks.
async fn local_backends(
    db: &NetDb,
    tables: &Tables,
    only: Option<NetworkId>,
) -> Result<BTreeMap<NetworkId, Vec<Serving>>, Stopped> {
    let synced = db.networks().await?.into_iter().filter(|info| info.synced);
    let networks = synced.filter_map(|info| info.name.as_str().parse::<NetworkId>().ok());
    let tables = tables.latest().await?;
    // Skip the backends of hosts that have left or were replaced. Their rows remain for a day, but only to keep their
    // addresses reserved.
    let members = db.members().await?.into_iter().filter(|it| it.state == netdb::MemberState::Left);
    let gone: BTreeSet<_> = members.map(|it| it.member.id).collect();
    let backends = |network| {
        let rows = tables.of(network).into_iter().flat_map(Rows::with_states);
        let serving =
            rows.filter(|((node, _), record, _)| record.backend.is_some() && !gone.contains(node));
        let serving = serving.filter_map(|((node, id), record, state)| {
            Serving::new(id, node, state, record.as_ref().clone())
        });
        (network, backends::settle(serving))
    };
    Ok(networks.filter(|network| only.is_none_or(|only| only == *network)).map(backends).collect())
}

/// Queries the nodes that replicate a network. If there are no such nodes, the network has no backends.
async fn request_backends(
    db: &NetDb,
    network: NetworkId,
    service: Option<&Name>,
) -> Result<Option<(bool, Vec<Serving>)>, Stopped> {
    let nodes = attached_nodes(db, network).await?;
    for node in nodes.iter().take(MAX_ATTEMPTS) {
        let answer = db.ask(*node, TOPIC, backends::question(network, service)).await;
        if let Ok(Ok(response)) = answer.map(|bytes| backends::answered(&bytes)) {
            return Ok(Some(response));
        }
    }
    Ok(nodes.is_empty().then(|| (true, Vec::new())))
}

/// The other live nodes in the scope of a network.
async fn attached_nodes(db: &NetDb, network: NetworkId) -> Result<Vec<NodeId>, Stopped> {
    let key = network.to_string();
    let rows = db.rows(cluster_filter(ATTACHMENTS, Lifetime::Owner, &key)).await?;
    let here = rows.iter().map(|(_, row)| row).filter(|row| {
        row.owner_state == OwnerState::Alive && &*row.entry.row.key == key.as_bytes()
    });
    Ok(here.map(|row| row.entry.row.owner).filter(|node| *node != db.id()).collect())
}
