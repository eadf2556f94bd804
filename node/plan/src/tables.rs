//! The tables of networks as a node sees them, decoded: the one place where rows become records.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};

use netdb_core::{
    entry::{Entry, Lifetime},
    node::CLUSTER_NETWORK,
    view::{Event, OwnerState, Row as ShownRow},
};
use netdb_gossip_core::identity::{Name, NodeId};

use crate::{
    mesh,
    overlay::{Holder, Row},
    records::{
        self, AddressesRecord, Aliases, AliasesRecord, ENDPOINT_ALIASES, ENDPOINTS, EndpointId,
        EndpointRecord, INGRESS_HOSTS, INGRESS_PORTS, IngressRecord, MESH, MeshRecord, NETWORKS,
        NetworkId, NetworkRecord, PEERS, PeerRecord, Record, RecordError, SERVICES, ServiceId,
        ServiceRecord, parse_aliases_key,
    },
};

/// A row that changed, and what it says from now on: `None` if there is none any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A network of the cluster.
    Network(NetworkId, Option<NetworkRecord>),
    /// A service.
    Service(ServiceId, Option<ServiceRecord>),
    /// An endpoint, as one node says it has it.
    Endpoint(NetworkId, Holder, Option<Held<EndpointRecord>>),
    /// A part of an endpoint's aliases, by its number.
    Aliases(NetworkId, (Holder, u8), Option<Held<AliasesRecord>>),
    /// A node that takes part in a network.
    Peer(NetworkId, NodeId, Option<Held<PeerRecord>>),
    /// A node's share of a service in the routing mesh.
    Share(NetworkId, (NodeId, ServiceId), Option<Held<MeshRecord>>),
    /// The ports by which a node takes connections to a service in the routing mesh.
    IngressPorts(NetworkId, (NodeId, ServiceId), Option<Held<IngressRecord>>),
    /// The addresses of a node's host in the routing mesh.
    Addresses(NetworkId, NodeId, Option<Held<AddressesRecord>>),
}

/// A row that its owner may take along.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held<T> {
    /// How its owner is doing.
    pub state: OwnerState,
    /// What it says.
    pub record: Arc<T>,
}

impl<T> Held<T> {
    fn row(&self, owner: NodeId) -> Row<'_, T> {
        Row { owner, live: self.state != OwnerState::Failed, record: &self.record }
    }
}

impl Change {
    /// The change of an event, if it is about one of these tables. With an error if the row is not understood: then the
    /// change is that there is none.
    pub fn of_event(event: &Event) -> Option<(Self, Option<RecordError>)> {
        let stands = event.kind.standing().is_some();
        Self::of(&event.network, event.kind.entry()?, event.owner_state, stands)
    }

    /// The same of a row in a list.
    pub fn of_row(scope: &Name, row: &ShownRow) -> Option<(Self, Option<RecordError>)> {
        Self::of(scope, &row.entry, row.owner_state, true)
    }

    fn of(
        scope: &Name,
        entry: &Entry,
        state: OwnerState,
        stands: bool,
    ) -> Option<(Self, Option<RecordError>)> {
        let (table, owner) = (&*entry.row.table, entry.row.owner);
        let id = || <[u8; 16]>::try_from(&*entry.row.key).ok();
        let value = entry.value.as_deref().filter(|_| stands);
        if scope.as_str() == CLUSTER_NETWORK {
            return match (table, entry.row.lifetime) {
                (NETWORKS, Lifetime::Cluster) => {
                    let id = NetworkId(id()?);
                    Some(decoded(value, |record: Option<NetworkRecord>| {
                        let sealed = |mut record: NetworkRecord| {
                            record.options.encrypted |= id.is_encrypted();
                            record
                        };
                        Self::Network(id, record.map(sealed))
                    }))
                }
                (SERVICES, Lifetime::Cluster) => {
                    let id = ServiceId(id()?);
                    Some(decoded(value, |record| Self::Service(id, record)))
                }
                _ => None,
            };
        }
        let network: NetworkId = scope.as_str().parse().ok()?;
        if entry.row.lifetime != Lifetime::Owner {
            return None;
        }
        match table {
            ENDPOINTS => {
                let place = (owner, EndpointId(id()?));
                Some(decoded(value, |row| Self::Endpoint(network, place, held(row, state))))
            }
            ENDPOINT_ALIASES => {
                let (id, part) = parse_aliases_key(&entry.row.key)?;
                let of = ((owner, id), part);
                Some(decoded(value, |row| Self::Aliases(network, of, held(row, state))))
            }
            PEERS => Some(decoded(value, |row| Self::Peer(network, owner, held(row, state)))),
            INGRESS_HOSTS => {
                Some(decoded(value, |row| Self::Addresses(network, owner, held(row, state))))
            }
            MESH => {
                let of = (owner, ServiceId(id()?));
                Some(decoded(value, |row| Self::Share(network, of, held(row, state))))
            }
            INGRESS_PORTS => {
                let of = (owner, ServiceId(id()?));
                Some(decoded(value, |row| Self::IngressPorts(network, of, held(row, state))))
            }
            _ => None,
        }
    }
}

