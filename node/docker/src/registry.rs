//! Allocates subnets for Docker's networks, and registers those networks in the cluster.
//!
//! Docker requests a subnet before it reveals anything else about a network. A network with a provisional
//! name therefore reserves the subnet until the real name is known.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use netnode_api::{
    client::ClientError,
    networks::{CreateNetwork, Network},
};
use netnode_runtime::lock;
use serde_json::{Value, json};
use tokio::sync::{Mutex, RwLock, RwLockReadGuard};

use crate::{
    admission,
    engine::Spec,
    env::Env,
    error::{Result, if_found, ignore_not_found, retry_while_exists},
    merge,
    networks::{
        MANAGED_LABEL, PROVISIONAL_PREFIX, canonical_subnet, definition, find_by_subnet,
        is_unspecified_pool, network_option, wanted_name,
    },
    protocol::{self, RequestPool},
    replace,
    state::StoredNetwork,
    tables,
};

/// The maximum number of retries when another host is creating the same network.
const MAX_CREATE_RETRIES: usize = 10;
/// The maximum number of subnets that are reserved for Docker networks that don't exist yet. Beyond this limit, the
/// subnet that sorts first is released.
const MAX_POOLS: usize = 64;
/// The maximum number of offered subnets that Docker may reject before netnode returns an error. Docker rejects a
/// subnet that overlaps the host's routes, and would otherwise keep requesting new subnets.
const MAX_OFFERS: usize = 8;
/// How long a subnet that netnode has offered to Docker may stay unaccepted before Docker is assumed to have exited.
const OFFER_TTL: Duration = Duration::from_mins(1);
/// How long to wait for the claims of other hosts, which may be off, before lost networks are restored.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The subnets and networks that are being created.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    pools: Pools,
    /// Held while a subnet is allocated or a Docker network is registered in the cluster.
    register_lock: Mutex<()>,
    /// The name of the cluster network that the plugin is adding to Docker.
    mirroring: std::sync::Mutex<Option<String>>,
    /// The IDs of the cluster networks that have the same name as an older network.
    duplicates: std::sync::Mutex<BTreeSet<String>>,
    /// Held exclusively during a merge, so that no endpoint is created on the network that the merge removes.
    merge_lock: RwLock<()>,
}

impl Registry {
    /// Creates the cluster network immediately, so that errors reach the user. Docker reveals the network's
    /// name only after this call, so a provisional name is used unless an option specifies the name.
    pub(crate) async fn create(&self, env: &Env, request: protocol::CreateNetwork) -> Result<()> {
        let mut definition = self.pools.complete(definition(&request, &env.driver)?);
        let id = request.network_id;
        let chosen = self.pools.has_provisional_subnet(&definition.subnets);
        let register_lock = self.register_lock.lock().await;
        let all = env.node.networks().await?;
        let (holder, mirroring) =
            (find_by_subnet(&all, &definition.subnets), lock(&self.mirroring).clone());
        if let Some(holder) = holder.filter(|_| definition.name.is_empty()) {
            if mirroring.as_ref() == Some(&holder.name) {
                definition.name.clone_from(&holder.name);
            } else {
                admission::check_unnamed(env, holder).await?;
            }
        }
        let is_known = !definition.name.is_empty();
        let held = if is_known || holder.is_some() || mirroring.is_some() {
            None
        } else {
            let name = provisional_name(env, &all).await?;
            let provisional = CreateNetwork { name, ..definition.clone() };
            Some(self.create_in_cluster(env, &provisional).await?.id)
        };
        drop(register_lock);
        let known = StoredNetwork { definition, held, chosen, ..StoredNetwork::default() };
        env.state.change(|all| all.networks.insert(id.clone(), known.clone()))?;
        if is_known && let Err(error) = self.register(env, &id).await {
            env.state.change(|all| all.networks.remove(&id))?;
            return Err(error);
        }
        env.networks_changed.notify_one();
        Ok(())
    }

