//! The IPAM driver, which allocates subnets and addresses from the cluster. An address is reserved by
//! creating an endpoint that a container later takes over.
//!
//! Docker requests a subnet before it reveals anything else about a network. A network with a provisional
//! name therefore reserves the subnet until the real name is known.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use netnode_api::{
    endpoints::{AttachEndpoint, Endpoint},
    networks::{CreateNetwork, Network},
};
use serde_json::{Value, json};

use crate::{
    Plugin,
    driver::HOST_NETNS,
    error::{Result, ignore_not_found},
    keys::{RESERVATION_PREFIX, reservation_key},
    networks::{
        MANAGED_LABEL, PROVISIONAL_PREFIX, find_by_subnet, is_unspecified_pool, network_option,
        strip_prefix_len,
    },
    poison::lock,
    protocol::{self, MAC_ADDRESS, text},
};

/// The maximum number of pending pools. Beyond this limit, the first pool in key order is released.
const MAX_POOLS: usize = 64;
/// The maximum number of subnets that Docker may reject. Unless it gets an error, Docker keeps requesting
/// subnets for as long as they overlap the host's routes.
const MAX_OFFERS: usize = 8;
/// The lifetime of an unaccepted offer, after which Docker is assumed to have exited.
const OFFER_TTL: Duration = Duration::from_mins(1);

/// A subnet that Docker has requested for a network that does not exist yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingPool {
    /// The network's name in the cluster; empty if unspecified.
    name: String,
    /// The range for container addresses; empty for the whole subnet.
    range: String,
    /// The ID of the provisional network that reserves the subnet.
    provisional_network: Option<String>,
    /// The times at which netnode offered the subnet. Cleared when Docker accepts it.
    offers: Vec<Instant>,
}

impl Plugin {
    pub(crate) async fn request_pool(&self, request: protocol::RequestPool) -> Result<Value> {
        let protocol::RequestPool { pool, sub_pool: range, options, v6 } = request;
        let name = network_option(&options).to_owned();
        let is_offer = is_unspecified_pool(&pool);
        let (pool, provisional_network) = match pool.parse::<IpNet>() {
            Ok(any) if is_offer => self.choose_sized_pool(&name, any).await?,
            _ if is_offer => self.choose_pool(&name, v6).await?,
            _ => (pool, None),
        };
        let surplus = {
            let mut pools = lock(&self.pools);
            let mut offers = pools.remove(&pool).map(|pending| pending.offers).unwrap_or_default();
            offers.extend(is_offer.then(Instant::now));
            pools.insert(pool.clone(), PendingPool { name, range, provisional_network, offers });
            if pools.len() > MAX_POOLS { pools.pop_first() } else { None }
        };
        if let Some(provisional_network) =
            surplus.and_then(|(_, pending)| pending.provisional_network)
        {
            ignore_not_found(self.env.node.remove_network(&provisional_network).await)?;
        }
        Ok(json!({ "PoolID": pool, "Pool": pool, "Data": {} }))
    }

    /// Returns the subnet of the named network. If `name` is empty, returns a free subnet and the ID of the
    /// provisional network that reserves it.
    async fn choose_pool(&self, name: &str, v6: bool) -> Result<(String, Option<String>)> {
        // Concurrent requests would choose the same provisional name, and therefore the same subnet.
        let _registering = self.register_lock.lock().await;
        self.check_offers()?;
        if !name.is_empty() {
            return Ok((subnet_of(&self.reserve_subnet(name.to_owned(), v6).await?, v6)?, None));
        }
        let network = self
            .reserve_subnet(self.provisional_name(&self.env.node.networks().await?).await?, v6)
            .await?;
        Ok((subnet_of(&network, v6)?, Some(network.id)))
    }

    /// Like [`Self::choose_pool`], for a size request such as `0.0.0.0/24`. Uses the start of a free subnet.
    async fn choose_sized_pool(&self, name: &str, any: IpNet) -> Result<(String, Option<String>)> {
        let v6 = any.addr().is_ipv6();
        if let Some(known) = self.env.node.networks().await?.iter().find(|known| known.name == name)
        {
            return Ok((subnet_of(known, v6)?, None));
        }
        let (free, provisional_network) = self.choose_pool("", v6).await?;
        let fitting =
            free.parse::<IpNet>().ok().and_then(|free| free.subnets(any.prefix_len()).ok()?.next());
        if let Some(pool) = fitting {
            return Ok((pool.to_string(), provisional_network));
        }
        if let Some(provisional_network) = provisional_network {
            ignore_not_found(self.env.node.remove_network(&provisional_network).await)?;
        }
        Err(format!("the requested subnet {any} is larger than the subnets that the cluster allocates, such as \
             {free}. Specify an exact subnet, or request a smaller size").into())
    }

