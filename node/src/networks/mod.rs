//! Creates, finds and removes cluster-wide and host-local networks. Rows are keyed by random IDs, and names
//! are only labels for users.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `create` | turning a request into a network record |
//! | `api` | converting a network to its API type |
//! | `away` | the pinned addresses of hosts that are away |
//! | `reservations` | cluster-wide uniqueness of VNIs and subnets |
//! | `pools` | the pools from which subnets are allocated by default |
//! | `routes` | host routes that new subnets should avoid |
//! | `local` | persisting host-local networks |
//! | `names_file` | saving the names of networks for their policy rules |
//! | `renumber` | resolving clashes after a partition |
//! | `rules` | storing policy rules |
//! | `spaces` | listing subnets and pools for usage reports |
//! | `traces` | the rows that show whether an absent host may still use a network |

pub(crate) mod api;
mod away;
mod create;
mod local;
mod names_file;
mod pools;
mod renumber;
mod reservations;
mod routes;
mod rules;
pub(crate) mod scopes;
mod spaces;
pub(crate) mod tables;
pub(crate) mod traces;

use std::{collections::BTreeSet, sync::Arc};

use ipnet::IpNet;
use netdb::{CLUSTER_NETWORK, Filter, Lifetime, Name, NetDb, RowError, Stopped, Table};
use netnode_plan::{
    host::mesh,
    host::tunnels::TunnelPolicy,
    numbers::{
        ring::Ring,
        spaces::{SpaceId, vnis},
        usage::percent,
    },
    records::{NETWORKS, NetworkId, NetworkRecord, Pool, Pools, ROUTES},
    tables::{
        catalog::{Catalog, Claim, FindError, Listed, Overlap, Scope, claimed_numbers},
        host_nets::{HostNets, OwnLan, overlap},
        own_networks::free_subnet,
    },
};
use tokio::sync::{Mutex, watch};

pub(crate) use crate::ipam::SpaceName;
use crate::{
    cluster::{
        StartError, compat,
        locks::name_claims::NameClaims,
        own_writes::wait_until_visible,
        tables::{cluster_table, delete_if_present},
    },
    ipam::{Census, Ipam, Role},
    runtime::tasks,
    settings::Settings,
};
pub(crate) use create::NetworkError;
use local::LocalNetworks;
pub(crate) use local::check_file;
use names_file::NamesFile;
pub(crate) use pools::PoolSettings;
use pools::PoolsWatch;
pub(crate) use rules::AddRulesError;
pub(crate) use spaces::NamedSpace;
use tables::Tables;

/// The request topic for claims to network names.
const NAME_CLAIMS_TOPIC: &str = "network-names";

/// A cloneable handle to the networks that this host knows.
#[derive(Clone, Debug)]
pub(crate) struct Networks {
    db: NetDb,
    table: Table,
    /// Held from reading the rows of policy rules until the resulting writes are visible.
    rule_changes: Arc<Mutex<()>>,
    ipam: Ipam,
    pools: PoolsWatch,
    host: routes::HostReader,
    /// The routes that each host has published.
    host_routes: watch::Receiver<routes::RoutesByNode>,
    /// The host-local networks. The lock is held from validating a new network until it is in the catalog.
    local: Arc<Mutex<LocalNetworks>>,
    local_pools: Pools,
    names: NameClaims,
    numbers: NameClaims<Claim>,
    tables: Tables,
    names_file: Arc<NamesFile>,
}

impl Networks {
    /// Starts the allocator and the tables task. `founding` is set on the node that created the cluster,
    /// which initially owns all pools.
    pub(crate) async fn start(
        db: &NetDb,
        founding: Option<PoolSettings>,
        settings: &Settings,
        policy: watch::Receiver<TunnelPolicy>,
    ) -> Result<Self, StartError> {
        let network = db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        let table = network.table(NETWORKS, Lifetime::Cluster)?;
        tasks::stateless("the feature advertiser", db, compat::advertise);
        let ipam = Ipam::start(db, settings.to_ring_config()).await?;
        let pools = pools::start(&network, &ipam, founding, settings.into()).await?;
        let role = if founding.is_some() { Role::Founder } else { Role::Member };
        ipam.open(SpaceId::Vni, &SpaceName::Vni, vnis()?, role).await?;
        let routes = network.table(ROUTES, Lifetime::Owner)?;
        let of_hosts = db.watch(Filter { include_failed: true, ..routes.filter(&[]) }).await?;
        let host_routes = routes::subscribe(of_hosts);
        let host = routes::HostReader { db: db.clone(), policy };
        tasks::restartable(
            "the route publisher",
            (host.clone(), routes, pools.clone()),
            |(host, table, pools)| Box::pin(routes::publish(host, table, pools)),
        );
        let local = LocalNetworks::load(&settings.state_dir)?;
        let local_pools = pools::local(db.id())?;
        let names_file = Arc::new(NamesFile::new(&settings.state_dir));
        let tables =
            Tables::start(db, &ipam, pools.clone(), local.all(), names_file.load()).await?;
        let (local, catalog) = (Arc::new(Mutex::new(local)), &tables.catalog);
        let names = NameClaims::serve(db, NAME_CLAIMS_TOPIC, catalog.clone(), holder).await?;
        let numbers =
            NameClaims::serve(db, reservations::TOPIC, catalog.clone(), reservations::holder)
                .await?;
        let db = db.clone();
        let networks = Self {
            db,
            table,
            rule_changes: Arc::default(),
            ipam,
            pools,
            host,
            host_routes,
            local,
            local_pools,
            names,
            numbers,
            tables,
            names_file,
        };
        tasks::stateless("the repair of policy rules", &networks, Self::repair_rules);
        tasks::stateless("the migration of policy rules", &networks, Self::migrate_rules);
        Ok(networks)
    }

