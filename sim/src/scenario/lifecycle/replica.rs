//! One host's rows, decoded into the snapshots that the decisions take.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use netdb_core::{entry::Entry, node::MemberState};
use netnode_api::{
    compose::{HostRow, Instance, OnHost, Participation, Placement, Projects},
    networks::{Network, NetworkConflict, Resource, Subnet},
};
use netnode_lifecycle::{
    cluster::{Cluster, USE_TABLES},
    ids::{ClusterId, HostId},
};
use netnode_plan::{
    records::{NETWORKS, NetworkId, NetworkRecord, StoredRule},
    stored_rules::{Kind, Row},
    tables::{RowChange, cache::TableCache, catalog::Listed},
};
use serde::de::DeserializeOwned;

use super::{
    endpoints::{HOST_ONLY, OUTSIDE_DOCKER, RANGES},
    lab::{Lab, hash},
};
use crate::{
    broken::Outcome,
    records::{bytes_of, read},
};

#[derive(Default)]
pub(super) struct Replica {
    hash: Option<u64>,
    pub(super) tables: TableCache,
    pub(super) cluster: Cluster,
    /// The networks whose rows this host wrote.
    pub(super) created_here: BTreeSet<ClusterId>,
    /// The hosts that own address ranges in each network.
    pub(super) ranges: BTreeSet<(NetworkId, usize)>,
    /// The network that each host has in each of its lists.
    pub(super) lists: BTreeMap<(&'static str, usize), NetworkId>,
}

pub(in crate::scenario) fn host_id(host: usize) -> HostId {
    host.to_string().as_str().into()
}

impl Lab<'_> {
    pub(super) fn replica(&mut self, host: usize) -> Rc<Replica> {
        let hash = hash(self.world, host, &self.scope);
        let is_synced = self.is_synced(host);
        let is_current = |it: &Rc<Replica>| it.hash == hash && it.cluster.is_synced == is_synced;
        if let Some(replica) = self.hosts[host].replica.clone().filter(is_current) {
            return replica;
        }
        let mut replica = Replica { hash, ..Replica::default() };
        (replica.cluster.own, replica.cluster.is_synced) = (host_id(host), is_synced);
        for (id, name) in &self.hosts[host].seen {
            replica.tables.remember_network(*id, name.clone());
        }
        let mut rows = self.world.rows_of(host, &self.scope);
        for (key, entry) in &mut rows {
            if let Some(same) =
                self.hosts[host].watched.get(key).filter(|it| it.value == entry.value)
            {
                entry.clone_from(same);
            }
        }
        let members = (0..self.hosts.len()).map(host_id).collect();
        for entry in rows.values() {
            let is_own = self.world.index_of(entry.dot.writer.node) == Some(host);
            replica.add(entry, is_own, &members);
        }
        self.hosts[host].watched = rows;
        replica.tables.take_outputs();
        let (catalog, machine) = (replica.tables.catalog(), &mut self.hosts[host]);
        machine.seen.extend(catalog.iter().map(|(id, it)| (id, it.record.name.clone())));
        machine.files.names = replica.tables.rules().names_to_save();
        replica.cluster.networks = catalog.iter().map(|(id, it)| to_api(id, it)).collect();
        replica.cluster.projects.restore_originals();
        let replica = Rc::new(replica);
        machine.replica = Some(replica.clone());
        replica
    }

    pub(super) fn is_synced(&self, host: usize) -> bool {
        self.world.node(host).is_some_and(|node| node.is_synced(&self.scope))
    }

    /// Waits until a host is in sync, or until the timeout.
    pub(super) fn await_sync(&mut self, host: usize, timeout: Duration) -> Outcome {
        if !self.is_synced(host) {
            let (until, scope) = (self.world.now() + timeout, &self.scope);
            self.world
                .run_while(until, |it| it.node(host).is_some_and(|it| !it.is_synced(scope)))?;
        }
        Ok(())
    }

