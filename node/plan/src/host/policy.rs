//! Policy routing, which sends marked routing mesh replies over the mesh link regardless of the host's other
//! routes.
//!
//! Each entry node has a rule for its mark, and a routing table with the same number as the mark, whose only route
//! leads to that node. In a large cluster, other packets skip these rules. The table [`TABLE`] has a dummy gateway
//! on the mesh link. It discards the replies for unknown nodes and, for IPv4, satisfies the reverse path lookup of
//! `rp_filter`.
//!
//! A `netdev` chain could select the node without any rules. But such a chain needs Linux 5.16, and before Linux 6.16
//! it keeps a saved ruleset from loading while the link doesn't exist.
//!
//! Our rules and routes are identified by their protocol field, and others are never modified. `foreign.rs`
//! orders our rules relative to those of other software.

mod foreign;
mod setup;
#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

pub use foreign::{Fit, ForeignRule, Routing};
pub use setup::HostSetup;

use crate::{
    host::{
        firewall::mark,
        links::{Route, SeenLink},
    },
    records::{Family, LinkName, Mac},
};

/// The number of netnode's routing table, which is "nn" in ASCII.
pub const TABLE: u32 = 0x6e6e;
/// The default priority of our first rule. It precedes the main table (32766), and rules that other software
/// puts just before that table. A lower value is used if foreign rules come earlier.
pub const PRIORITY: u32 = 30_077;

/// The routing mesh has one `ip rule` for each peer node. With up to this many nodes, unmarked packets traverse all
/// those rules. With more nodes, a `goto` rule skips them.
const MAX_UNSKIPPED_NODES: usize = 16;

/// The main table (`RT_TABLE_MAIN`).
const MAIN_TABLE: u32 = 254;

/// The dummy next hops of the routes in netnode's own routing table. They are link-local addresses, which are valid on
/// every link and are never forwarded.
const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 1);
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x4d, 1);
/// The locally administered MAC address that the dummy next hops resolve to.
const GATEWAY_MAC: Mac = Mac([0x02, 0x4e, 0x4e, 0, 0, 0x4d]);

/// The desired policy routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The output interface of the routes. It needs the entries of [`Policy::neighbours`].
    pub link: LinkName,
    /// The IP versions in use.
    pub families: BTreeSet<Family>,
    /// The addresses of the other nodes on the link, by node number and IP version.
    pub nodes: BTreeMap<(u32, Family), IpAddr>,
}

/// A policy routing rule (`ip rule`) that netnode manages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// IP version of the packets.
    pub family: Family,
    /// Rules with lower priorities come first.
    pub priority: u32,
    /// The mark that packets must have.
    pub mark: u32,
    /// The bits of the mark that are compared.
    pub mask: u32,
    /// The input interface.
    pub from: Option<LinkName>,
    /// The routing table that is looked up.
    pub table: u32,
    /// The destination prefix to match.
    pub to: Option<IpNet>,
    /// Ignores routes with a prefix of up to this length (`suppress_prefixlength`).
    pub suppress: Option<u8>,
    /// If set, this is a `goto` rule, which looks up no table. Packets that don't match the rule jump to the rule with
    /// this priority.
    pub others_go_to: Option<u32>,
}

impl Rule {
    /// A rule for all packets.
    pub fn new(family: Family, priority: u32, table: u32) -> Self {
        Self {
            family,
            priority,
            mark: 0,
            mask: 0,
            from: None,
            table,
            to: None,
            suppress: None,
            others_go_to: None,
        }
    }
}

/// A route outside of the main table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableRoute {
    /// The routing table's number.
    pub table: u32,
    /// The output interface.
    pub link: LinkName,
    /// The destination, next hop and metric.
    pub route: Route,
}

/// The routing rules and routes of netnode that were read from the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The installed rules. The kernel allows duplicates.
    pub rules: Vec<Rule>,
    /// netnode's rules that the kernel lists before another program's rule of the same priority.
    pub ahead: BTreeSet<Rule>,
    /// The installed routes.
    pub routes: BTreeSet<TableRoute>,
}

/// A change to the kernel's policy routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyChange {
    /// Adds a rule.
    AddRule(Rule),
    /// Removes one instance of a rule.
    RemoveRule(Rule),
    /// Adds a route.
    PutRoute(TableRoute),
    /// Removes a route.
    RemoveRoute(TableRoute),
}

impl Policy {
    /// The static neighbour entries that the mesh link needs, which resolve the dummy next hops to a MAC address.
    pub fn neighbours(&self) -> BTreeMap<IpAddr, Mac> {
        self.families.iter().map(|family| (gateway(*family), GATEWAY_MAC)).collect()
    }

