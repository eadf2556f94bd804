//! Builds the default routes of sandboxes, with metrics that let them coexist with other default routes.

use alloc::collections::{BTreeMap, BTreeSet};
use core::net::IpAddr;

use ipnet::IpNet;

use super::{Attached, Route};
use crate::records::NetworkRecord;

/// The metric of our IPv4 default route in Docker containers. Docker adds a default route without a metric
/// whenever the container joins a Docker network, and fails if such a route exists. With this metric,
/// Docker's route takes precedence and ours is the fallback.
const METRIC_V4_IN_DOCKER: u32 = 512;
/// The metric of our IPv6 default route. It is below 1024, the default metric of the sandbox's own routes, because IPv6
/// splits traffic between routes with equal metrics. IPv4 needs no lower metric, because the newest of its equal routes
/// gets all traffic.
const METRIC_V6: u32 = 512;

impl Route {
    /// Creates a route with the kernel's default metric set explicitly, so that it compares equal to the same route
    /// read from the kernel.
    pub fn new(to: IpNet, via: Option<IpAddr>) -> Self {
        Self { to, via, metric: if to.addr().is_ipv4() { 0 } else { 1024 } }
    }

    /// The default route over a gateway.
    pub fn default_over(gateway: IpAddr) -> Option<Self> {
        // A prefix length of 0 is valid in both families.
        Some(Self::new(IpNet::new(gateway, 0).ok()?.trunc(), Some(gateway)))
    }
}

/// Returns one default route per IP version, through the gateway of the endpoint's first subnet of that version.
pub fn default_routes(
    network: &NetworkRecord,
    addresses: &[IpNet],
    attached: &Attached,
) -> BTreeSet<Route> {
    let mut routes: BTreeMap<bool, Route> = BTreeMap::new();
    for subnet in &network.subnets {
        let within = addresses.iter().any(|net| subnet.prefix.contains(&net.addr()));
        let Some(gateway) = subnet.gateway.filter(|_| within) else { continue };
        if let Some(mut route) = Route::default_over(gateway) {
            route.metric = match gateway {
                IpAddr::V6(_) => METRIC_V6,
                IpAddr::V4(_) if attached.beside_docker => METRIC_V4_IN_DOCKER,
                IpAddr::V4(_) => 0,
            };
            routes.entry(gateway.is_ipv4()).or_insert(route);
        }
    }
    routes.into_values().collect()
}
