//! Policy routing of a host: replies that are marked for the routing mesh leave by its link, whatever the host's
//! other routes say.
//!
//! For each IP version, a rule sends them to a routing table of ours. Its only route leads over the link to a gateway
//! that doesn't exist. Frames for it leave with a hardware address that nobody has, and a chain of the packet filter
//! writes the right one over it. Two more rules answer `rp_filter`, which only IPv4 has, when it asks by which link
//! the source of a packet is reached.
//!
//! Our rules and routes are known by their protocol; those of others are never touched. `foreign.rs` fits ours in
//! with them.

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
    collect::CollectSmall,
    host::{
        firewall::mark,
        links::{Route, SeenLink},
    },
    records::{Family, LinkName, Mac},
};

/// Number of our routing table: "nn".
pub const TABLE: u32 = 0x6e6e;
/// Priority of the first of our rules, which the others follow: before the main table (32766), and before rules that
/// others put right in front of it. It is lower where others have earlier ones.
pub const PRIORITY: u32 = 30_077;

/// The main table (`RT_TABLE_MAIN`).
const MAIN: u32 = 254;

/// Gateways of our routes. Link-local addresses exist on every link, and are never forwarded.
const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 1);
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x4d, 1);
/// Hardware address of the gateways, locally administered.
const GATEWAY: Mac = Mac([0x02, 0x4e, 0x4e, 0, 0, 0x4d]);

/// The wanted policy routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The link that the routes lead over. It needs the entries of [`Policy::neighbours`].
    pub link: LinkName,
    /// The IP versions in use.
    pub families: BTreeSet<Family>,
}

/// A routing rule of ours.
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
    /// The destinations that it is for.
    pub to: Option<IpNet>,
    /// Routes with a prefix of up to this length don't count.
    pub suppress: Option<u8>,
}

impl Rule {
    /// A rule for all packets.
    pub fn new(family: Family, priority: u32, table: u32) -> Self {
        Self { family, priority, mark: 0, mask: 0, from: None, table, to: None, suppress: None }
    }
}

/// A route outside of the main table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableRoute {
    /// The table.
    pub table: u32,
    /// The link.
    pub link: LinkName,
    /// The route.
    pub route: Route,
}

/// Our present rules and routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Rules; the kernel accepts the same one several times.
    pub rules: Vec<Rule>,
    /// Those that a rule of others with the same priority follows.
    pub ahead: BTreeSet<Rule>,
    /// Routes.
    pub routes: BTreeSet<TableRoute>,
}

/// A step towards the wanted state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyChange {
    /// Adds a rule.
    AddRule(Rule),
    /// Removes a rule once.
    RemoveRule(Rule),
    /// Adds a route.
    PutRoute(TableRoute),
    /// Removes a route.
    RemoveRoute(TableRoute),
}

impl Policy {
    /// Neighbour entries that the link needs: the hardware address of the gateways.
    pub fn neighbours(&self) -> BTreeMap<IpAddr, Mac> {
        self.families.iter().map(|family| (gateway(*family), GATEWAY)).collect_small()
    }

    fn rules(&self, routing: &Routing) -> Vec<Rule> {
        let rule = |family, nth, mark, from, table| {
            let priority = routing.mesh.get(&family).unwrap_or(&PRIORITY).saturating_add(nth);
            Rule { mark, mask: mark::KIND, from, ..Rule::new(family, priority, table) }
        };
        let back = |family| rule(family, 0, mark::BACK, None, TABLE);
        let mut rules: Vec<Rule> = self.families.iter().copied().map(back).collect();
        if self.families.contains(&Family::V4) {
            // The packet itself has the same mark, but comes by the link; the lookup of `rp_filter` does not.
            let link = Some(self.link.clone());
            rules.push(rule(Family::V4, 1, mark::CAME, link, MAIN));
            rules.push(rule(Family::V4, 2, mark::CAME, None, TABLE));
        }
        rules
    }

    fn routes(&self) -> BTreeSet<TableRoute> {
        let routes = self.families.iter().filter_map(|of| Route::default_over(gateway(*of)));
        routes
            .map(|route| TableRoute { table: TABLE, link: self.link.clone(), route })
            .collect_small()
    }
}

fn gateway(family: Family) -> IpAddr {
    match family {
        Family::V4 => GATEWAY_V4.into(),
        Family::V6 => GATEWAY_V6.into(),
    }
}

/// The steps to take, given the host's links. After them, another comparison gives none. The mesh has nothing before its
/// link exists, is ours and is up: the kernel accepts no route before that.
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
    let mut left = wanted.map(|policy| policy.rules(routing)).unwrap_or_default();
    left.extend(routing.rules.iter().cloned());
    let routes = wanted.map(Policy::routes).unwrap_or_default();
    let mut stale = seen.rules.clone();
    stale.retain(|rule| match left.iter().position(|wanted| wanted == rule) {
        Some(at) => {
            left.remove(at);
            false
        }
        None => true,
    });
    // Routes are added before the rules that lead to them, and removed after those.
    let mut changes: Vec<PolicyChange> =
        routes.difference(&seen.routes).cloned().map(PolicyChange::PutRoute).collect();
    changes.extend(left.into_iter().map(PolicyChange::AddRule));
    changes.extend(stale.into_iter().map(PolicyChange::RemoveRule));
    // `ip rule del` takes the first match, which must not be our copy of the rule that is meant. So does our removal.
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
    /// Applies a step as the kernel would; `None` if the kernel would refuse.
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
