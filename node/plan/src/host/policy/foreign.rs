//! Keeps our networks working alongside the routing rules of other software.
//!
//! A rule before the main table, as VPNs install, also captures packets for our links. Rules for our subnets
//! and the routing mesh are therefore placed just before the first foreign rule. Their priority can't be
//! fixed, because `ip rule add` and wg-quick insert new rules before all others.
//!
//! A rule that matches a host address as the source is duplicated for the mark on replies from ports
//! published at that address.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::IpAddr;

use ipnet::IpNet;

use super::{MAIN_TABLE, PRIORITY, Rule};
use crate::{
    host::{
        firewall::{Uplinks, mark},
        policy::HostSetup,
    },
    records::Family,
};

/// The local table (`RT_TABLE_LOCAL`).
const LOCAL_TABLE: u32 = 255;
/// Priority of the kernel's rule for the main table.
const MAIN_PRIORITY: u32 = 32_766;
/// The number of consecutive priorities that the routing mesh rules occupy.
const MESH_RULE_COUNT: u32 = 3;
/// The lowest bit of [`mark::UPLINK_NUMBER`].
const UPLINK_SHIFT: u32 = mark::UPLINK_NUMBER.trailing_zeros();

/// A routing rule installed by other software, which looks up a table or rejects packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignRule {
    /// IP version of the packets.
    pub family: Family,
    /// Rules with lower priorities come first.
    pub priority: u32,
    /// The source prefix to match.
    pub from: Option<IpNet>,
    /// The destination prefix to match.
    pub to: Option<IpNet>,
    /// Whether the rule has additional selectors, such as a mark or a user.
    pub is_selective: bool,
    /// Whether the action is `prohibit`, `unreachable` or `blackhole` instead of a table lookup.
    pub refuses: bool,
    /// The routing table to look up.
    pub table: u32,
    /// Ignores routes with a prefix of up to this length (`suppress_prefixlength`).
    pub suppress: Option<u8>,
}

impl ForeignRule {
    /// A rule for all packets.
    pub fn new(family: Family, priority: u32, table: u32) -> Self {
        Self {
            family,
            priority,
            from: None,
            to: None,
            is_selective: false,
            refuses: false,
            table,
            suppress: None,
        }
    }

    /// Whether this `prohibit`, `unreachable` or `blackhole` rule blocks clients from reaching containers. If not, the
    /// rule is assumed to be a kill switch for the host's own packets, as VPNs install.
    fn bans_clients(&self, setup: &HostSetup, ours: &BTreeSet<IpNet>) -> bool {
        let is_ours = |net: IpNet| ours.iter().any(|own| own.contains(&net) || net.contains(own));
        let is_hosts = |net| setup.addresses.iter().any(|own| IpNet::from(own.addr()) == net);
        let from_others = self.from.is_some_and(|from| !is_hosts(from) && !ours.contains(&from));
        self.to.map_or(from_others, is_ours)
    }

    fn is_catch_all(&self) -> bool {
        self.from.is_none() && self.to.is_none() && !self.is_selective
    }
}

/// The routing adjustments that foreign rules require. Empty on a host without foreign rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// Priority of the first rule of the routing mesh, in place of [`PRIORITY`].
    pub mesh: BTreeMap<Family, u32>,
    /// The IP versions in which another program's rule has the same priority as the routing mesh's rules. No `goto`
    /// rule may then skip the mesh rules, because it would skip the other program's rule too.
    pub shares_priority: BTreeSet<Family>,
    /// The rules for our subnets, followed by the rules for packet marks.
    pub rules: Vec<Rule>,
}

/// The routing rules and packet marks that keep netnode's networks working alongside other programs' routing rules, and
/// the conflicts with those rules that netnode can't resolve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fit {
    /// The routing rules to install.
    pub routing: Routing,
    /// The packet marks that the rules in `routing` match.
    pub uplinks: Uplinks,
    /// Other programs' catch-all rules whose priority number is too low for netnode's rules to fit before them. Each is
    /// paired with the lowest priority that would leave enough room.
    pub too_early: Vec<(ForeignRule, u32)>,
    /// Other programs' rules that block clients from reaching containers, and that netnode's rules would bypass.
    /// netnode adds no rules for the IP version of such a rule.
    pub bans: Vec<ForeignRule>,
    /// Host addresses that have source-based routing rules but got no packet mark, because all marks are in use.
    pub unmarked: Vec<IpAddr>,
}

