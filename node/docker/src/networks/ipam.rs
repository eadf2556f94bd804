//! Allocates addresses for the IPAM driver. An address is reserved by creating an endpoint that a container later takes
//! over.

use std::{collections::BTreeSet, net::IpAddr};

use futures_util::future::join_all;
use ipnet::IpNet;
use netnode_api::{
    compose::Pin,
    endpoints::{AttachEndpoint, Endpoint},
    networks::Network,
};
use netnode_lifecycle::{
    docker::{find_by_subnet, strip_prefix_len, text, with_subnet},
    pools,
    stored::{Role, StoredNetwork},
};

use crate::{
    env::Env,
    error::{Result, if_found, ignore_not_found},
    keys::{RESERVATION_PREFIX, attach_request, reservation_key},
    networks::{
        pins::{self, Requester},
        registry::Registry,
        same_subnet,
    },
    protocol::{AddressRequest, CreateEndpoint, MAC_ADDRESS},
};

pub(crate) async fn request_address(
    env: &Env,
    registry: &Registry,
    request: &AddressRequest,
) -> Result<String> {
    let pool: IpNet = pools::subnet_in(&request.pool_id)
        .parse()
        .map_err(|_| format!("{:?} is not a subnet that netnode allocated", request.pool_id))?;
    let with_length =
        |address: &str| format!("{}/{}", strip_prefix_len(address), pool.prefix_len());
    let mac = text(&request.options, MAC_ADDRESS);
    // Mark the offered subnet as accepted, because Docker requests addresses only from a subnet that it has accepted.
    // Its first request, for the gateway, follows immediately.
    let subnet = pool.to_string();
    registry.pools.accept_pool(&subnet);
    if request.is_gateway() && request.address.is_empty() {
        let all = env.node.networks().await?;
        let name = registry.expected_name(&subnet);
        let network = find_by_subnet(&all, std::slice::from_ref(&subnet), name.as_deref());
        let subnets = network.into_iter().flat_map(|network| &network.subnets);
        let own =
            subnets.filter(|it| it.subnet == subnet).find_map(|subnet| subnet.gateway.clone());
        // For IPv6, `hosts()` begins with the subnet's network address, so skip that address.
        let mut hosts = pool.hosts().filter(|host| *host != pool.network());
        let first = || hosts.next().map(|first| first.to_string());
        return Ok(own.or_else(first).map_or_default(|gateway| with_length(&gateway)));
    }
    if request.is_gateway() || mac.is_empty() {
        // Return a gateway or auxiliary address without reserving it, because the network definition already reserves
        // it.
        return Ok(with_length(&request.address));
    }
    let reserved = match &networks_of_pool(env, registry, &request.pool_id).await?[..] {
        [network] => reserve(env, network, pool, mac, &request.address).await,
        several => reserve_in_each(env, several, pool, mac, &request.address).await,
    };
    if reserved.is_err() {
        cancel_reservations(env, mac).await;
    }
    reserved
}

/// Removes the reservations that `CreateEndpoint` has not taken over, and explains an error that a shared pool ID may
/// have caused.
pub(crate) async fn finish_endpoint<T>(
    env: &Env,
    request: &CreateEndpoint,
    created: Result<T>,
) -> Result<T> {
    let stored = env.state.networks();
    let known = stored.networks.get(&request.network_id);
    let shared = known.and_then(|known| {
        let (pool_id, _, other) = pools::rivals(&stored, known).next()?;
        Some(([known.name()?, other.name()?], pool_id))
    });
    if created.is_err() || shared.is_some() {
        cancel_reservations(env, &request.interface.mac_address).await;
    }
    created.map_err(|error| match shared {
        Some((names, pool_id)) => same_subnet::explain(&error, &names, &pool_id).into(),
        None => error,
    })
}

/// Removes the reservations of the container with this MAC address. Their addresses would otherwise stay in use during
/// its next start, because [`release_address`] ignores most of them.
async fn cancel_reservations(env: &Env, mac: &str) {
    // Errors are ignored, because a reservation that remains is removed as an orphan.
    for endpoint in env.node.endpoints().await.unwrap_or_default() {
        let own = reservation_key(&endpoint.network, mac);
        if endpoint.key.as_ref() == Some(&own) {
            let _ = env.node.remove_endpoint(&own).await;
        }
    }
}

