//! Decodes table events into typed changes, and stores the records of the networks that this node is attached
//! to.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};

use netdb_core::{
    entry::{Entry, Lifetime},
    node::CLUSTER_NETWORK,
    view::{Event, OwnerState},
};
use netdb_gossip_core::identity::{Name, NodeId};

use super::{Holder, Row};
use crate::{
    cow_map::CowMap,
    records::{
        self, AddressesRecord, Aliases, AliasesRecord, ENDPOINT_ALIASES, ENDPOINT_POLICIES,
        ENDPOINTS, EndpointId, EndpointRecord, INGRESS_HOSTS, INGRESS_PORTS, IngressRecord, MESH,
        MeshRecord, NETWORKS, NetworkId, NetworkRecord, PEERS, PeerRecord, PolicyLabels, Record,
        RecordError, SERVICES, ServiceId, ServiceRecord, StoredRule, parse_aliases_key,
    },
    stored_rules,
};

/// A changed row with its new value, which is `None` if the row was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowChange {
    /// The definition of a cluster-wide network.
    Network(NetworkId, Option<NetworkRecord>),
    /// The definition of a service.
    Service(ServiceId, Option<ServiceRecord>),
    /// One node's row for an endpoint.
    Endpoint(NetworkId, Holder, Option<OwnedRow<EndpointRecord>>),
    /// One part of an endpoint's alias list, keyed by endpoint and part number.
    Aliases(NetworkId, (Holder, u8), Option<OwnedRow<AliasesRecord>>),
    /// An endpoint's identity and its own policy rules.
    Labels(NetworkId, Holder, Option<OwnedRow<PolicyLabels>>),
    /// A row that stores a policy rule or its removal.
    Rule(stored_rules::Key, Option<stored_rules::Row>),
    /// A node's tunnel addresses and MTU on a network.
    Peer(NetworkId, NodeId, Option<OwnedRow<PeerRecord>>),
    /// The total weight of a node's backends for one service, which the routing mesh uses for load balancing.
    Share(NetworkId, (NodeId, ServiceId), Option<OwnedRow<MeshRecord>>),
    /// The ports on which a node accepts a service's connections in the routing mesh.
    IngressPorts(NetworkId, (NodeId, ServiceId), Option<OwnedRow<IngressRecord>>),
    /// The addresses of a node's host in the routing mesh.
    Addresses(NetworkId, NodeId, Option<OwnedRow<AddressesRecord>>),
}

/// A row whose lifetime is tied to its owner node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedRow<T> {
    /// The liveness of the owner.
    pub state: OwnerState,
    /// The decoded value.
    pub record: Arc<T>,
}

impl<T> OwnedRow<T> {
    fn row(&self, owner: NodeId) -> Row<'_, T> {
        Row { owner, live: self.state != OwnerState::Failed, record: &self.record }
    }
}

impl RowChange {
    /// Decodes an event, or returns `None` for an unrelated table. An invalid row is returned as a removal,
    /// together with the error.
    pub fn of_event(event: &Event) -> Option<(Self, Option<RecordError>)> {
        let entry = event.kind.entry()?;
        let value = entry.value.as_deref().filter(|_| event.kind.standing().is_some());
        Self::of_value(&event.network, entry, value, event.owner_state)
    }