impl Fit {
    /// Computes the rules for a host on which our links have the subnets `ours`.
    pub fn new(setup: &HostSetup, ours: &BTreeSet<IpNet>) -> Self {
        let mut fit = Self::default();
        let families: BTreeSet<Family> = ours.iter().map(|net| Family::of(net.addr())).collect();
        for family in families {
            fit.add_family_rules(setup, ours, family);
        }
        let Routing { mesh, shares_priority, .. } = &mut fit.routing;
        let sharing = setup
            .rules
            .iter()
            .filter(|it| it.priority == *mesh.get(&it.family).unwrap_or(&PRIORITY));
        shares_priority.extend(sharing.map(|it| it.family));
        let Uplinks { marks, ours: subnets, direct } = &mut fit.uplinks;
        if !marks.is_empty() {
            let nets = setup.addresses.iter().filter(|net| net.prefix_len() < net.max_prefix_len());
            direct.extend(
                nets.filter(|net| !marks.keys().any(|at| net.contains(at))).map(IpNet::trunc),
            );
            subnets.clone_from(ours);
        }
        fit
    }

    fn add_family_rules(&mut self, setup: &HostSetup, ours: &BTreeSet<IpNet>, family: Family) {
        let all = || setup.rules.iter().filter(|rule| rule.family == family);
        // Place netnode's rules after the rule for the kernel's `local` table, because that table delivers packets for
        // the gateway addresses on netnode's bridges.
        let local = all().find(|rule| rule.table == LOCAL_TABLE && rule.is_catch_all());
        let local = local.map_or(0, |rule| rule.priority);
        let lowest = local.saturating_add(1);
        let between = |rule: &&ForeignRule| {
            rule.table != LOCAL_TABLE && (local..MAIN_PRIORITY).contains(&rule.priority)
        };
        let (refusing, theirs): (Vec<_>, Vec<_>) = all().filter(between).partition(|r| r.refuses);
        let Some(first) = theirs.first().map(|rule| rule.priority) else { return };
        if let Some(ban) =
            refusing.iter().find(|r| r.priority >= first && r.bans_clients(setup, ours))
        {
            return self.bans.push((*ban).clone());
        }
        self.routing
            .mesh
            .insert(family, first.saturating_sub(MESH_RULE_COUNT).max(lowest).min(PRIORITY));
        let priority = first.saturating_sub(1).max(lowest);
        let subnets = ours.iter().filter(|net| Family::of(net.addr()) == family);
        let to = |net: &IpNet| Rule { to: Some(*net), ..Rule::new(family, priority, MAIN_TABLE) };
        self.routing.rules.extend(subnets.map(to));
        let free = lowest.saturating_add(MESH_RULE_COUNT);
        let early = theirs.iter().filter(|rule| rule.priority < free && rule.is_catch_all());
        self.too_early.extend(early.map(|rule| ((*rule).clone(), free)));
        self.duplicate_source_rules(setup, &theirs, priority.saturating_add(1));
        if self.uplinks.marks.keys().any(|at| Family::of(*at) == family) {
            // Let marked replies use the main table's specific routes first. Ignore its default route, and the two /1
            // routes with which VPNs emulate a default route.
            let main = Rule { suppress: Some(1), ..Rule::new(family, priority, MAIN_TABLE) };
            self.routing.rules.push(Rule {
                mark: mark::UPLINK,
                mask: !mark::UPLINK_NUMBER,
                ..main
            });
        }
    }