/// Reserves an address for a container that may be on any of these networks, because they share a pool ID. If no address
/// suits all of them, the first network that has one decides, and `CreateEndpoint` reports a wrong guess.
async fn reserve_in_each(
    env: &Env,
    networks: &[Network],
    pool: IpNet,
    mac: &str,
    requested: &str,
) -> Result<String> {
    let (projects, mut results) = (env.node.projects().await?, Vec::new());
    for network in networks {
        let result = reserve(env, network, pool, mac, requested).await;
        if let Ok(address) = result.as_deref().map(strip_prefix_len)
            && requested.is_empty()
        {
            let is_pinned = |other: &Network| {
                let pins = projects.own_pins().filter(|it| it.network == other.id);
                pins.flat_map(Pin::addresses).any(|it| address.parse() == Ok(it))
            };
            let mut is_free = true;
            for other in networks.iter().filter(|it| it.id != network.id) {
                is_free = is_free
                    && !is_pinned(other)
                    && reserve_address(env, other, pool, mac, address, &BTreeSet::new())
                        .await
                        .is_ok();
            }
            if is_free {
                return result;
            }
        }
        results.push(result);
    }
    let rank = |it: &Result<String>| {
        it.as_deref().map_or(2, |it| u8::from(strip_prefix_len(it) != requested))
    };
    let names: Vec<_> = networks.iter().map(|it| it.name.as_str()).collect();
    let best = results.into_iter().min_by_key(rank).ok_or_else(|| format!(
        "no network in the cluster has the subnet {pool}; remove the Docker network and create it again"
    ))?;
    Ok(best.map_err(|error| same_subnet::explain(&error, &names, &pool.to_string()))?)
}

async fn reserve(
    env: &Env,
    network: &Network,
    pool: IpNet,
    mac: &str,
    requested: &str,
) -> Result<String> {
    let (required, preferred) = apply_pins(env, network, pool, requested).await?;
    reserve_address(env, network, pool, mac, required, &preferred).await
}

/// Returns the address that the container must get, which may be empty, and the pinned addresses that it should get if
/// they are free. Docker accepts another address than it has asked for, so a service can have further containers.
async fn apply_pins<'a>(
    env: &Env,
    network: &Network,
    pool: IpNet,
    requested: &'a str,
) -> Result<(&'a str, BTreeSet<IpAddr>)> {
    let unpinned = (requested, BTreeSet::new());
    let Ok(address) = requested.parse() else { return Ok(unpinned) };
    let projects = env.node.projects().await?;
    let mut own =
        projects.own_pins().filter(|it| it.network == network.id && !it.chosen.is_empty());
    let Some(pin) = own.find(|it| it.chosen.contains(&address) || it.fixed.contains(&address))
    else {
        return Ok(unpinned);
    };
    match (pins::requester(env, pin, pool, address).await, pin.chosen.contains(&address)) {
        (Requester::Service, true) => Ok(("", pin.chosen.clone())),
        (Requester::Service, false) => Ok((requested, pin.chosen.clone())),
        (Requester::OneOff, true) => Ok(("", BTreeSet::new())),
        (Requester::Other, true) => Err(format!(
            "address {address} is pinned to service {} of project {}; choose another address",
            pin.service, pin.project
        )
        .into()),
        (Requester::OneOff | Requester::Other, false) => Ok(unpinned),
    }
}

/// Returns the cluster networks that may have this pool ID, beginning with those that this host has used. A new network
/// may have to be registered first.
async fn networks_of_pool(env: &Env, registry: &Registry, pool_id: &str) -> Result<Vec<Network>> {
    let registered = || -> Vec<_> {
        let stored = env.state.networks();
        let mut all = pools::networks_with(&stored, pool_id);
        all.sort_by_key(|(_, known)| known.role == Role::Mirror);
        all.into_iter()
            .filter_map(|(id, it)| Some((id.clone(), it.cluster_id()?.clone())))
            .collect()
    };
    // If only some of the networks with this pool ID are admitted, `CreateEndpoint` refuses the others.
    if registered().is_empty() {
        let stored = env.state.networks();
        let all = pools::networks_with(&stored, pool_id).into_iter();
        let attempts = join_all(all.map(|(id, _)| registry.register(env, id))).await;
        if_found(attempts.into_iter().reduce(Result::or).transpose())?;
    }
    let (linked, mut all) = (registered(), env.node.networks().await?);
    let Some((id, first)) = linked.first() else {
        // The network's record was lost with the state file.
        return Ok(with_subnet(&all, &[pools::subnet_in(pool_id)]).into_iter().cloned().collect());
    };
    if linked.iter().all(|(_, network)| all.iter().all(|it| *network != it.id)) {
        // Recreate the cluster network if it was removed while the Docker network remained.
        registry.register_again(env, id, first).await?;
        all = env.node.networks().await?;
    }
    let linked = registered();
    let position = |it: &Network| linked.iter().position(|(_, network)| *network == it.id);
    all.retain(|it| position(it).is_some());
    all.sort_by_key(position);
    Ok(all)
}