    /// Like [`Self::of_event`], for a write and the value that it leaves.
    pub fn of_value(
        scope: &Name,
        Entry { row, at, .. }: &Entry,
        value: Option<&[u8]>,
        state: OwnerState,
    ) -> Option<(Self, Option<RecordError>)> {
        let (table, owner) = (&*row.table, row.owner);
        let id = || <[u8; 16]>::try_from(&*row.key).ok();
        if scope.as_str() == CLUSTER_NETWORK {
            return match (table, row.lifetime) {
                (NETWORKS, Lifetime::Cluster) => {
                    let id = NetworkId(id()?);
                    Some(decode_row(value, |record: Option<NetworkRecord>| {
                        let sealed = |mut record: NetworkRecord| {
                            record.options.encrypted |= id.is_encrypted();
                            record
                        };
                        Self::Network(id, record.map(sealed))
                    }))
                }
                (SERVICES, Lifetime::Cluster) => {
                    let id = ServiceId(id()?);
                    Some(decode_row(value, |record| Self::Service(id, record)))
                }
                (_, Lifetime::Cluster) => {
                    let kind =
                        stored_rules::Kind::ALL.into_iter().find(|it| it.table() == table)?;
                    let key = (kind, StoredRule::from_key(&row.key)?);
                    let row = value.map(|value| stored_rules::Row::decode(&key, value, *at));
                    Some((Self::Rule(key, row), None))
                }
                _ => None,
            };
        }
        let network: NetworkId = scope.as_str().parse().ok()?;
        if row.lifetime != Lifetime::Owner {
            return None;
        }
        match table {
            ENDPOINTS => {
                let holder = (owner, EndpointId(id()?));
                Some(decode_row(value, |row| Self::Endpoint(network, holder, owned(row, state))))
            }
            ENDPOINT_ALIASES => {
                let (id, part) = parse_aliases_key(&row.key)?;
                let of = ((owner, id), part);
                Some(decode_row(value, |row| Self::Aliases(network, of, owned(row, state))))
            }
            ENDPOINT_POLICIES => {
                let holder = (owner, EndpointId(id()?));
                Some(decode_row(value, |row| Self::Labels(network, holder, owned(row, state))))
            }
            PEERS => Some(decode_row(value, |row| Self::Peer(network, owner, owned(row, state)))),
            INGRESS_HOSTS => {
                Some(decode_row(value, |row| Self::Addresses(network, owner, owned(row, state))))
            }
            MESH => {
                let of = (owner, ServiceId(id()?));
                Some(decode_row(value, |row| Self::Share(network, of, owned(row, state))))
            }
            INGRESS_PORTS => {
                let of = (owner, ServiceId(id()?));
                Some(decode_row(value, |row| Self::IngressPorts(network, of, owned(row, state))))
            }
            _ => None,
        }
    }
}

fn decode_row<T: Record>(
    value: Option<&[u8]>,
    change: impl FnOnce(Option<T>) -> RowChange,
) -> (RowChange, Option<RecordError>) {
    match value.map(records::decode).transpose() {
        Ok(record) => (change(record), None),
        Err(error) => (change(None), Some(error)),
    }
}

fn owned<T>(record: Option<T>, state: OwnerState) -> Option<OwnedRow<T>> {
    record.map(|record| OwnedRow { state, record: Arc::new(record) })
}

/// The rows of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    endpoints: CowMap<Holder, OwnedRow<EndpointRecord>>,
    aliases: CowMap<(Holder, u8), OwnedRow<AliasesRecord>>,
    labels: CowMap<Holder, OwnedRow<PolicyLabels>>,
    peers: CowMap<NodeId, OwnedRow<PeerRecord>>,
    shares: CowMap<(NodeId, ServiceId), OwnedRow<MeshRecord>>,
    ingress_ports: CowMap<(NodeId, ServiceId), OwnedRow<IngressRecord>>,
    addresses: CowMap<NodeId, OwnedRow<AddressesRecord>>,
    /// The failed nodes that are treated as only suspected, because their containers still answer probes.
    revived: BTreeSet<NodeId>,
}

/// The rows of all networks whose tables this node replicates. A copy costs a few microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables(CowMap<NetworkId, Rows>);

impl Tables {
    /// Applies a change, and returns whether the tables were modified.
    pub fn handle(&mut self, change: RowChange) -> bool {
        match change {
            RowChange::Network(..) | RowChange::Service(..) | RowChange::Rule(..) => false,
            RowChange::Labels(on, key, row) => self.put(on, |rows| &mut rows.labels, key, row),
            RowChange::Endpoint(on, key, row) => self.put(on, |rows| &mut rows.endpoints, key, row),
            RowChange::Aliases(on, key, row) => self.put(on, |rows| &mut rows.aliases, key, row),
            RowChange::Peer(on, key, row) => self.put(on, |rows| &mut rows.peers, key, row),
            RowChange::Addresses(on, key, row) => {
                self.put(on, |rows| &mut rows.addresses, key, row)
            }
            RowChange::Share(on, key, row) => self.put(on, |rows| &mut rows.shares, key, row),
            RowChange::IngressPorts(on, key, row) => {
                self.put(on, |rows| &mut rows.ingress_ports, key, row)
            }
        }
    }

