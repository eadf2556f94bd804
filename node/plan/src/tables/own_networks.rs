//! Creates the record of a host-local network, checking that its name and subnets are free on this host.

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;

use crate::{
    numbers::spaces::{NoRoom, check_room},
    records::{NetworkId, NetworkRecord, Pool},
    tables::{
        catalog::{Catalog, Overlap},
        host_nets::{COMMON_SUBNETS, HostNets, OwnLan},
        request::{NetworkRequest, RequestError},
    },
};

/// The subnet pools for host-local networks, and the host's existing networks to avoid.
#[derive(Clone, Debug)]
pub struct SubnetPools {
    /// The IPv4 pool.
    pub v4: Pool,
    /// The IPv6 pool.
    pub v6: Pool,
    /// The host's own networks and routes.
    pub host: HostNets,
}

/// The reason why a network can't be created on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalError {
    /// The request is invalid.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A host-local or cluster network already has this name.
    #[error("network {name} already exists (ID {id})")]
    Exists {
        /// The requested name.
        name: Name,
        /// The existing network with that name.
        id: NetworkId,
    },
    /// A subnet overlaps another network.
    #[error(transparent)]
    Overlaps(#[from] Overlap),
    /// A subnet overlaps a network that the host is connected to.
    #[error(transparent)]
    OwnLan(#[from] OwnLan),
    /// A subnet has no address left for endpoints.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// No subnet of the pool is free.
    #[error("no free subnet is left in {0} on this host; specify a subnet with --subnet")]
    NoSubnet(IpNet),
}

/// Builds the record of a new host-local network, allocating missing subnets from `pools`. With `ipv6`, the
/// network gets an IPv6 subnet even if the request lists none.
///
/// # Errors
/// See [`LocalError`].
pub fn record(
    mut request: NetworkRequest,
    ipv6: bool,
    pools: &SubnetPools,
    catalog: &Catalog,
    created_us: u64,
) -> Result<NetworkRecord, LocalError> {
    let name = request.name.clone();
    if let Some(id) = catalog.find_name_conflict(&name, None) {
        return Err(LocalError::Exists { name, id });
    }
    if request.is_addressed() {
        let (wants_v4, wants_v6) =
            (request.subnets.is_empty(), ipv6 && !request.names_subnet(true));
        for pool in [(pools.v4, wants_v4), (pools.v6, wants_v6)]
            .into_iter()
            .filter_map(|(pool, wanted)| wanted.then_some(pool))
        {
            let free_subnet = free_subnet(&pool, &pools.host, catalog);
            request.subnets.push(free_subnet.ok_or(LocalError::NoSubnet(pool.base()))?);
        }
    }
    let record = request.into_record(created_us)?;
    record.subnets.iter().try_for_each(check_room)?;
    catalog.check_overlaps(&record)?;
    pools.host.check(&record, false)?;
    Ok(record)
}

/// The first unused subnet of a pool, preferring subnets that no host route covers.
pub fn free_subnet(pool: &Pool, host: &HostNets, catalog: &Catalog) -> Option<IpNet> {
    let subnets = catalog.iter().flat_map(|(_, listed)| &listed.record.subnets);
    let taken = subnets.map(|subnet| subnet.prefix).chain(host.lans());
    let choices = pool.choices(taken, host.routes.iter().copied().chain(COMMON_SUBNETS));
    pool.subnet(*choices.first()?)
}

#[cfg(test)]
mod tests {
    use alloc::{string::ToString, vec::Vec};

    use super::*;
    use crate::{
        records::{Driver, LinkName},
        tables::catalog::Scope,
    };

    fn request(name: &str, driver: Driver, subnets: &[&str]) -> NetworkRequest {
        let scope = Some(Scope::Local);
        let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
        let parent = (driver == Driver::Macvlan).then(|| ("parent".into(), "eth0".into()));
        let options = parent.into_iter().collect();
        let plain = NetworkRequest::new(Name::new(name).unwrap(), driver);
        NetworkRequest { scope, subnets, options, ..plain }
    }

    fn pools(lans: &[&str]) -> SubnetPools {
        let on = |net: &&str| (LinkName::new("eth0").unwrap(), net.parse().unwrap());
        let addresses = lans.iter().map(on).collect();
        SubnetPools {
            v4: Pool::new("172.16.0.0/12".parse().unwrap(), 20).unwrap(),
            v6: Pool::new("fd00:1::/48".parse().unwrap(), 64).unwrap(),
            host: HostNets { addresses, ..HostNets::default() },
        }
    }

    #[test]
    fn automatic_subnets_avoid_used_subnets_and_host_routes() {
        let pools = pools(&["172.16.0.0/16", "172.17.0.0/16", "10.0.0.0/8"]);
        let none = Catalog::default();
        let first = record(request("one", Driver::Bridge, &[]), true, &pools, &none, 1).unwrap();
        let prefixes = |record: &NetworkRecord| -> Vec<_> {
            record.subnets.iter().map(|subnet| subnet.prefix.to_string()).collect()
        };
        assert_eq!(prefixes(&first), ["172.18.0.0/20", "fd00:1::/64"]);
        let catalog = Catalog::new([], [(NetworkId([1; 16]), first)]);
        let next = record(request("two", Driver::Bridge, &[]), true, &pools, &catalog, 2).unwrap();
        assert_eq!(prefixes(&next), ["172.18.16.0/20", "fd00:1:0:1::/64"]);
        // Broad VPN routes don't exhaust the pool, but the narrower route is avoided.
        let routes = ["128.0.0.0/1", "172.16.0.0/12", "172.18.0.0/16"];
        let mut vpn = pools.clone();
        vpn.host.routes = routes.iter().map(|route| route.parse().unwrap()).collect();
        let next = record(request("two", Driver::Bridge, &[]), false, &vpn, &catalog, 2).unwrap();
        assert_eq!(prefixes(&next), ["172.19.0.0/20"]);
        let all = self::pools(&["172.0.0.1/8"]);
        let outcome = record(request("two", Driver::Bridge, &[]), false, &all, &catalog, 2);
        let outcome = outcome.unwrap_err().to_string();
        assert_eq!(
            outcome,
            "no free subnet is left in 172.16.0.0/12 on this host; specify a subnet with --subnet"
        );
    }

    #[test]
    fn duplicate_name_or_overlapping_subnet_is_rejected() {
        let (none, pools) = (Catalog::default(), pools(&["192.0.2.1/24"]));
        let one = request("one", Driver::Bridge, &["10.1.0.0/24"]);
        let one = record(one, false, &pools, &none, 1).unwrap();
        let shared = NetworkRecord { name: Name::new("web").unwrap(), ..one.clone() };
        let id = NetworkId([7; 16]);
        let catalog = Catalog::new([(id, shared)], [(NetworkId([1; 16]), one)]);
        let outcome = |name, driver, subnet| {
            let wanted = request(name, driver, &[subnet]);
            record(wanted, false, &pools, &catalog, 2).map(drop).map_err(|e| e.to_string())
        };
        assert!(
            outcome("web", Driver::Bridge, "10.2.0.0/24").unwrap_err().contains(&id.to_string())
        );
        assert_eq!(
            outcome("two", Driver::Bridge, "10.1.0.0/16"),
            Err("subnet 10.1.0.0/16 overlaps 10.1.0.0/24 of network one".into())
        );
        assert_eq!(outcome("two", Driver::Bridge, "10.2.0.0/24"), Ok(()));
        assert_eq!(
            outcome("two", Driver::Bridge, "192.0.2.0/25"),
            Err("subnet 192.0.2.0/25 overlaps 192.0.2.1/24 on this host's interface eth0 and would make that network \
                 unreachable"
                .into())
        );
        assert_eq!(outcome("two", Driver::Macvlan, "10.1.0.0/24"), Ok(()));
    }
}