    /// Returns the ID of the cluster network for a Docker network, and creates the cluster network if
    /// necessary.
    pub(crate) async fn register(&self, env: &Env, id: &str) -> Result<String> {
        let _registering = self.register_lock.lock().await;
        let mut known = match env.state.network(id) {
            Some(StoredNetwork { network: Some(network), .. }) => {
                return env.state.ensure_saved(id).map(|()| network);
            }
            Some(known) => known,
            None => StoredNetwork {
                definition: admission::recover(env, id).await?,
                ..StoredNetwork::default()
            },
        };
        let definition = &mut known.definition;
        let name = match &*definition.name {
            "" => admission::look_up_name(env, id, &definition.subnets).await?,
            name => name.to_owned(),
        };
        // A network that has a name before Docker lists it is a mirror, was selected by an option, or was recovered.
        if definition.name.is_empty() || known.listed {
            admission::check_project(env, id, &name).await?;
        }
        replace::if_only_devices_remain(env, &name, definition).await?;
        definition.name = name;
        let all = env.node.networks().await?;
        let found =
            find_by_subnet(&all, &definition.subnets).filter(|it| it.name == definition.name);
        let network = if let Some(found) = found {
            definition.check(found).map_err(ClientError::Refused)?;
            if definition.isolates() {
                let existing = CreateNetwork { compare: true, ..definition.clone() };
                env.node.create_network(&existing).await?;
            }
            found.clone()
        } else {
            if known.chosen && all.iter().any(|network| network.name == definition.name) {
                return Err(subnet_mismatch_error(&definition.name).into());
            }
            if let Some(held) = &known.held {
                ignore_not_found(env.node.remove_network(held).await)?;
            }
            self.create_in_cluster(env, definition).await?
        };
        known.record_project(&network);
        (known.definition.name, known.definition.driver) = (network.name, network.driver);
        (known.network, known.held) = (Some(network.id.clone()), None);
        env.state.change(|all| {
            all.removed.remove(&network.id);
            all.networks.insert(id.to_owned(), known.clone())
        })?;
        Ok(network.id)
    }

    /// Registers the Docker networks that have running containers, but were lost with the state file or are newer than a
    /// restored backup. At the next boot, Docker starts their containers before its API could describe the networks.
    /// A network is skipped if only other hosts use its name, because their project may be unrelated.
    pub(crate) async fn restore_lost(&self, env: &Env) -> Result<()> {
        let (all, mut result) = (env.engine.networks().await?, Ok(()));
        let started = Instant::now();
        for lost in
            all.iter().filter(|it| it.driver == env.driver && env.state.network(&it.id).is_none())
        {
            let found = if_found(env.engine.network(&lost.id).await)?.unwrap_or_default();
            if found.containers.is_empty() {
                continue;
            }
            env.local_node().await?;
            while started.elapsed() < SYNC_TIMEOUT && !tables::is_synced(env).await? {
                tokio::time::sleep(SYNC_TIMEOUT / 20).await;
            }
            if !admission::belongs_to_others(env, &wanted_name(&lost.spec)).await? {
                if let Err(error) = self.register(env, &lost.id).await {
                    result = Err(format!("network {}: {error}", lost.spec.name).into());
                }
                env.containers_changed.notify_one();
            }
        }
        result
    }

    /// Registers a Docker network whose cluster network has been removed.
    pub(crate) async fn register_again(&self, env: &Env, id: &str) -> Result<String> {
        env.state.change(|all| all.networks.get_mut(id).map(|known| known.network.take()))?;
        self.register(env, id).await
    }

    pub(crate) fn record_duplicates(&self, all: &[Network]) {
        let newer = all.iter().filter(|it| it.older_namesake().is_some());
        *lock(&self.duplicates) = newer.map(|it| it.id.clone()).collect();
    }

    /// Tries to merge a network before it gets a new endpoint. The guard prevents merges until that endpoint exists.
    pub(crate) async fn prepare_endpoint(&self, env: &Env, id: &str) -> RwLockReadGuard<'_, ()> {
        let network = env.state.network(id).and_then(|known| known.network);
        let is_duplicate = network.is_some_and(|it| lock(&self.duplicates).contains(&it));
        // A merge needs Docker's API, which doesn't answer while Docker restarts its containers at boot.
        if is_duplicate && env.inventory.read().is_connected() {
            self.merge(env, id).await;
        }
        self.merge_lock.read().await
    }

    /// Merges a Docker network into its older namesake if that is safe, and returns whether it did. `doctor` reports
    /// networks that stay apart, so an error must not keep a container from starting.
    pub(crate) async fn merge(&self, env: &Env, id: &str) -> bool {
        let _merging = self.merge_lock.write().await;
        let log = |error| tracing::info!(%error, "failed to merge two networks with one name");
        let name = env.state.network(id).unwrap_or_default().definition.name;
        admission::check_project(env, id, &name).await.map_err(log).is_ok()
            && merge::remove_newer(env, id).await.map_err(log) == Ok(true)
            && self.register_again(env, id).await.map_err(log).is_ok()
    }

    async fn create_in_cluster(&self, env: &Env, definition: &CreateNetwork) -> Result<Network> {
        for subnet in &definition.subnets {
            self.release_pool(env, subnet).await;
        }
        // Another host may have created the network from the same Compose file. If so, the settings must
        // match.
        let definition = CreateNetwork { compare: true, ..definition.clone() };
        let create = || async { Ok(env.node.create_network(&definition).await?) };
        retry_while_exists(MAX_CREATE_RETRIES, create).await
    }

    /// Creates a Docker network for an existing cluster network, and returns its Docker ID.
    pub(crate) async fn create_mirror(&self, env: &Env, spec: &Spec) -> Result<String> {
        *lock(&self.mirroring) = Some(wanted_name(spec));
        let created = env.engine.create_network(&env.driver, spec).await;
        *lock(&self.mirroring) = None;
        Ok(created?)
    }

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
        if let Some(surplus) = self.pools.insert(request, offer) {
            ignore_not_found(env.node.remove_network(&surplus).await)?;
        }
        Ok(json!({ "PoolID": pool, "Pool": pool, "Data": {} }))
    }

    /// Returns the subnet of the named network. If `name` is empty, returns a free subnet and the ID of the
    /// provisional network that reserves it.
    async fn choose_pool(&self, env: &Env, name: &str, v6: bool) -> Result<Offer> {
        // Hold the lock, because concurrent requests would otherwise choose the same name for the network that reserves
        // a subnet, and so get the same subnet.
        let _registering = self.register_lock.lock().await;
        self.pools.check_offers()?;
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
            ignore_not_found(env.node.remove_network(&provisional_network).await)?;
        }
        Err(format!("the requested subnet {any} is larger than the subnets that the cluster allocates, such as \
             {free}. Specify an exact subnet, or request a smaller size").into())
    }

    pub(crate) fn accept_pool(&self, pool: &str) {
        self.pools.accept(pool);
    }

    /// Releases a subnet's reservation, because its network is about to be created or has been abandoned.
    pub(crate) async fn release_pool(&self, env: &Env, pool: &str) {
        let Some(provisional_network) = self.pools.remove(pool) else {
            return;
        };
        if let Err(error) = env.node.remove_network(&provisional_network).await {
            tracing::debug!(pool, %error, "failed to release a reserved subnet; retrying");
        }
    }
}