    fn rules(&self, routing: &Routing) -> Vec<Rule> {
        let rule = |family, nth, mark, from, table| {
            let priority = routing.mesh.get(&family).unwrap_or(&PRIORITY).saturating_add(nth);
            Rule { mark, mask: mark::KIND, from, ..Rule::new(family, priority, table) }
        };
        let mut rules = Vec::new();
        for &family in &self.families {
            let unknown = rule(family, 1, mark::BACK, None, TABLE);
            let marks = self
                .nodes
                .keys()
                .filter(|(_, of)| *of == family)
                .map(|(node, _)| mark::reply(*node));
            if marks.clone().count() > MAX_UNSKIPPED_NODES
                && !routing.shares_priority.contains(&family)
            {
                rules.push(Rule {
                    others_go_to: Some(unknown.priority),
                    ..rule(family, 0, mark::BACK, None, 0)
                });
            }
            rules.extend(
                marks.map(|mark| Rule { mask: u32::MAX, ..rule(family, 0, mark, None, mark) }),
            );
            rules.push(unknown);
        }
        if self.families.contains(&Family::V4) {
            // For a packet that arrives over the routing mesh, the kernel does a route lookup and an `rp_filter`
            // lookup, both with the same mark. These two rules send the lookups to different tables. They match on the
            // input interface, which is the mesh link only in the route lookup.
            let link = Some(self.link.clone());
            rules.push(rule(Family::V4, 1, mark::CAME, link, MAIN_TABLE));
            rules.push(rule(Family::V4, 2, mark::CAME, None, TABLE));
        }
        rules
    }

    fn routes(&self) -> BTreeSet<TableRoute> {
        let dummies = self.families.iter().map(|of| (TABLE, gateway(*of)));
        let nodes = self.nodes.iter().map(|((node, _), at)| (mark::reply(*node), *at));
        let route = |(table, via)| {
            Some(TableRoute { table, link: self.link.clone(), route: Route::default_over(via)? })
        };
        dummies.chain(nodes).filter_map(route).collect()
    }
}

fn gateway(family: Family) -> IpAddr {
    match family {
        Family::V4 => GATEWAY_V4.into(),
        Family::V6 => GATEWAY_V6.into(),
    }
}

/// Returns the changes from the observed to the desired state. Mesh rules and routes are omitted until our
/// mesh link exists and is up, because the kernel would reject the routes.
pub fn plan(
    wanted: Option<&Policy>,
    routing: &Routing,
    seen: &Seen,
    links: &BTreeMap<LinkName, SeenLink>,
) -> Vec<PolicyChange> {
    let is_there = |policy: &&Policy| {
        links.get(&policy.link).is_some_and(|link| link.mark.is_some() && link.up)
    };
    let wanted = wanted.filter(is_there);
    let mut left = wanted.map_or_default(|policy| policy.rules(routing));
    left.extend(routing.rules.iter().cloned());
    let routes = wanted.map_or_default(Policy::routes);
    let mut stale = seen.rules.clone();
    stale.retain(|rule| match left.iter().position(|wanted| wanted == rule) {
        Some(at) => {
            left.remove(at);
            false
        }
        None => true,
    });
    // Add routes before the rules that select them, and remove routes after those rules.
    let mut changes: Vec<PolicyChange> =
        routes.difference(&seen.routes).cloned().map(PolicyChange::PutRoute).collect();
    changes.extend(left.into_iter().map(PolicyChange::AddRule));
    changes.extend(stale.into_iter().map(PolicyChange::RemoveRule));
    // If netnode has copied another program's rule, the copy must come after the original, because that program's `ip
    // rule del` removes the first match. To move the copy back, add it again and then remove its first instance.
    for copy in
        seen.ahead.iter().filter(|rule| rule.mask == u32::MAX && routing.rules.contains(rule))
    {
        changes
            .extend([PolicyChange::AddRule(copy.clone()), PolicyChange::RemoveRule(copy.clone())]);
    }
    changes.extend(seen.routes.difference(&routes).cloned().map(PolicyChange::RemoveRoute));
    changes
}

impl Seen {
    /// Applies a change as the kernel would. Returns `None` if the kernel would reject it.
    #[must_use]
    pub fn apply(
        &mut self,
        change: &PolicyChange,
        links: &BTreeMap<LinkName, SeenLink>,
    ) -> Option<()> {
        match change {
            PolicyChange::AddRule(rule) => self.rules.push(rule.clone()),
            PolicyChange::RemoveRule(rule) => {
                let at = self.rules.iter().position(|there| there == rule)?;
                self.rules.remove(at);
                self.ahead.remove(rule);
            }
            PolicyChange::PutRoute(entry) => {
                links.get(&entry.link).filter(|link| link.up)?;
                self.routes.insert(entry.clone());
            }
            PolicyChange::RemoveRoute(entry) => self.routes.remove(entry).then_some(())?,
        }
        Some(())
    }
}