    fn check_offers(&self) -> Result<(), String> {
        let mut pools = lock(&self.pools);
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
    pub(crate) fn has_provisional_subnet(&self, subnets: &[String]) -> bool {
        let pools = lock(&self.pools);
        subnets
            .iter()
            .filter_map(|subnet| pools.get(subnet))
            .any(|pending| pending.provisional_network.is_some())
    }

    async fn reserve_subnet(&self, name: String, ipv6: bool) -> Result<Network> {
        let definition = CreateNetwork {
            name,
            driver: "overlay".to_owned(),
            ipv6,
            attachable: true,
            labels: [(MANAGED_LABEL.to_owned(), "yes".to_owned())].into(),
            or_existing: true,
            ..CreateNetwork::default()
        };
        Ok(self.env.node.create_network(&definition).await?)
    }

    /// Returns an unused name for a network that reserves a subnet.
    pub(crate) async fn provisional_name(&self, taken: &[Network]) -> Result<String> {
        let own = &self.env.local_node().await?.id;
        let start = format!("{PROVISIONAL_PREFIX}{}-", own.get(..8).unwrap_or(own));
        let is_free = |name: &String| !taken.iter().any(|network| network.name == *name);
        let mut names = (0..=taken.len()).map(|number| format!("{start}{number}"));
        Ok(names.find(is_free).unwrap_or(start))
    }

    /// Completes a network definition with the IP ranges and name from its pending pools.
    pub(crate) fn apply_pending_pools(&self, mut definition: CreateNetwork) -> CreateNetwork {
        let pools = lock(&self.pools);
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

    /// Releases a subnet's reservation, because its network is about to be created or has been abandoned.
    pub(crate) async fn release_pool(&self, pool: &str) {
        let pending = lock(&self.pools).remove(pool);
        let Some(provisional_network) = pending.and_then(|pending| pending.provisional_network)
        else {
            return;
        };
        if let Err(error) = self.env.node.remove_network(&provisional_network).await {
            tracing::debug!(pool, %error, "failed to release a reserved subnet; retrying");
        }
    }

    pub(crate) async fn request_address(
        &self,
        request: &protocol::AddressRequest,
    ) -> Result<String> {
        let pool: IpNet = request
            .pool_id
            .parse()
            .map_err(|_| format!("{:?} is not a subnet that netnode allocated", request.pool_id))?;
        let with_length =
            |address: &str| format!("{}/{}", strip_prefix_len(address), pool.prefix_len());
        let mac = text(&request.options, MAC_ADDRESS);
        // The engine asks for the gateway as soon as it has accepted a subnet.
        if let Some(accepted) = lock(&self.pools).get_mut(&request.pool_id) {
            accepted.offers.clear();
        }
        if request.is_gateway() && request.address.is_empty() {
            let all = self.env.node.networks().await?;
            let network = find_by_subnet(&all, std::slice::from_ref(&request.pool_id));
            let subnets = network.into_iter().flat_map(|network| &network.subnets);
            let own = subnets
                .filter(|subnet| subnet.subnet == request.pool_id)
                .find_map(|subnet| subnet.gateway.clone());
            // `hosts` begins with the network's own address for IPv6.
            let mut hosts = pool.hosts().filter(|host| *host != pool.network());
            let first = || hosts.next().map(|first| first.to_string());
            return Ok(own.or_else(first).map(|gateway| with_length(&gateway)).unwrap_or_default());
        }
        if request.is_gateway() || mac.is_empty() {
            // Gateways and auxiliary addresses are reserved by the network definition itself.
            return Ok(with_length(&request.address));
        }
        let network = self.network_of_pool(&request.pool_id).await?;
        self.reserve_address(&network, pool, mac, &request.address).await
    }

    /// Returns the cluster network that has this subnet. A new network may have to be registered first.
    async fn network_of_pool(&self, pool: &str) -> Result<Network> {
        let subnets = [pool.to_owned()];
        if let Some(network) = find_by_subnet(&self.env.node.networks().await?, &subnets) {
            return Ok(network.clone());
        }
        let stored = self.env.state.snapshot().networks;
        let mut new = stored
            .iter()
            .filter(|(_, known)| known.definition.subnets.iter().any(|subnet| subnet == pool));
        if let Some((id, _)) = new.next() {
            // Recreate the cluster network if it was removed while the Docker network remained.
            self.env
                .state
                .change(|all| all.networks.get_mut(id).map(|known| known.network.take()))?;
            self.register_network(id).await?;
        }
        let all = self.env.node.networks().await?;
        let gone = || {
            format!(
                "no network in the cluster has the subnet {pool}; remove the Docker network and create it again"
            )
        };
        Ok(find_by_subnet(&all, &subnets).cloned().ok_or_else(gone)?)
    }

    /// Reserves an address, along with addresses in the network's other subnets, which Docker requests next.
    async fn reserve_address(
        &self,
        network: &Network,
        pool: IpNet,
        mac: &str,
        address: &str,
    ) -> Result<String> {
        let key = reservation_key(&network.id, mac);
        let named = |addresses: Vec<String>| AttachEndpoint {
            network: network.id.clone(),
            name: format!("docker-{}", mac.replace(':', "")),
            addresses,
            mac: Some(mac.to_owned()),
            netns: HOST_NETNS.to_owned(),
            key: Some(key.clone()),
            hand_over: true,
            ..AttachEndpoint::default()
        };
        let wanted: Vec<String> = [address]
            .into_iter()
            .filter(|address| !address.is_empty())
            .map(str::to_owned)
            .collect();
        let endpoint = self.env.node.attach_endpoint(&named(wanted.clone())).await?;
        if let Some(own) = address_in_pool(&endpoint, pool, address) {
            return Ok(own);
        }
        // Docker wants a specific address in the second subnet, so reserve both addresses again together.
        let others = endpoint.addresses.iter().map(|own| strip_prefix_len(own).to_owned());
        let others = others.filter(|own| own.parse().is_ok_and(|own: IpAddr| !pool.contains(&own)));
        let all = others.chain(wanted).collect();
        ignore_not_found(self.env.node.remove_endpoint(&key).await)?;
        let endpoint = self.env.node.attach_endpoint(&named(all)).await?;
        let own = address_in_pool(&endpoint, pool, address);
        Ok(own.ok_or_else(|| {
            format!("network {} does not allocate addresses from {pool}", network.name)
        })?)
    }

    /// Releases a reserved address that no Docker endpoint has taken over.
    pub(crate) async fn release_address(&self, request: &protocol::AddressRequest) -> Result<()> {
        for endpoint in self.env.node.endpoints().await? {
            let has = endpoint
                .addresses
                .iter()
                .any(|own| strip_prefix_len(own) == strip_prefix_len(&request.address));
            if let Some(key) = endpoint.key.filter(|key| has && key.starts_with(RESERVATION_PREFIX))
            {
                ignore_not_found(self.env.node.remove_endpoint(&key).await)?;
            }
        }
        Ok(())
    }
}

/// The network's first IPv4 or IPv6 subnet.
fn subnet_of(network: &Network, v6: bool) -> Result<String> {
    let mut own = network.subnets.iter().map(|subnet| &subnet.subnet);
    let found = own.find(|subnet| subnet.contains(':') == v6).cloned();
    let family = if v6 { "IPv6" } else { "IPv4" };
    Ok(found.ok_or_else(|| format!("network {} has no {family} subnet", network.name))?)
}

/// The endpoint's address in `pool`, provided that it equals `address` or `address` is empty.
fn address_in_pool(endpoint: &Endpoint, pool: IpNet, address: &str) -> Option<String> {
    let is_it = |own: &&String| {
        let inside = strip_prefix_len(own).parse().is_ok_and(|own: IpAddr| pool.contains(&own));
        inside && (address.is_empty() || strip_prefix_len(own) == address)
    };
    endpoint.addresses.iter().find(is_it).cloned()
}