/// A subnet, and the ID of the provisional network that reserves it.
type Offer = (String, Option<String>);

/// The subnets that Docker has requested for networks that don't exist yet, keyed by subnet.
#[derive(Debug, Default)]
struct Pools(std::sync::Mutex<BTreeMap<String, PendingPool>>);

/// A subnet that Docker has requested for a network that does not exist yet.
#[derive(Debug)]
struct PendingPool {
    /// The network's name in the cluster; empty if unspecified.
    name: String,
    /// The range for container addresses; empty for the whole subnet.
    range: String,
    /// The ID of the provisional network that reserves the subnet.
    provisional_network: Option<String>,
    /// The times at which netnode offered the subnet. Cleared when Docker accepts it.
    offers: Vec<Instant>,
}

impl Pools {
    /// Records a subnet that netnode has offered to Docker. If too many subnets are pending, forgets one of them and
    /// returns the ID of the temporary network that reserved it, for the caller to remove.
    fn insert(&self, request: RequestPool, offer: Offer) -> Option<String> {
        let (pool, provisional_network) = offer;
        let (name, range) = (network_option(&request.options).to_owned(), request.sub_pool);
        let mut pools = lock(&self.0);
        let mut offers = pools.remove(&pool).map(|pending| pending.offers).unwrap_or_default();
        offers.extend(is_unspecified_pool(&request.pool).then(Instant::now));
        pools.insert(pool, PendingPool { name, range, provisional_network, offers });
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
    fn has_provisional_subnet(&self, subnets: &[String]) -> bool {
        let pools = lock(&self.0);
        subnets
            .iter()
            .filter_map(|subnet| pools.get(subnet))
            .any(|pending| pending.provisional_network.is_some())
    }

    /// Fills in a network definition's IP ranges and name, which Docker sent earlier when it requested the network's
    /// subnets.
    fn complete(&self, mut definition: CreateNetwork) -> CreateNetwork {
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
async fn provisional_name(env: &Env, taken: &[Network]) -> Result<String> {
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

/// The error for a network that already exists in the cluster with different subnets than netnode has just
/// allocated.
fn subnet_mismatch_error(name: &str) -> String {
    format!(
        "network {name} already exists in the cluster, but Docker chose a different subnet for it. In a \
         Compose file, write `ipam: {{ driver: \"null\" }}`, run `docker compose stop && docker network rm {name}`, \
         and repeat your `up` command with `--force-recreate`. \
         With `docker network create`, use `--ipam-driver null` or `--ipam-opt netnode.network={name}`"
    )
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_an_endpoint_on_a_duplicate_network_waits_for_other_endpoints() {
        let (_folder, config) = crate::tests::host();
        let (env, registry) = (Env::new(config), Registry::default());
        env.inventory.set_connected(true);
        let _other_endpoint = registry.prepare_endpoint(&env, "d1").await;
        for (duplicate, waits) in [("n2", false), ("n1", true)] {
            lock(&registry.duplicates).insert(duplicate.into());
            assert_eq!(registry.prepare_endpoint(&env, "d1").now_or_never().is_none(), waits);
        }
    }
}