    /// The decoded snapshots of the replicated tables.
    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    /// The allocator of addresses, subnets and VNIs.
    pub(crate) fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    /// Subscribes to the catalog of networks.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Catalog>> {
        self.tables.catalog.clone()
    }

    /// All networks, as this node sees them now.
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.tables.catalog.borrow().clone()
    }

    /// Waits, after startup, until the catalog (this host's list of networks) contains all of `networks` or is up to
    /// date. A network that is still missing afterwards has been removed.
    pub(crate) async fn wait_in_catalog(
        &self,
        networks: &BTreeSet<NetworkId>,
    ) -> Result<(), Stopped> {
        let catalog = self.catalog();
        if networks.iter().all(|id| catalog.get(*id).is_some()) {
            return Ok(());
        }
        self.ipam.wait_allocating().await;
        self.tables.latest().await.map(drop)
    }

    /// The last known name of a network that has left the catalog.
    pub(crate) fn name_of_removed(&self, network: NetworkId) -> Option<Name> {
        self.stored_rules().name_of_removed(network).cloned()
    }

    /// Finds a network by name, ID or ID prefix.
    pub(crate) fn find(&self, text: &str) -> Result<(NetworkId, Listed), FindError> {
        let catalog = self.catalog();
        let id = catalog.find(text)?;
        let listed = catalog.get(id).cloned();
        listed
            .map(|listed| (id, listed))
            .ok_or_else(|| FindError::Unknown { kind: "network", text: text.to_owned() })
    }

    /// Whether a network is host-local, in which case its endpoints have no rows.
    pub(crate) fn is_host_local(&self, network: NetworkId) -> bool {
        self.catalog().get(network).is_some_and(|listed| listed.scope == Scope::Local)
    }

    /// Whether a subnet is one of those into which the cluster's pools are divided.
    pub(crate) fn is_automatic(&self, subnet: &IpNet) -> bool {
        let is_in = |pool: &Pool| {
            pool.touched_by(subnet).and_then(|it| pool.subnet(*it.start())) == Some(*subnet)
        };
        self.pools.borrow().is_some_and(|Pools { v4, v6 }| is_in(&v4) || is_in(&v6))
    }

    /// Whether `network` is a routed overlay, to which every host attaches itself.
    pub(crate) fn is_routed(&self, network: NetworkId) -> bool {
        self.catalog().get(network).is_some_and(|listed| listed.record.is_routed())
    }

    /// Whether `network` is the ingress network, which carries the traffic of the routing mesh.
    pub(crate) fn is_ingress(&self, network: NetworkId) -> bool {
        mesh::network(&self.catalog()).is_some_and(|(ingress, _)| ingress == network)
    }

    /// Rejects a network whose subnets overlap a sandbox's addresses on other networks (`existing`), because the
    /// sandbox would have two routes to one address.
    pub(crate) fn check_no_overlap(
        &self,
        (network, record): (NetworkId, &NetworkRecord),
        existing: impl Iterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Overlap> {
        let catalog = self.catalog();
        for (on, other) in existing.filter(|(on, _)| *on != network) {
            let mut subnets = record.subnets.iter().map(|subnet| subnet.prefix);
            if let Some(subnet) = subnets.find(|subnet| overlap(subnet, &other))
                && let Some(listed) = catalog.get(on)
            {
                let (other, name) = (other.trunc(), listed.record.name.clone());
                return Err(Overlap { subnet, other, name });
            }
        }
        Ok(())
    }

    /// Lists the allocator's spaces for one network, or all spaces.
    pub(crate) fn spaces(&self, network: Option<NetworkId>) -> Vec<NamedSpace> {
        spaces::list(&self.catalog(), *self.pools.borrow(), network)
    }

    /// The utilisation of every space in percent, based only on local data.
    pub(crate) async fn utilisation(&self) -> Result<Vec<(SpaceName, u8)>, Stopped> {
        let named = self.spaces(None);
        let ids = named.iter().map(|named| named.id).collect();
        let known = self.ipam.map_rings(ids, Ring::fill).await?;
        let known = named.into_iter().zip(known);
        Ok(known
            .filter_map(|(named, fill)| fill.map(|(u, s)| (named.what, percent(u, s))))
            .collect())
    }

    /// Collects usage from all nodes, for the subnets of one network or for all subnets and pools.
    pub(crate) async fn usage(
        &self,
        network: Option<NetworkId>,
    ) -> Result<(Vec<NamedSpace>, Census), Stopped> {
        let named = self.spaces(network);
        let ids: Vec<SpaceId> = named.iter().map(|named| named.id).collect();
        let census = self.ipam.census(&ids).await?;
        Ok((named, census))
    }

    /// Removes a host-local or cluster-wide network by name, ID or ID prefix. Its policy rules are kept.
    pub(crate) async fn remove(&self, text: &str) -> Result<NetworkId, NetworkError> {
        let (id, listed) = self.find(text)?;
        if listed.scope == Scope::Local {
            self.change_local(id, move |local| local.set(id, None).map(|()| None)).await??;
            return Ok(id);
        }
        match self.table.delete(id.0).await {
            // A concurrent request has removed the network.
            Err(RowError::NotFound) => {
                return Err(FindError::Unknown { kind: "network", text: text.to_owned() }.into());
            }
            deleted => deleted.map(drop)?,
        }
        wait_until_visible(&self.tables.catalog, |catalog| catalog.get(id).is_none()).await;
        self.names.forget_name(&listed.record.name, id.0).await?;
        self.forget_numbers(id, claimed_numbers(&listed.record)).await?;
        for (space, _) in listed.record.spaces(id) {
            self.ipam.close(space, true).await?;
        }
        let kept = cluster_table(&self.db, netnode_docker::KEPT_TABLE).await?;
        delete_if_present(&kept, id.to_string().as_bytes()).await?;
        Ok(id)
    }

    /// Checks a network for conflicts with this host's own subnets. `attaches_host` means that the host itself
    /// will be an endpoint.
    pub(crate) async fn check_host(
        &self,
        record: &NetworkRecord,
        attaches_host: bool,
    ) -> Result<Result<(), OwnLan>, Stopped> {
        Ok(self.host.read().await?.check_attach(record, attaches_host))
    }

    /// Reads this host's addresses and routes.
    pub(crate) async fn host_nets(&self) -> Result<HostNets, Stopped> {
        self.host.read().await
    }

    /// Whether a host-local bridge network should move to another subnet, because its gateway address is in one of the
    /// host's LANs and another subnet is free.
    pub(crate) async fn should_give_way(&self, record: &NetworkRecord) -> Result<bool, Stopped> {
        let host = self.host.read().await?;
        let mut gateways =
            record.subnets.iter().filter_map(|it| it.gateway).filter(std::net::IpAddr::is_ipv4);
        Ok(gateways.any(|at| host.lans().any(|lan| lan.contains(&at)))
            && free_subnet(&self.local_pools.v4, &host, &self.catalog()).is_some())
    }

    /// Changes a host-local network on disk and then in the catalog. Returns the new record, or `None` after
    /// a removal.
    async fn change_local<E: Send + 'static>(
        &self,
        id: NetworkId,
        change: impl FnOnce(&mut LocalNetworks) -> Result<Option<NetworkRecord>, E> + Send + 'static,
    ) -> Result<Result<Option<NetworkRecord>, E>, Stopped> {
        let (local, tables) = (Arc::clone(&self.local), self.tables.clone());
        // Spawn a task, so that the change reaches both the file and the catalog even if the caller is cancelled.
        let changing = tokio::spawn(async move {
            let mut local = local.lock().await;
            let changed = change(&mut local);
            if let Ok(record) = &changed {
                tables.set_local_network(id, record.clone()).await?;
            }
            Ok(changed)
        });
        changing.await.map_err(|_| Stopped)?
    }
}

/// Returns the ID of the cluster-wide network with this name, ignoring case. Host-local networks are skipped, because
/// their names do not affect other hosts.
fn holder(catalog: &Catalog, name: &Name) -> Option<[u8; 16]> {
    catalog.find_name_conflict(name, Some(Scope::Cluster)).map(|id| id.0)
}
