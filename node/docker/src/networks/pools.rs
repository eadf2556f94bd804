//! Allocates subnets for Docker's networks.
//!
//! Docker requests a subnet before it reveals anything else about a network. A network with a provisional
//! name therefore reserves the subnet until the real name is known.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, UNIX_EPOCH},
};

use ipnet::IpNet;
use netnode_api::networks::{CreateNetwork, Network};
use netnode_lifecycle::{
    docker::{
        MANAGED_LABEL, PROVISIONAL_PREFIX, canonical_subnet, is_unspecified_pool, network_option,
    },
    pools::{subnet_in, unused_id},
};
use netnode_runtime::lock;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::{env::Env, error::Result, networks::removal::drop_reservation, protocol::RequestPool};

/// The maximum number of subnets that are reserved for Docker networks that don't exist yet. Beyond this limit, the
/// subnet that sorts first is released.
const MAX_POOLS: usize = 64;
/// The maximum number of offered subnets that Docker may reject before netnode returns an error. Docker rejects a
/// subnet that overlaps the host's routes, and would otherwise keep requesting new subnets.
const MAX_OFFERS: usize = 8;
/// How long a subnet that netnode has offered to Docker may stay unaccepted before Docker is assumed to have exited.
const OFFER_TTL: Duration = Duration::from_mins(1);

/// The subnets of the networks that are being created.
#[derive(Debug, Default)]
pub(crate) struct Pools {
    pub(super) pending: PendingPools,
    /// Held while a subnet is allocated or a Docker network is registered in the cluster.
    pub(super) allocation: Mutex<()>,
}

impl Pools {
    /// Returns the subnet for Docker's request, and keeps it pending until Docker creates the network.
    pub(crate) async fn request_pool(&self, env: &Env, request: RequestPool) -> Result<Value> {
        let (name, is_offer) =
            (network_option(&request.options), is_unspecified_pool(&request.pool));
        let offer = match request.pool.parse::<IpNet>() {
            Ok(any) if is_offer => self.choose_sized_pool(env, name, any).await?,
            _ if is_offer => self.choose_pool(env, name, request.v6).await?,
            _ => (canonical_subnet(&request.pool), None),
        };
        let pool = offer.0.clone();
        let unique = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let id = unused_id(&env.state.networks(), &pool, unique);
        if let Some(surplus) = self.pending.insert(request, offer, id.clone()) {
            drop_reservation(env, &surplus).await?;
        }
        Ok(json!({ "PoolID": id, "Pool": pool, "Data": {} }))
    }

    /// Returns the subnet of the named network. If `name` is empty, returns a free subnet and the ID of the
    /// provisional network that reserves it.
    async fn choose_pool(&self, env: &Env, name: &str, v6: bool) -> Result<Offer> {
        // Hold the lock, because concurrent requests would otherwise choose the same name for the network that reserves
        // a subnet, and so get the same subnet.
        let _allocating = self.allocation.lock().await;
        self.pending.check_offers()?;
        if !name.is_empty() {
            return Ok((subnet_of(&reserve_subnet(env, name.to_owned(), v6).await?, v6)?, None));
        }
        let name = provisional_name(env, &env.node.networks().await?).await?;
        let network = reserve_subnet(env, name, v6).await?;
        Ok((subnet_of(&network, v6)?, Some(network.id)))
    }

    /// Like [`Self::choose_pool`], for a request that gives only a prefix length, such as `0.0.0.0/24`. Returns a block
    /// of that size from the start of a free subnet.
    async fn choose_sized_pool(&self, env: &Env, name: &str, any: IpNet) -> Result<Offer> {
        let v6 = any.addr().is_ipv6();
        if let Some(known) = env.node.networks().await?.iter().find(|known| known.name == name) {
            return Ok((subnet_of(known, v6)?, None));
        }
        let (free, provisional_network) = self.choose_pool(env, "", v6).await?;
        let fitting =
            free.parse::<IpNet>().ok().and_then(|free| free.subnets(any.prefix_len()).ok()?.next());
        if let Some(pool) = fitting {
            return Ok((pool.to_string(), provisional_network));
        }
        if let Some(provisional_network) = provisional_network {
            drop_reservation(env, &provisional_network).await?;
        }
        Err(format!("the requested subnet {any} is larger than the subnets that the cluster allocates, such as \
             {free}. Specify an exact subnet, or request a smaller size").into())
    }

    /// Records that Docker has accepted a subnet.
    pub(crate) fn accept_pool(&self, pool: &str) {
        self.pending.accept(pool);
    }

    /// Releases a subnet's reservation, because its network is about to be created or has been abandoned.
    pub(crate) async fn release_pool(&self, env: &Env, pool: &str) {
        let Some(provisional_network) = self.pending.remove(&subnet_in(pool)) else {
            return;
        };
        if let Err(error) = drop_reservation(env, &provisional_network).await {
            tracing::debug!(pool, %error, "failed to release a reserved subnet; retrying");
        }
    }
}

/// A subnet, and the ID of the provisional network that reserves it.
type Offer = (String, Option<String>);

/// The subnets that Docker has requested for networks that don't exist yet, keyed by subnet.
#[derive(Debug, Default)]
pub(super) struct PendingPools(std::sync::Mutex<BTreeMap<String, PendingPool>>);