    fn put<K: Clone + Ord, T: PartialEq>(
        &mut self,
        network: NetworkId,
        table: impl FnOnce(&mut Rows) -> &mut CowMap<K, T>,
        key: K,
        row: Option<T>,
    ) -> bool {
        let changed = self.0.update(network, |rows| {
            let table = table(rows);
            let changed = table.get(&key) != row.as_ref();
            match row {
                Some(row) if changed => table.insert(key, row),
                Some(_) => {}
                None => drop(table.remove(&key)),
            }
            changed
        });
        if self.0.get(&network) == Some(&Rows::default()) {
            self.0.remove(&network);
        }
        changed
    }

    /// Changes the state of these endpoints' rows from failed to suspected, because their containers still answer
    /// probes although their nodes have failed. The same applies to those nodes' rows on the network that belong to no
    /// endpoint, such as their tunnel addresses.
    pub(super) fn revive(&mut self, network: NetworkId, holders: &BTreeSet<Holder>) {
        fn of<K: Copy + Ord, T>(rows: &mut CowMap<K, OwnedRow<T>>, is_kept: impl Fn(K) -> bool) {
            let kept =
                rows.iter().filter(|(key, row)| row.state == OwnerState::Failed && is_kept(**key));
            for (key, record) in
                kept.map(|(key, row)| (*key, Arc::clone(&row.record))).collect::<Vec<_>>()
            {
                rows.insert(key, OwnedRow { state: OwnerState::Suspect, record });
            }
        }
        let nodes: BTreeSet<_> = holders.iter().map(|(node, _)| *node).collect();
        if nodes.is_empty() {
            return;
        }
        self.0.update(network, |rows| {
            of(&mut rows.endpoints, |holder| holders.contains(&holder));
            of(&mut rows.labels, |holder| holders.contains(&holder));
            of(&mut rows.aliases, |(holder, _)| holders.contains(&holder));
            of(&mut rows.peers, |node| nodes.contains(&node));
            of(&mut rows.addresses, |node| nodes.contains(&node));
            of(&mut rows.shares, |(node, _)| nodes.contains(&node));
            of(&mut rows.ingress_ports, |(node, _)| nodes.contains(&node));
            rows.revived.clone_from(&nodes);
        });
    }

    /// The failed nodes that stay in service because their containers still answer probes, each with the network on
    /// which that applies.
    pub fn revived(&self) -> impl Iterator<Item = (NetworkId, NodeId)> {
        self.iter().flat_map(|(network, rows)| rows.revived.iter().map(move |it| (network, *it)))
    }

    /// The rows that changed since the snapshot `before`. An endpoint's aliases precede its own row.
    pub fn changes_since(&self, before: &Self) -> Vec<RowChange> {
        fn of<K: Copy + Ord, T: Clone + PartialEq>(
            (was, is): (&CowMap<K, T>, &CowMap<K, T>),
            change: impl Fn(K, Option<T>) -> RowChange,
        ) -> Vec<RowChange> {
            let rows = is.differences(was).into_iter();
            rows.map(|(key, _, row)| change(*key, row.cloned())).collect()
        }
        let (none, mut all) = (Rows::default(), Vec::new());
        for (&on, was, is) in self.0.changes_since(&before.0) {
            let (was, is) = (was.unwrap_or(&none), is.unwrap_or(&none));
            all.extend(of((&was.peers, &is.peers), |key, row| RowChange::Peer(on, key, row)));
            all.extend(of((&was.labels, &is.labels), |key, row| RowChange::Labels(on, key, row)));
            all.extend(of((&was.aliases, &is.aliases), |key, row| {
                RowChange::Aliases(on, key, row)
            }));
            all.extend(of((&was.endpoints, &is.endpoints), |k, row| {
                RowChange::Endpoint(on, k, row)
            }));
            all.extend(of((&was.addresses, &is.addresses), |k, row| {
                RowChange::Addresses(on, k, row)
            }));
            all.extend(of((&was.shares, &is.shares), |key, row| RowChange::Share(on, key, row)));
            let ingress_ports = (&was.ingress_ports, &is.ingress_ports);
            all.extend(of(ingress_ports, |key, row| RowChange::IngressPorts(on, key, row)));
        }
        all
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

/// The rows whose keys begin with `first`. `least` must be the minimum value of the key's second component.
fn with_prefix<A: Copy + Ord, B: Clone + Ord, T>(
    rows: &CowMap<(A, B), T>,
    first: A,
    least: B,
) -> impl Iterator<Item = (&(A, B), &T)> {
    rows.from_key(&(first, least)).take_while(move |((of, _), _)| *of == first)
}

impl Rows {
    /// All endpoint rows, by node and endpoint ID.
    pub fn endpoints(&self) -> BTreeMap<Holder, Row<'_, EndpointRecord>> {
        self.endpoints.iter().map(|(holder, owned)| (*holder, owned.row(holder.0))).collect()
    }

    /// Iterates over all endpoint records, including those of failed nodes.
    pub fn records(&self) -> impl Iterator<Item = (&Holder, &EndpointRecord)> {
        self.endpoints.iter().map(|(holder, owned)| (holder, &*owned.record))
    }

    /// Like [`Self::records`], with the liveness of each owner.
    pub fn with_states(&self) -> impl Iterator<Item = (Holder, &Arc<EndpointRecord>, OwnerState)> {
        self.endpoints.iter().map(|(holder, owned)| (*holder, &owned.record, owned.state))
    }

    /// One node's record for an endpoint, and the liveness of that node.
    pub fn endpoint(&self, holder: Holder) -> Option<(&EndpointRecord, OwnerState)> {
        self.endpoints.get(&holder).map(|owned| (&*owned.record, owned.state))
    }

    /// One entry of [`Self::endpoints`].
    pub fn endpoint_row(&self, holder: Holder) -> Option<Row<'_, EndpointRecord>> {
        self.endpoints.get(&holder).map(|owned| owned.row(holder.0))
    }

