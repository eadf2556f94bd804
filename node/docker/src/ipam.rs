//! The IPAM driver: subnets are those of the cluster's networks, and an address is reserved by an endpoint that no
//! container has yet.
//!
//! The engine asks for a subnet before it tells anything else of a network. So a subnet that netnode chooses is held by a
//! network with a provisional name until the engine has told the right one.

use std::{
    net::IpAddr,
    sync::PoisonError,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use netnode_api::{
    endpoints::{AttachEndpoint, Endpoint},
    networks::{CreateNetwork, Network},
};
use serde_json::{Value, json};

use crate::{
    CallError, Plugin,
    driver::{HOST, ignore_unknown},
    networks::{LABEL, PROVISIONAL, bare, is_null, named_by, with_subnet},
    protocol::{self, MAC_ADDRESS, text},
};

/// The most subnets that networks are about to have; the first goes for one more.
const MAX_POOLS: usize = 64;
/// The most subnets that the engine may pass over. It asks for another as long as they overlap routes of its host, for
/// ever, unless it gets an error.
const MAX_OFFERS: usize = 8;
/// Offers are forgotten after this time: the engine has ended.
const OFFERED_FOR: Duration = Duration::from_mins(1);
/// How the keys of endpoints begin that reserve addresses.
pub(crate) const RESERVED: &str = "docker-ip:";

/// What was said of a subnet before its network is created.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asked {
    /// The cluster's name for the network; empty if it wasn't said.
    name: String,
    /// The range for containers; empty: all of it.
    range: String,
    /// The network that holds the subnet.
    held: Option<String>,
    /// When netnode offered the subnet, each time, as long as the engine has not accepted it.
    offers: Vec<Instant>,
}

/// The key of the endpoint that reserves addresses on a network.
pub(crate) fn reservation(network: &str, mac: &str) -> String {
    format!("{RESERVED}{network}:{mac}")
}

impl Plugin {
    pub(crate) async fn request_pool(
        &self,
        asked: protocol::RequestPool,
    ) -> Result<Value, CallError> {
        let protocol::RequestPool { pool, sub_pool: range, options, v6 } = asked;
        let name = named_by(&options).to_owned();
        let is_offer = is_null(&pool);
        let (pool, held) = match pool.parse::<IpNet>() {
            Ok(any) if is_offer => self.choose_sized_pool(&name, any).await?,
            _ if is_offer => self.choose_pool(&name, v6).await?,
            _ => (pool, None),
        };
        let surplus = {
            let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
            let mut offers = pools.remove(&pool).map(|asked| asked.offers).unwrap_or_default();
            offers.extend(is_offer.then(Instant::now));
            pools.insert(pool.clone(), Asked { name, range, held, offers });
            if pools.len() > MAX_POOLS { pools.pop_first() } else { None }
        };
        if let Some(held) = surplus.and_then(|(_, asked)| asked.held) {
            ignore_unknown(self.node.remove_network(&held).await)?;
        }
        Ok(json!({ "PoolID": pool, "Pool": pool, "Data": {} }))
    }

    /// The subnet of the network with this name; without a name a free one, and the network that holds it.
    async fn choose_pool(
        &self,
        name: &str,
        v6: bool,
    ) -> Result<(String, Option<String>), CallError> {
        // Two requests at once would choose the same provisional name, and so the same subnet.
        let _settling = self.settling.lock().await;
        self.check_offers()?;
        if !name.is_empty() {
            return Ok((subnet_of(&self.hold(name.to_owned(), v6).await?, v6)?, None));
        }
        let network = self.hold(self.provisional(&self.node.networks().await?).await?, v6).await?;
        Ok((subnet_of(&network, v6)?, Some(network.id)))
    }

    /// The same for a request such as `0.0.0.0/24`: the first subnet of that size in a free one.
    async fn choose_sized_pool(
        &self,
        name: &str,
        any: IpNet,
    ) -> Result<(String, Option<String>), CallError> {
        let v6 = any.addr().is_ipv6();
        if let Some(known) = self.node.networks().await?.iter().find(|known| known.name == name) {
            return Ok((subnet_of(known, v6)?, None));
        }
        let (free, held) = self.choose_pool("", v6).await?;
        let fitting =
            free.parse::<IpNet>().ok().and_then(|free| free.subnets(any.prefix_len()).ok()?.next());
        if let Some(pool) = fitting {
            return Ok((pool.to_string(), held));
        }
        if let Some(held) = held {
            ignore_unknown(self.node.remove_network(&held).await)?;
        }
        Err(format!("the requested subnet {any} is larger than the subnets that the cluster allocates, such as \
             {free}. Specify an exact subnet, or request a smaller size").into())
    }

