//! An incrementally updated cache of all decoded rows, which also reports the numbers in use to the
//! allocator. The cost of an update is proportional to the change, and a snapshot takes a few microseconds.

#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::mem;

use ipnet::IpNet;
use netdb_gossip_core::identity::{Name, NodeId};

use crate::{
    numbers::{
        allocator::Source,
        spaces::SpaceId,
        used::{Changes, UsedNumbers},
    },
    records::{NetworkId, NetworkRecord, Pools, ServiceId},
    stored_rules::StoredRules,
    tables::{
        Holder, RowChange, Rows, Tables,
        catalog::{Catalog, Listed, Scope},
        services::Services,
    },
};

/// An update that tells the address allocator about networks or used numbers. Deliver updates in order, and before
/// publishing the snapshot of records that caused them, so that the allocator knows the numbers used by every record
/// that readers can see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// A network was added, so the address spaces of its subnets must be opened.
    Open(NetworkId, Listed),
    /// A network was removed.
    Close(NetworkId, Listed),
    /// The use of some addresses, subnets or VNIs has changed. Each number is paired with the node that now uses it, or
    /// with `None` if no row of the kind given by `Source` uses it any more.
    Users(SpaceId, Source, Vec<(u128, Option<NodeId>)>),
}

/// The decoded form of all rows that this node replicates. Inputs can be batched before calling
/// [`TableCache::take_outputs`].
#[derive(Clone, Debug, Default)]
pub struct TableCache {
    catalog: Catalog,
    rules: StoredRules,
    /// Whether the catalog's rules are behind `rules`.
    are_rules_outdated: bool,
    services: Services,
    tables: Tables,
    pools: Option<Pools>,
    /// The node that wrote each network of the cluster, and each service.
    network_writers: BTreeMap<NetworkId, NodeId>,
    service_writers: BTreeMap<ServiceId, NodeId>,
    used_by_networks: UsedNumbers<NetworkId>,
    used_by_services: UsedNumbers<ServiceId>,
    used_by_endpoints: UsedNumbers<(NetworkId, Holder)>,
    /// Changes in which node uses each number, batched until they are moved to `outputs`.
    users: BTreeMap<Source, Changes>,
    outputs: Vec<Output>,
}

impl TableCache {
    /// Applies a row change that `writer` made.
    pub fn handle_row(&mut self, change: RowChange, writer: NodeId) {
        match change {
            RowChange::Network(id, record) => {
                set_writer(&mut self.network_writers, id, record.as_ref().map(|_| writer));
                self.put_network(id, record.map(|record| (Scope::Cluster, record)));
            }
            RowChange::Service(id, record) => {
                set_writer(&mut self.service_writers, id, record.as_ref().map(|_| writer));
                self.services.handle_row(id, record);
                self.index_service(id);
            }
            RowChange::Endpoint(network, holder, _) => {
                if self.tables.handle(change) {
                    self.index_endpoint(network, holder);
                }
            }
            RowChange::Rule(key, row) => {
                self.rules.handle_row(key, row);
                self.are_rules_outdated = true;
            }
            _ => drop(self.tables.handle(change)),
        }
    }

    /// Adds or updates a host-local network, or removes it if `record` is `None`.
    pub fn handle_own_network(&mut self, id: NetworkId, record: Option<NetworkRecord>) {
        self.put_network(id, record.map(|record| (Scope::Local, record)));
    }

    /// Sets the cluster's subnet pools, once they are known.
    pub fn handle_pools(&mut self, pools: Option<Pools>) {
        self.pools = pools;
        for id in self.network_writers.keys().copied().collect::<Vec<_>>() {
            self.index_network(id);
        }
    }

    /// Records the name of a network that this host knew before it restarted.
    pub fn remember_network(&mut self, id: NetworkId, name: Name) {
        self.rules.remember(id, name);
        self.are_rules_outdated = true;
    }