    /// For each host address that other programs' `ip rule from` rules match, allocates a packet mark and copies those
    /// rules to match the mark instead. The copies have priority `lowest` or later. Addresses that match the same rules
    /// share a mark.
    fn duplicate_source_rules(&mut self, setup: &HostSetup, theirs: &[&ForeignRule], lowest: u32) {
        let mut known: BTreeMap<Vec<Rule>, u32> = BTreeMap::new();
        let mut free =
            (0..=mark::UPLINK_NUMBER >> UPLINK_SHIFT).map(|nth| mark::UPLINK | nth << UPLINK_SHIFT);
        for address in setup.addresses.iter().map(IpNet::addr) {
            let matching = theirs.iter().filter(|rule| {
                !rule.is_selective && rule.from.is_some_and(|from| from.contains(&address))
            });
            let rules = matching.map(|rule| Rule {
                to: rule.to,
                suppress: rule.suppress,
                ..Rule::new(rule.family, rule.priority.max(lowest), rule.table)
            });
            let rules: Vec<Rule> = rules.collect();
            if rules.is_empty() {
                continue;
            }
            let Some(mark) = known.get(&rules).copied().or_else(|| free.next()) else {
                self.unmarked.push(address);
                continue;
            };
            self.uplinks.marks.insert(address, mark);
            known.insert(rules, mark);
        }
        for (rules, mark) in known {
            let marked = rules.into_iter().map(|rule| Rule { mark, mask: u32::MAX, ..rule });
            self.routing.rules.extend(marked);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use super::*;

    fn fit(addresses: u32, rules: Vec<ForeignRule>) -> Fit {
        let addresses = (1..=addresses).map(|n| format!("192.0.2.{n}/24").parse().unwrap());
        let setup = HostSetup { addresses: addresses.collect(), rules, ..HostSetup::default() };
        Fit::new(&setup, &["10.1.0.0/24".parse().unwrap()].into())
    }

    fn all(priority: u32, table: u32) -> ForeignRule {
        ForeignRule::new(Family::V4, priority, table)
    }

    #[test]
    fn netnode_ip_rules_come_after_the_local_table_and_before_other_programs_rules() {
        assert_eq!(
            fit(1, vec![all(0, LOCAL_TABLE), all(MAIN_PRIORITY, MAIN_TABLE)]),
            Fit::default()
        );
        // On a host with VRFs, the rule for the `local` table comes after other programs' rules, so netnode needs no
        // extra rules.
        assert_eq!(fit(1, vec![all(1000, 0), all(32_765, LOCAL_TABLE)]), Fit::default());
        for (local, theirs, expected) in [
            (0, 5270, (5267, 5269, 0)),
            (0, 32_765, (PRIORITY, 32_764, 0)),
            (0, 4, (1, 3, 0)),
            (0, 0, (1, 1, 1)),
            (100, 102, (101, 101, 1)),
        ] {
            let Fit { routing, too_early, .. } =
                fit(1, vec![all(local, LOCAL_TABLE), all(theirs, 52)]);
            assert_eq!(
                (routing.mesh[&Family::V4], routing.rules[0].priority, too_early.len()),
                expected
            );
        }
    }

    #[test]
    fn netnode_ip_rules_never_bypass_another_programs_reject_rule() {
        for (priority, from, bans) in
            [(200, "10.81.0.0/24", 1), (50, "10.81.0.0/24", 0), (200, "192.0.2.1/32", 0)]
        {
            let ban = ForeignRule { from: from.parse().ok(), refuses: true, ..all(priority, 0) };
            let fit = fit(1, vec![all(100, 7), ban]);
            assert_eq!((fit.bans.len(), fit.routing.rules.len()), (bans, 1 - bans));
        }
    }

    #[test]
    fn host_addresses_with_the_same_source_routing_rules_share_one_of_at_most_32_fwmarks() {
        let from = |net: &str, table| ForeignRule { from: net.parse().ok(), ..all(100, table) };
        let shared = fit(40, vec![from("192.0.2.0/24", 7), from("10.1.0.0/24", 8)]);
        assert_eq!((shared.uplinks.marks.len(), shared.routing.rules.len()), (40, 3));
        assert!(shared.routing.rules.iter().any(|rule| rule.suppress == Some(1)));
        let each = fit(33, (1..=33).map(|n| from(&format!("192.0.2.{n}/32"), n)).collect());
        assert_eq!(each.uplinks.marks.values().collect::<BTreeSet<_>>().len(), 32);
        assert_eq!(each.unmarked, [IpAddr::from([192, 0, 2, 33])]);
    }
}