    fn check_offers(&self) -> Result<(), String> {
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        pools.values_mut().for_each(|asked| asked.offers.retain(|at| at.elapsed() < OFFERED_FOR));
        let count: usize = pools.values().map(|asked| asked.offers.len()).sum();
        let first = pools.iter().find(|(_, asked)| !asked.offers.is_empty());
        let Some((pool, _)) = first.filter(|_| count >= MAX_OFFERS) else { return Ok(()) };
        let told = format!(
            "Docker rejected every subnet that netnode proposed, such as {pool}, because they overlap a \
             route or a name server of this host. A VPN is a common cause. Specify a subnet with `--subnet`, \
             or use `--ipam-driver null`"
        );
        pools.values_mut().for_each(|asked| asked.offers.clear());
        Err(told)
    }

    /// Whether netnode chose one of these subnets without knowing for which network.
    pub(crate) fn has_chosen(&self, subnets: &[String]) -> bool {
        let pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        subnets.iter().filter_map(|subnet| pools.get(subnet)).any(|asked| asked.held.is_some())
    }

    async fn hold(&self, name: String, ipv6: bool) -> Result<Network, CallError> {
        let wish = CreateNetwork {
            name,
            driver: "overlay".to_owned(),
            ipv6,
            attachable: true,
            labels: [(LABEL.to_owned(), "yes".to_owned())].into(),
            or_existing: true,
            ..CreateNetwork::default()
        };
        Ok(self.node.create_network(&wish).await?)
    }

    /// A name for a network that holds a subnet, which no other has now.
    pub(crate) async fn provisional(&self, taken: &[Network]) -> Result<String, CallError> {
        let own = &self.own().await?.id;
        let start = format!("{PROVISIONAL}{}-", own.get(..8).unwrap_or(own));
        let is_free = |name: &String| !taken.iter().any(|network| network.name == *name);
        let mut names = (0..=taken.len()).map(|number| format!("{start}{number}"));
        Ok(names.find(is_free).unwrap_or(start))
    }

    /// Adds what was said of its subnets to a network that is about to be created.
    pub(crate) fn with_ranges(&self, mut wish: CreateNetwork) -> CreateNetwork {
        let pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        for asked in wish.subnets.iter().filter_map(|subnet| pools.get(subnet)) {
            if !asked.range.is_empty() {
                wish.ip_ranges.push(asked.range.clone());
            }
            if wish.name.is_empty() {
                wish.name.clone_from(&asked.name);
            }
        }
        wish
    }

    /// Lets go of a subnet: its network is about to be created, or never will be.
    pub(crate) async fn give_up_pool(&self, pool: &str) {
        let asked = self.pools.lock().unwrap_or_else(PoisonError::into_inner).remove(pool);
        let Some(held) = asked.and_then(|asked| asked.held) else { return };
        if let Err(error) = self.node.remove_network(&held).await {
            tracing::debug!(pool, %error, "failed to release a reserved subnet; retrying");
        }
    }

