//! The host routes that a node advertises, so that other nodes can avoid them when allocating subnets from a
//! pool.

use alloc::{collections::BTreeSet, vec::Vec};
use core::cmp::Reverse;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Pool, Record};

/// Maximum number of routes that a node publishes. Beyond it, the largest networks are kept.
pub const MAX_ROUTES: usize = 256;
/// Limits the routes that one host advertises to a quarter of a subnet pool, which is the pool's size shifted right by
/// this value. Some nodes never allocate a subnet that an advertised route covers, so one host could otherwise exhaust
/// the pool.
const MAX_POOL_COVERAGE_SHIFT: u32 = 2;

/// The destinations in one host's routing table. Other nodes avoid allocating subnets that overlap them, because
/// containers on such a subnet could not reach those destinations from that host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesRecord {
    /// Non-overlapping route destinations.
    pub routes: Vec<IpNet>,
}

/// The reason why a record of routes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoutesError {
    /// There are more than [`MAX_ROUTES`] routes.
    #[error("too many routes: {0} (maximum {MAX_ROUTES})")]
    TooMany(usize),
}

impl RoutesRecord {
    /// Selects the host routes to advertise. For each subnet pool, the routes that overlap it are taken narrowest
    /// first, until they cover a quarter of the pool. Wide routes, such as those of VPNs, don't show which subnets are
    /// in use.
    pub fn new(routes: impl IntoIterator<Item = IpNet>, pools: &[Pool]) -> Self {
        let routes = routes.into_iter().map(|route| (Reverse(route.prefix_len()), route));
        let routes: BTreeSet<(Reverse<u8>, IpNet)> = routes.collect();
        let mut advertised = Vec::new();
        for pool in pools {
            let mut room = pool.count() >> MAX_POOL_COVERAGE_SHIFT;
            for (_, route) in &routes {
                let Some(touched) = pool.touched_by(route) else { continue };
                if let Some(left) = room.checked_sub(touched.end() - touched.start() + 1) {
                    room = left;
                    advertised.push(*route);
                }
            }
        }
        let mut routes = IpNet::aggregate(&advertised);
        routes.sort_by_key(|route| (route.prefix_len(), *route));
        routes.truncate(MAX_ROUTES);
        Self { routes }
    }
}

impl Record for RoutesRecord {
    type Error = RoutesError;

    fn check(&self) -> Result<(), RoutesError> {
        let count = self.routes.len();
        if count > MAX_ROUTES { Err(RoutesError::TooMany(count)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, string::ToString, vec};

    use super::*;
    use crate::records::{RecordError, decode, encode};

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn only_host_routes_that_overlap_a_subnet_pool_are_advertised() {
        let pools = ["10.0.0.0/8/20".parse().unwrap(), "fd00:1::/48/64".parse().unwrap()];
        let all = ["192.0.2.0/24", "10.1.2.0/24", "10.1.0.0/16", "fd00:1:0:7::/64", "fe80::/64"];
        let record = RoutesRecord::new(all.map(net), &pools);
        let advertised: Vec<_> = record.routes.iter().map(ToString::to_string).collect();
        assert_eq!(advertised, ["10.1.0.0/16", "fd00:1:0:7::/64"]);
        assert_eq!(decode(&encode(&record)), Ok(record));
    }

    #[test]
    fn one_hosts_advertised_routes_never_cover_a_whole_pool() {
        let pools = ["10.0.0.0/8/20".parse().unwrap(), "fd00:1::/48/64".parse().unwrap()];
        let advertised = |all: &[&str]| {
            let record = RoutesRecord::new(all.iter().map(|route| net(route)), &pools);
            record.routes.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let vpn = ["0.0.0.0/1", "128.0.0.0/1", "::/1", "8000::/1", "0.0.0.0/2", "10.0.0.0/8"];
        assert_eq!(advertised(&vpn), [""; 0]);
        assert_eq!(advertised(&["10.0.0.0/9", "10.128.0.0/9", "10.7.0.0/16"]), ["10.7.0.0/16"]);
        let quarters = ["10.0.0.0/10", "10.64.0.0/10", "10.128.0.0/10", "10.192.0.0/10"];
        assert_eq!(advertised(&quarters), ["10.0.0.0/10"]);
    }

    #[test]
    fn host_with_too_many_routes_advertises_only_the_widest() {
        let pools = ["10.0.0.0/8/20".parse().unwrap()];
        // Every second subnet, so that no two can be aggregated.
        let many = (0..=MAX_ROUTES).map(|n| net(&format!("10.{}.{}.0/24", n / 128, n % 128 * 2)));
        let record = RoutesRecord::new(many.chain([net("10.99.0.0/16")]), &pools);
        assert_eq!(record.routes.len(), MAX_ROUTES);
        assert_eq!(record.routes.first(), Some(&net("10.99.0.0/16")));
        let over = RoutesRecord { routes: vec![net("10.0.0.0/24"); MAX_ROUTES + 1] };
        let error = RoutesError::TooMany(MAX_ROUTES + 1);
        assert_eq!(decode::<RoutesRecord>(&encode(&over)), Err(RecordError::Routes(error)));
    }
}