    /// Ends a batch of inputs: updates the catalog's rules, and takes the pending updates for the allocator.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        if mem::take(&mut self.are_rules_outdated) {
            self.catalog.set_rules(self.rules.applying());
        }
        self.flush_users();
        mem::take(&mut self.outputs)
    }

    /// All networks.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The rows of policy rules.
    pub fn rules(&self) -> &StoredRules {
        &self.rules
    }

    /// All services.
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// The rows of the networks that this node takes part in.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    fn put_network(&mut self, id: NetworkId, row: Option<(Scope, NetworkRecord)>) {
        let before = self.catalog.get(id).cloned();
        self.rules.handle_network(id, row.as_ref().map(|(_, record)| record));
        self.are_rules_outdated = true;
        self.catalog.handle_row(id, row);
        let output = match (before, self.catalog.get(id)) {
            (None, Some(new)) => Some(Output::Open(id, new.clone())),
            (Some(old), None) => Some(Output::Close(id, old)),
            _ => None,
        };
        if let Some(output) = output {
            self.flush_users();
            self.outputs.push(output);
        }
        self.index_network(id);
        // Reindex the network's services and endpoints, because their rows may have arrived before the network's row.
        for service in self.services.on(id).map(|(service, _)| service).collect::<Vec<_>>() {
            self.index_service(service);
        }
        let rows = self.tables.of(id).into_iter().flat_map(Rows::records);
        for holder in rows.map(|(holder, _)| *holder).collect::<Vec<_>>() {
            self.index_endpoint(id, holder);
        }
    }

    /// Records the VNI of a cluster network, and the pool subnets that the network overlaps.
    fn index_network(&mut self, id: NetworkId) {
        let row = self.network_writers.get(&id).zip(self.catalog.get(id)).map(|(node, listed)| {
            let mut numbers = BTreeSet::new();
            numbers.extend(listed.record.options.vni.map(|vni| (SpaceId::Vni, vni.into())));
            let pools = self.pools.map(|all| [(SpaceId::Pool4, all.v4), (SpaceId::Pool6, all.v6)]);
            for (space, pool) in pools.into_iter().flatten() {
                let subnets = listed.record.subnets.iter();
                let touched = subnets.filter_map(|subnet| pool.touched_by(&subnet.prefix));
                numbers.extend(touched.flatten().map(|number| (space, number)));
            }
            (*node, numbers)
        });
        self.used_by_networks.handle_row(id, row, self.users.entry(Source::Networks).or_default());
    }

    /// Records the virtual IPs of a service, provided that its network is known.
    fn index_service(&mut self, id: ServiceId) {
        let row = self.service_writers.get(&id).zip(self.services.get(id));
        let row = row.and_then(|(node, service)| {
            let (network, vips) = (service.record.network, service.record.vips.iter().copied());
            Some((*node, self.catalog.get(network)?.numbers(network, vips)))
        });
        self.used_by_services.handle_row(id, row, self.users.entry(Source::Services).or_default());
    }

    /// Records the addresses of an endpoint, provided that its network is known.
    fn index_endpoint(&mut self, network: NetworkId, holder: Holder) {
        let row = self.tables.of(network).and_then(|rows| rows.endpoint(holder));
        let row = row.zip(self.catalog.get(network)).map(|((record, _), listed)| {
            (holder.0, listed.numbers(network, record.addresses.iter().map(IpNet::addr)))
        });
        let changes = self.users.entry(Source::Endpoints).or_default();
        self.used_by_endpoints.handle_row((network, holder), row, changes);
    }

    fn flush_users(&mut self) {
        for (source, spaces) in mem::take(&mut self.users) {
            let users = spaces.into_iter().map(|(space, all)| Output::Users(space, source, all));
            self.outputs.extend(users);
        }
    }
}

fn set_writer<K: Ord>(writers: &mut BTreeMap<K, NodeId>, key: K, writer: Option<NodeId>) {
    match writer {
        Some(writer) => writers.insert(key, writer),
        None => writers.remove(&key),
    };
}