    pub(crate) async fn request_address(
        &self,
        asked: &protocol::OfAddress,
    ) -> Result<String, CallError> {
        let pool: IpNet = asked
            .pool_id
            .parse()
            .map_err(|_| format!("{:?} is not a subnet that netnode allocated", asked.pool_id))?;
        let with_length = |address: &str| format!("{}/{}", bare(address), pool.prefix_len());
        let mac = text(&asked.options, MAC_ADDRESS);
        // The engine asks for the gateway as soon as it has accepted a subnet.
        if let Some(accepted) =
            self.pools.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&asked.pool_id)
        {
            accepted.offers.clear();
        }
        if asked.is_gateway() && asked.address.is_empty() {
            let all = self.node.networks().await?;
            let network = with_subnet(&all, std::slice::from_ref(&asked.pool_id));
            let subnets = network.into_iter().flat_map(|network| &network.subnets);
            let own = subnets
                .filter(|subnet| subnet.subnet == asked.pool_id)
                .find_map(|subnet| subnet.gateway.clone());
            // `hosts` begins with the network's own address for IPv6.
            let mut hosts = pool.hosts().filter(|host| *host != pool.network());
            let first = || hosts.next().map(|first| first.to_string());
            return Ok(own.or_else(first).map(|gateway| with_length(&gateway)).unwrap_or_default());
        }
        if asked.is_gateway() || mac.is_empty() {
            // Gateways and auxiliary addresses are part of the network, and are in use as long as that is there.
            return Ok(with_length(&asked.address));
        }
        let network = self.with_pool(&asked.pool_id).await?;
        self.reserve(&network, pool, mac, &asked.address).await
    }

    /// The network of a subnet. A new one may have no name in the cluster yet.
    async fn with_pool(&self, pool: &str) -> Result<Network, CallError> {
        let subnets = [pool.to_owned()];
        if let Some(network) = with_subnet(&self.node.networks().await?, &subnets) {
            return Ok(network.clone());
        }
        let stored = self.state.now().networks;
        let mut new = stored
            .iter()
            .filter(|(_, known)| known.wish.subnets.iter().any(|subnet| subnet == pool));
        if let Some((id, _)) = new.next() {
            // The cluster's network may be gone while the engine still has its own: it is made anew.
            self.state.change(|all| all.networks.get_mut(id).map(|known| known.network.take()))?;
            self.settle(id).await?;
        }
        let all = self.node.networks().await?;
        let gone = || {
            format!(
                "no network in the cluster has the subnet {pool}; remove the Docker network and create it again"
            )
        };
        Ok(with_subnet(&all, &subnets).cloned().ok_or_else(gone)?)
    }

    /// Reserves an address, and those of the other subnets with it: the engine asks for them next.
    async fn reserve(
        &self,
        network: &Network,
        pool: IpNet,
        mac: &str,
        address: &str,
    ) -> Result<String, CallError> {
        let key = reservation(&network.id, mac);
        let named = |addresses: Vec<String>| AttachEndpoint {
            network: network.id.clone(),
            name: format!("docker-{}", mac.replace(':', "")),
            addresses,
            mac: Some(mac.to_owned()),
            netns: HOST.to_owned(),
            key: Some(key.clone()),
            hand_over: true,
            ..AttachEndpoint::default()
        };
        let wanted: Vec<String> = [address]
            .into_iter()
            .filter(|address| !address.is_empty())
            .map(str::to_owned)
            .collect();
        let endpoint = self.node.attach_endpoint(&named(wanted.clone())).await?;
        if let Some(own) = of_pool(&endpoint, pool, address) {
            return Ok(own);
        }
        // The second subnet's address is named, too: both at once.
        let others = endpoint.addresses.iter().map(|own| bare(own).to_owned());
        let others = others.filter(|own| own.parse().is_ok_and(|own: IpAddr| !pool.contains(&own)));
        let all = others.chain(wanted).collect();
        ignore_unknown(self.node.remove_endpoint(&key).await)?;
        let endpoint = self.node.attach_endpoint(&named(all)).await?;
        let own = of_pool(&endpoint, pool, address);
        Ok(own.ok_or_else(|| {
            format!("network {} does not allocate addresses from {pool}", network.name)
        })?)
    }

    /// Gives an address back that no endpoint of the engine took over.
    pub(crate) async fn release_address(
        &self,
        asked: &protocol::OfAddress,
    ) -> Result<(), CallError> {
        for endpoint in self.node.endpoints().await? {
            let has = endpoint.addresses.iter().any(|own| bare(own) == bare(&asked.address));
            if let Some(key) = endpoint.key.filter(|key| has && key.starts_with(RESERVED)) {
                ignore_unknown(self.node.remove_endpoint(&key).await)?;
            }
        }
        Ok(())
    }
}

/// The subnet of a family.
fn subnet_of(network: &Network, v6: bool) -> Result<String, CallError> {
    let mut own = network.subnets.iter().map(|subnet| &subnet.subnet);
    let found = own.find(|subnet| subnet.contains(':') == v6).cloned();
    let family = if v6 { "IPv6" } else { "IPv4" };
    Ok(found.ok_or_else(|| format!("network {} has no {family} subnet", network.name))?)
}

/// The endpoint's address in a subnet, if it is the one that was asked for, or none was.
fn of_pool(endpoint: &Endpoint, pool: IpNet, address: &str) -> Option<String> {
    let is_it = |own: &&String| {
        let inside = bare(own).parse().is_ok_and(|own: IpAddr| pool.contains(&own));
        inside && (address.is_empty() || bare(own) == address)
    };
    endpoint.addresses.iter().find(is_it).cloned()
}