fn decoded<T: Record>(
    value: Option<&[u8]>,
    change: impl FnOnce(Option<T>) -> Change,
) -> (Change, Option<RecordError>) {
    match value.map(records::decode).transpose() {
        Ok(record) => (change(record), None),
        Err(error) => (change(None), Some(error)),
    }
}

fn held<T>(record: Option<T>, state: OwnerState) -> Option<Held<T>> {
    record.map(|record| Held { state, record: Arc::new(record) })
}

/// The rows of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    endpoints: BTreeMap<Holder, Held<EndpointRecord>>,
    aliases: BTreeMap<(Holder, u8), Held<AliasesRecord>>,
    peers: BTreeMap<NodeId, Held<PeerRecord>>,
    shares: BTreeMap<(NodeId, ServiceId), Held<MeshRecord>>,
    announced: BTreeMap<(NodeId, ServiceId), Held<IngressRecord>>,
    addresses: BTreeMap<NodeId, Held<AddressesRecord>>,
}

/// The rows of all networks whose tables this node replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables(BTreeMap<NetworkId, Rows>);

impl Tables {
    /// Takes a change. Whether it makes a difference.
    pub fn handle(&mut self, change: Change) -> bool {
        let (network, changed) = match change {
            Change::Network(..) | Change::Service(..) => return false,
            Change::Endpoint(network, place, row) => {
                (network, put(&mut self.rows(network).endpoints, place, row))
            }
            Change::Aliases(network, of, row) => {
                (network, put(&mut self.rows(network).aliases, of, row))
            }
            Change::Peer(network, node, row) => {
                (network, put(&mut self.rows(network).peers, node, row))
            }
            Change::Addresses(network, node, row) => {
                (network, put(&mut self.rows(network).addresses, node, row))
            }
            Change::Share(network, of, row) => {
                (network, put(&mut self.rows(network).shares, of, row))
            }
            Change::IngressPorts(network, of, row) => {
                (network, put(&mut self.rows(network).announced, of, row))
            }
        };
        if self.0.get(&network).is_some_and(|rows| *rows == Rows::default()) {
            self.0.remove(&network);
        }
        changed
    }

    fn rows(&mut self, network: NetworkId) -> &mut Rows {
        self.0.entry(network).or_default()
    }

    /// All networks with rows.
    pub fn iter(&self) -> impl Iterator<Item = (NetworkId, &Rows)> {
        self.0.iter().map(|(network, rows)| (*network, rows))
    }

    /// The rows of one network, if there are any.
    pub fn of(&self, network: NetworkId) -> Option<&Rows> {
        self.0.get(&network)
    }
}

/// Whether that makes a difference.
fn put<K: Ord, T: PartialEq>(rows: &mut BTreeMap<K, T>, key: K, row: Option<T>) -> bool {
    match row {
        Some(row) if rows.get(&key) == Some(&row) => false,
        Some(row) => {
            rows.insert(key, row);
            true
        }
        None => rows.remove(&key).is_some(),
    }
}