    /// All aliases in one node's rows for an endpoint, or `None` while a row is missing.
    pub fn aliases(&self, holder: Holder) -> Option<Aliases> {
        let parts: Vec<_> = self.alias_parts(holder).map(|(_, record)| record).collect();
        Aliases::of_rows(&self.endpoint(holder)?.0.aliases, &parts)
    }

    /// An endpoint's alias rows, each with its part number.
    pub fn alias_parts(&self, holder: Holder) -> impl Iterator<Item = (u8, &AliasesRecord)> {
        let parts = with_prefix(&self.aliases, holder, 0);
        parts.map(|((_, part), owned)| (*part, &*owned.record))
    }

    /// An endpoint's identity and its own policy rules, if it has any.
    pub fn labels(&self, holder: Holder) -> Option<&PolicyLabels> {
        self.labels.get(&holder).map(|owned| &*owned.record)
    }

    /// The endpoints for which a node has any rows. IDs may repeat.
    pub fn endpoints_of(&self, node: NodeId) -> impl Iterator<Item = EndpointId> {
        let aliases = self.aliases.from_key(&((node, EndpointId([0; 16])), 0));
        let aliases = aliases.take_while(move |(((of, _), _), _)| *of == node);
        let holders =
            with_prefix(&self.endpoints, node, EndpointId([0; 16])).map(|(holder, _)| holder);
        let labels = with_prefix(&self.labels, node, EndpointId([0; 16])).map(|(holder, _)| holder);
        holders.chain(labels).chain(aliases.map(|((holder, _), _)| holder)).map(|(_, id)| *id)
    }

    /// A node's tunnel parameters, if it is attached to the network.
    pub fn peer(&self, node: NodeId) -> Option<Row<'_, PeerRecord>> {
        self.peers.get(&node).map(|owned| owned.row(node))
    }

    /// The addresses of a node's host, if this is the network of the routing mesh.
    pub fn host(&self, node: NodeId) -> Option<&AddressesRecord> {
        self.addresses.get(&node).map(|owned| &*owned.record)
    }

    /// The peer records of all attached nodes.
    pub fn peers(&self) -> Vec<Row<'_, PeerRecord>> {
        self.peers.iter().map(|(owner, owned)| owned.row(*owner)).collect()
    }

    /// The weight of a node's backends for each service, if this is the network of the routing mesh.
    pub fn shares(&self, node: NodeId) -> BTreeMap<ServiceId, MeshRecord> {
        let shares = with_prefix(&self.shares, node, ServiceId([0; 16]));
        shares.map(|((_, id), owned)| (*id, *owned.record)).collect()
    }

    /// The ports on which a node accepts each service's connections, if this is the network of the routing
    /// mesh.
    pub fn entrances(&self, node: NodeId) -> impl Iterator<Item = (ServiceId, &IngressRecord)> {
        let ingress_ports = with_prefix(&self.ingress_ports, node, ServiceId([0; 16]));
        ingress_ports.map(|((_, id), owned)| (*id, &*owned.record))
    }
}