    /// Whether the failure detector of `host` considers `other` alive.
    pub(super) fn seems_alive(&self, host: usize, other: usize) -> bool {
        let (Some(node), Some(other)) = (self.world.node(host), self.world.host(other)) else {
            return false;
        };
        node.states().any(|it| it == (other.id, MemberState::Alive))
    }
}

impl Replica {
    fn add(&mut self, entry: &Entry, is_own: bool, members: &BTreeSet<HostId>) -> Option<()> {
        let (key, value) = (str::from_utf8(&entry.row.key).ok()?, entry.value.as_deref()?);
        let (writer, projects) = (entry.dot.writer.node, &mut self.cluster.projects);
        match &*entry.row.table {
            NETWORKS => {
                self.created_here.extend(is_own.then(|| key.into()));
                self.tables.handle_row(RowChange::Network(key.parse().ok()?, read(value)), writer);
            }
            table if USE_TABLES.contains(&table) => {
                self.cluster.add_row(table, key.as_bytes(), value, members);
            }
            RANGES => {
                let (network, host) = key.split_once('/')?;
                self.ranges.insert((network.parse().ok()?, host.parse().ok()?));
            }
            table @ (HOST_ONLY | OUTSIDE_DOCKER) => {
                let table = if table == HOST_ONLY { HOST_ONLY } else { OUTSIDE_DOCKER };
                let network = str::from_utf8(value).ok()?.parse().ok()?;
                self.lists.insert((table, key.parse().ok()?), network);
            }
            Placement::TABLE => projects.placements.push(on_host(key, value, &self.cluster.own)?),
            Participation::TABLE => {
                projects.participants.push(on_host(key, value, &self.cluster.own)?);
            }
            Instance::TABLE => projects.instances.push(on_host(key, value, &self.cluster.own)?),
            table => {
                let kind = Kind::ALL.into_iter().find(|it| it.table() == table)?;
                let key = (kind, StoredRule::from_key(&bytes_of(key.as_bytes())?)?);
                let row = Row::decode(&key, &bytes_of(value)?, entry.at);
                self.tables.handle_row(RowChange::Rule(key, Some(row)), writer);
            }
        }
        Some(())
    }

    pub(super) fn projects(&self) -> &Projects {
        &self.cluster.projects
    }

    /// The oldest network with this name.
    pub(super) fn find(&self, name: &str) -> Option<&Network> {
        self.called(name).find(|it| it.older_namesake().is_none())
    }

    pub(super) fn called<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Network> + use<'a> {
        let name = name.to_owned();
        self.cluster.networks.iter().filter(move |it| it.name == name)
    }
}

pub(in crate::scenario) fn on_host<T: DeserializeOwned>(
    key: &str,
    value: &[u8],
    own: &str,
) -> Option<OnHost<T>> {
    let (host, record) = (key.rsplit_once('/')?.1.to_owned(), serde_json::from_slice(value).ok()?);
    let (is_self, host_id) = (host == own, host.clone());
    Some(OnHost { host_id, host, is_self, is_expired: false, is_lost: false, record })
}

fn to_api(id: NetworkId, listed: &Listed) -> Network {
    let NetworkRecord { name, subnets, options, created_us, .. } = &listed.record;
    let subnets = subnets.iter().map(|it| Subnet {
        subnet: it.prefix.to_string(),
        gateway: None,
        ip_range: None,
        aux_addresses: [].into(),
    });
    // Each network has its own VNI, so the only conflicts are over names.
    let conflicts = listed.conflicts.iter().map(|it| NetworkConflict {
        kind: Some(Resource::Name),
        claim: it.claim.to_string(),
        with: it.with.to_string(),
    });
    Network {
        id: id.to_string(),
        name: name.to_string(),
        driver: listed.record.driver_name(),
        scope: listed.scope.to_string(),
        subnets: subnets.collect(),
        options: [].into(),
        internal: false,
        attachable: true,
        labels: options.labels.clone(),
        created_us: *created_us,
        conflicts: conflicts.collect(),
    }
}
