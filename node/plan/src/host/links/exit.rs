//! Decides which traffic leaves a container through a link, and plans the routes for it.
//!
//! Docker gives its containers a default route, which a VPN sidecar replaces or guards. A second default route would
//! lead past that VPN. netnode's gateway link in such a container therefore carries only what Docker's gateway can't.
//!
//! The additional routing tables never hold a default route. The `ip` command in Alpine images lists the IPv6 routes of
//! all tables, and a VPN's script would mistake that route for the container's gateway.

use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Link, Route};

/// The table for replies from the addresses of a gateway link.
pub const REPLY_TABLE: u32 = 0x6e70;
/// The routing table that holds a marker route for each default route that netnode has installed in a Docker container.
/// It is never used for routing. A marker without its default route tells netnode, even after a restart, that the
/// container removed the route.
pub const RECORD_TABLE: u32 = 0x6e71;

/// The metric of our IPv6 default route in a container that also has Docker's gateway. It is above the 1024 of routes
/// that Docker or a VPN adds, so those routes take precedence.
const METRIC_V6_BESIDE_GATEWAY: u32 = 2048;

/// The outbound traffic that a link carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// Only replies, because the container has another gateway.
    Replies,
    /// All IPv6 traffic, because the container's other gateway has no IPv6. For IPv4, only replies.
    Ipv6,
    /// All traffic.
    #[default]
    All,
}

impl Exit {
    /// Whether the link carries all traffic.
    pub fn is_all(&self) -> bool {
        *self == Self::All
    }

    /// Whether the container may open connections from this address of the link.
    pub fn allows_connections(self, from: IpAddr) -> bool {
        self == Self::All || (self == Self::Ipv6 && from.is_ipv6())
    }

    /// Adds the routes that the link needs for this kind of outbound traffic. `defaults` are the default routes that
    /// the link would have if it carried all traffic.
    pub fn add_routes(self, link: &mut Link, defaults: impl IntoIterator<Item = Route>) {
        for route in defaults {
            if self == Self::All {
                link.routes.insert(route);
            } else if self.allows_connections(route.to.addr()) {
                link.routes.insert(Route { metric: METRIC_V6_BESIDE_GATEWAY, ..route });
            } else {
                let halves = route.to.subnets(1).into_iter().flatten();
                link.table_routes.extend(halves.map(|to| (REPLY_TABLE, Route::new(to, route.via))));
            }
        }
    }
}

impl Link {
    /// Adds a marker route for each default route of the link. The reconciler then installs each default route only
    /// once, and doesn't restore it if the container removes it.
    pub fn record_default_routes(&mut self) {
        self.table_routes.extend(self.routes.iter().filter_map(Route::record));
    }
}

impl Route {
    /// If this is a default route, returns the marker route in [`RECORD_TABLE`] that records its installation.
    pub fn record(&self) -> Option<(u32, Self)> {
        let to = self.to.addr().into();
        (self.to.prefix_len() == 0).then_some((RECORD_TABLE, Self { to, ..*self }))
    }
}