/// A subnet that Docker has requested for a network that does not exist yet.
#[derive(Debug)]
struct PendingPool {
    /// The pool ID that Docker was given.
    id: String,
    /// The network's name in the cluster; empty if unspecified.
    name: String,
    /// The range for container addresses; empty for the whole subnet.
    range: String,
    /// The ID of the provisional network that reserves the subnet.
    provisional_network: Option<String>,
    /// The times at which netnode offered the subnet. Cleared when Docker accepts it.
    offers: Vec<Instant>,
}

impl PendingPools {
    /// Records a subnet that netnode has offered to Docker. If too many subnets are pending, forgets one of them and
    /// returns the ID of the temporary network that reserved it, for the caller to remove.
    fn insert(&self, request: RequestPool, offer: Offer, id: String) -> Option<String> {
        let (pool, provisional_network) = offer;
        let (name, range) = (network_option(&request.options).to_owned(), request.sub_pool);
        let mut pools = lock(&self.0);
        let mut offers = pools.remove(&pool).map_or_default(|pending| pending.offers);
        offers.extend(is_unspecified_pool(&request.pool).then(Instant::now));
        pools.insert(pool, PendingPool { id, name, range, provisional_network, offers });
        if pools.len() > MAX_POOLS { pools.pop_first()?.1.provisional_network } else { None }
    }

    /// Forgets a pool, and returns the ID of its provisional network.
    fn remove(&self, pool: &str) -> Option<String> {
        lock(&self.0).remove(pool)?.provisional_network
    }

    /// Records that Docker has accepted a subnet.
    fn accept(&self, pool: &str) {
        if let Some(accepted) = lock(&self.0).get_mut(pool) {
            accepted.offers.clear();
        }
    }

    /// Fails if Docker has rejected too many subnets.
    fn check_offers(&self) -> Result<(), String> {
        let mut pools = lock(&self.0);
        pools.values_mut().for_each(|pending| pending.offers.retain(|at| at.elapsed() < OFFER_TTL));
        let count: usize = pools.values().map(|pending| pending.offers.len()).sum();
        let first = pools.iter().find(|(_, pending)| !pending.offers.is_empty());
        let Some((pool, _)) = first.filter(|_| count >= MAX_OFFERS) else { return Ok(()) };
        let message = format!(
            "Docker rejected every subnet that netnode proposed, such as {pool}, because they overlap a \
             route or a name server of this host. A VPN is a common cause. Specify a subnet with `--subnet`, \
             or use `--ipam-driver null`"
        );
        pools.values_mut().for_each(|pending| pending.offers.clear());
        Err(message)
    }

    /// Whether netnode allocated any of these subnets without knowing the network's name.
    pub(super) fn has_provisional_subnet(&self, subnets: &[String]) -> bool {
        let pools = lock(&self.0);
        subnets
            .iter()
            .filter_map(|subnet| pools.get(subnet))
            .any(|pending| pending.provisional_network.is_some())
    }

    /// The pool IDs of these subnets, except those that equal their subnet.
    pub(super) fn numbered_ids(&self, subnets: &[String]) -> Vec<String> {
        let pools = lock(&self.0);
        let ids = subnets.iter().filter_map(|subnet| Some(&pools.get(subnet)?.id));
        ids.filter(|id| !subnets.contains(id)).cloned().collect()
    }

    /// The cluster network that an IPAM option has selected for a subnet.
    pub(super) fn name(&self, subnet: &str) -> Option<String> {
        Some(lock(&self.0).get(subnet)?.name.clone()).filter(|name| !name.is_empty())
    }

    /// Fills in a network definition's IP ranges and name, which Docker sent earlier when it requested the network's
    /// subnets.
    pub(super) fn complete(&self, mut definition: CreateNetwork) -> CreateNetwork {
        let pools = lock(&self.0);
        for pending in definition.subnets.iter().filter_map(|subnet| pools.get(subnet)) {
            if !pending.range.is_empty() {
                definition.ip_ranges.push(pending.range.clone());
            }
            if definition.name.is_empty() {
                definition.name.clone_from(&pending.name);
            }
        }
        definition
    }
}

async fn reserve_subnet(env: &Env, name: String, ipv6: bool) -> Result<Network> {
    let definition = CreateNetwork {
        name,
        driver: "overlay".to_owned(),
        ipv6,
        attachable: true,
        labels: [(MANAGED_LABEL.to_owned(), "yes".to_owned())].into(),
        or_existing: true,
        ..CreateNetwork::default()
    };
    Ok(env.node.create_network(&definition).await?)
}

/// Returns an unused name for a network that reserves a subnet.
pub(super) async fn provisional_name(env: &Env, taken: &[Network]) -> Result<String> {
    let own = &env.local_node().await?.id;
    let start = format!("{PROVISIONAL_PREFIX}{}-", own.get(..8).unwrap_or(own));
    let is_free = |name: &String| !taken.iter().any(|network| network.name == *name);
    let mut names = (0..=taken.len()).map(|number| format!("{start}{number}"));
    Ok(names.find(is_free).unwrap_or(start))
}

/// The network's first IPv4 or IPv6 subnet.
fn subnet_of(network: &Network, v6: bool) -> Result<String> {
    let found = network.prefixes().find(|it| it.addr().is_ipv6() == v6).map(|it| it.to_string());
    let family = if v6 { "IPv6" } else { "IPv4" };
    Ok(found.ok_or_else(|| format!("network {} has no {family} subnet", network.name))?)
}