impl Rows {
    /// Endpoints, each as the nodes say that have it.
    pub fn endpoints(&self) -> BTreeMap<Holder, Row<'_, EndpointRecord>> {
        self.endpoints.iter().map(|(place, held)| (*place, held.row(place.0))).collect()
    }

    /// What is said of endpoints, those of failed nodes among them.
    pub fn records(&self) -> impl Iterator<Item = (&Holder, &EndpointRecord)> {
        self.endpoints.iter().map(|(place, held)| (place, &*held.record))
    }

    /// What one node says of an endpoint, and how that node is doing.
    pub fn endpoint(&self, place: Holder) -> Option<(&EndpointRecord, OwnerState)> {
        self.endpoints.get(&place).map(|held| (&*held.record, held.state))
    }

    /// All aliases of an endpoint as one node has it; `None` while a row is missing.
    pub fn aliases(&self, place: Holder) -> Option<Aliases> {
        let parts: Vec<_> = self.alias_parts(place).map(|(_, record)| record).collect();
        Aliases::of_rows(&self.endpoint(place)?.0.aliases, &parts)
    }

    /// The further rows with an endpoint's aliases, each with the number of its part.
    pub fn alias_parts(&self, place: Holder) -> impl Iterator<Item = (u8, &AliasesRecord)> {
        let parts = self.aliases.range((place, 0)..=(place, u8::MAX));
        parts.map(|((_, part), held)| (*part, &*held.record))
    }

    /// The endpoints that one node has rows of, some of them several times.
    pub fn endpoints_of(&self, node: NodeId) -> impl Iterator<Item = EndpointId> {
        let all = (node, EndpointId([0; 16]))..=(node, EndpointId([0xff; 16]));
        let aliases = self.aliases.range((*all.start(), 0)..=(*all.end(), u8::MAX));
        let places = self.endpoints.range(all).map(|(place, _)| place);
        places.chain(aliases.map(|((place, _), _)| place)).map(|(_, id)| *id)
    }

    /// What one node says of itself, if it takes part.
    pub fn peer(&self, node: NodeId) -> Option<&PeerRecord> {
        self.peers.get(&node).map(|held| &*held.record)
    }

    /// What a node has told the others of its backends, if this is the network of the routing mesh.
    pub fn told_by(&self, node: NodeId) -> mesh::Rows {
        let of = (node, ServiceId([0; 16]))..=(node, ServiceId([0xff; 16]));
        let shares = self.shares.range(of.clone()).map(|((_, id), held)| (*id, *held.record));
        let announced = self.announced.range(of);
        let announced = announced.map(|((_, id), held)| (*id, IngressRecord::clone(&held.record)));
        mesh::Rows {
            shares: shares.collect(),
            announced: announced.collect(),
            host: self.host(node).cloned().unwrap_or_default(),
        }
    }

    /// The addresses of a node's host, if this is the network of the routing mesh.
    pub fn host(&self, node: NodeId) -> Option<&AddressesRecord> {
        self.addresses.get(&node).map(|held| &*held.record)
    }

    /// The nodes that take part.
    pub fn peers(&self) -> Vec<Row<'_, PeerRecord>> {
        self.peers.iter().map(|(owner, held)| held.row(*owner)).collect()
    }

    /// The other nodes of the routing mesh, if this is its network. Of its own, node `own` knows more than it said.
    pub fn mesh(&self, own: NodeId) -> BTreeMap<NodeId, mesh::Peer<'_>> {
        let mut peers = BTreeMap::new();
        for ((owner, _), held) in self.endpoints.iter().filter(|((owner, _), _)| *owner != own) {
            let of = (*owner, ServiceId([0; 16]))..=(*owner, ServiceId([0xff; 16]));
            let shares = self.shares.range(of.clone()).map(|((_, id), held)| (*id, *held.record));
            let announced = self.announced.range(of).map(|((_, id), held)| (*id, &*held.record));
            peers.entry(*owner).or_insert_with(|| mesh::Peer {
                state: held.state,
                endpoint: &held.record,
                host: self.host(*owner).map_or(&[], |host| &host.addresses),
                shares: shares.collect(),
                announced: announced.collect(),
            });
        }
        peers
    }
}