/// Reserves an address in `pool` by creating a placeholder endpoint. That endpoint also gets an address in each of the
/// network's other subnets, which Docker requests next.
async fn reserve_address(
    env: &Env,
    network: &Network,
    pool: IpNet,
    mac: &str,
    address: &str,
    preferred: &BTreeSet<IpAddr>,
) -> Result<String> {
    let key = reservation_key(&network.id, mac);
    let named = |addresses| {
        let name = format!("docker-{}", mac.replace(':', ""));
        AttachEndpoint { name, addresses, ..attach_request(&network.id, &key, mac) }
    };
    let wanted: Vec<String> =
        [address].into_iter().filter(|address| !address.is_empty()).map(str::to_owned).collect();
    let first = wanted.iter().cloned().chain(preferred.iter().map(IpAddr::to_string)).collect();
    let endpoint = env.node.attach_endpoint(&named(first)).await?;
    if let Some(own) = address_in_pool(&endpoint, pool, address) {
        return Ok(own);
    }
    // The placeholder endpoint from the request for the first subnet got a different address in this subnet than Docker
    // asks for. Recreate the endpoint with the requested address, keeping its other addresses.
    let others = endpoint.addresses().map(|own| own.addr()).filter(|own| !pool.contains(own));
    let all = others.map(|own| own.to_string()).chain(wanted).collect();
    ignore_not_found(env.node.remove_endpoint(&key).await)?;
    let endpoint = env.node.attach_endpoint(&named(all)).await?;
    let own = address_in_pool(&endpoint, pool, address);
    Ok(own.ok_or_else(|| {
        format!("network {} does not allocate addresses from {pool}", network.name)
    })?)
}

/// Releases a reserved address that no Docker endpoint has taken over.
pub(crate) async fn release_address(env: &Env, request: &AddressRequest) -> Result<()> {
    let stored = env.state.networks();
    let networks = pools::networks_with(&stored, &request.pool_id);
    if networks.iter().any(|(_, known)| is_reused_at_once(known, request)) {
        return Ok(());
    }
    // Another network with the same subnet may have reserved the same address.
    let is_own = |network: &str| {
        networks.is_empty()
            || networks.iter().any(|(_, it)| it.cluster_id().is_some_and(|id| **id == *network))
    };
    for endpoint in env.node.endpoints().await?.into_iter().filter(|it| is_own(&it.network)) {
        let has = endpoint
            .addresses
            .iter()
            .any(|own| strip_prefix_len(own) == strip_prefix_len(&request.address));
        if let Some(key) = endpoint.key.filter(|key| has && key.starts_with(RESERVATION_PREFIX)) {
            ignore_not_found(env.node.remove_endpoint(&key).await)?;
        }
    }
    Ok(())
}

/// Whether this is an automatic address on a network of `netdbctl compose`. Docker releases an address after it has
/// deleted the endpoint, so the reservation may already be another container's. See [`cancel_reservations`].
fn is_reused_at_once(known: &StoredNetwork, request: &AddressRequest) -> bool {
    let Ok(address) = strip_prefix_len(&request.address).parse::<IpAddr>() else { return false };
    let Ok(pool) = pools::subnet_in(&request.pool_id).parse::<IpNet>() else { return false };
    let all = known.settings.ip_ranges.iter().chain(&known.settings.subnets);
    let mut all = all.filter_map(|it| it.parse::<IpNet>().ok());
    known.has_project() && all.find(|it| pool.contains(it)).is_some_and(|it| it.contains(&address))
}

/// The endpoint's address in `pool`, provided that it equals `address` or `address` is empty.
fn address_in_pool(endpoint: &Endpoint, pool: IpNet, address: &str) -> Option<String> {
    let mut inside = endpoint.addresses().filter(|own| pool.contains(&own.addr()));
    let found = inside.find(|own| address.is_empty() || address.parse() == Ok(own.addr()))?;
    Some(found.to_string())
}

#[cfg(test)]
mod tests {
    use netnode_api::compose::PROJECT_LABEL;

    use super::*;

    #[tokio::test]
    async fn on_a_project_network_only_a_fixed_address_releases_a_reservation() {
        let (_folder, config) = crate::tests::host();
        let (env, mut known) = (Env::new(config), StoredNetwork::default());
        known.settings.labels.insert(PROJECT_LABEL.into(), "shop".into());
        known.settings.subnets =
            vec!["10.0.0.0/24".into(), "10.0.1.0/24".into(), "fd00::/64".into()];
        known.settings.ip_ranges = vec!["10.0.0.128/25".into()];
        env.state.change(|all| all.docker.networks.insert("d2".into(), known.clone())).unwrap();
        for (pool, address, is_released) in [
            ("10.0.0.0/24", "10.0.0.2", true),
            ("10.0.0.0/24", "10.0.0.130", false),
            ("10.0.1.0/24", "10.0.1.2", false),
            ("fd00::/64", "fd00::2", false),
        ] {
            let request = AddressRequest {
                pool_id: pool.into(),
                address: address.into(),
                ..AddressRequest::default()
            };
            // No daemon is listening, so an attempt to remove a reservation fails.
            assert_eq!(release_address(&env, &request).await.is_err(), is_released, "{address}");
        }
    }
}
