//! The catalogue of cluster and host-local networks, which resolves conflicts over names, VNIs and subnets.
//!
//! The older network wins on every node. The other network reports the conflict, and remains usable by ID if
//! it lost only its name.
//!
//! Cluster networks take precedence over host-local networks, so that a cluster network's name means the same
//! on every host.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
pub use netnode_values::Scope;

pub use crate::tables::conflicts::FindError;
use crate::{
    cow_map::CowMap,
    numbers::spaces::{FIRST_VNI, SpaceId},
    records::{Direction, GATEWAY, INGRESS, NetworkId, NetworkRecord, StoredRule, number_in},
    tables::conflicts::{self, Claims, find_id, lower_case},
};

/// A resource that only one network can hold.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Claim {
    /// The network's name.
    #[strum(to_string = "the name {0}")]
    Name(Name),
    /// The VXLAN network identifier, by which hosts tell the packets of networks apart.
    #[strum(to_string = "VNI {0}")]
    Vni(u32),
    /// The subnet of a macvlan network. All macvlans are assumed to share one physical LAN, because the name of a
    /// parent interface doesn't show which LAN it is on.
    #[strum(to_string = "addresses in {0}")]
    Subnet(IpNet),
}

impl conflicts::Claim for Claim {
    type Key = Self;

    fn place(&self) -> Self {
        match self {
            Self::Subnet(_) => Self::Subnet(IpNet::default()),
            Self::Name(name) => Self::Name(lower_case(name)),
            Self::Vni(_) => self.clone(),
        }
    }

    fn clashes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Subnet(one), Self::Subnet(other)) => one.contains(other) || other.contains(one),
            _ => self == other,
        }
    }
}

/// A name, VNI or subnet that a network can't use because an older network already has it.
pub type Conflict = conflicts::Conflict<Claim, NetworkId>;

/// A network in the catalogue, with its conflicts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Whether the network is cluster-wide or host-local.
    pub scope: Scope,
    /// The network's definition.
    pub record: NetworkRecord,
    /// The names, VNIs and subnets that this network can't use, because older networks already have them.
    pub conflicts: Vec<Conflict>,
}

impl Listed {
    /// Converts IP addresses to the allocator's representation, which is a subnet and an offset within it. Addresses
    /// outside the network's subnets are skipped.
    pub fn numbers(
        &self,
        id: NetworkId,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> BTreeSet<(SpaceId, u128)> {
        let number_of = |address| {
            let subnets = self.record.spaces(id);
            subnets.filter_map(move |(space, it)| Some((space, number_in(&it.prefix, address)?)))
        };
        addresses.into_iter().flat_map(number_of).collect()
    }
}

/// Two networks would have overlapping subnets on one LAN or in one host's routing table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("subnet {subnet} overlaps {other} of network {name}")]
pub struct Overlap {
    /// The subnet of the new network.
    pub subnet: IpNet,
    /// The subnet of the existing network.
    pub other: IpNet,
    /// The name of the existing network.
    pub name: Name,
}

/// The error for a network whose VNI or subnet already belongs to an older network. Using both networks would mix their
/// packets or addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("network {name} conflicts with network {holder}, which already uses {claim}; {}", self.remedy())]
pub struct Displaced {
    /// The ID of the losing network.
    pub id: NetworkId,
    /// The name of the losing network.
    pub name: Name,
    /// The contested VNI or subnet.
    pub claim: Claim,
    /// The name of the winning network.
    pub holder: Name,
}

impl Claim {
    /// Whether a conflict over this resource is resolved automatically, which is true only for automatically allocated
    /// VNIs: the newer network gets another VNI. A VNI below the automatic range was chosen by the user and is kept,
    /// and subnets are never renumbered.
    pub fn is_replaceable(&self) -> bool {
        matches!(self, Self::Vni(vni) if *vni >= FIRST_VNI)
    }
}

impl Displaced {
    fn remedy(&self) -> String {
        if self.claim.is_replaceable() {
            return "a new VNI is allocated automatically within 30 seconds after the hosts have synchronised".into();
        }
        format!(
            "move the containers of {} to another network, then run `netdbctl network rm {}`",
            self.name,
            self.id.short()
        )
    }
}

/// All networks, by ID. Cloning takes a few microseconds regardless of their number.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    networks: CowMap<NetworkId, Listed>,
    rules: CowMap<StoredRule, ()>,
    /// The index of the names, VNIs and subnets that networks use. In a conflict, a cluster network wins over a
    /// host-local network, and otherwise the older network wins.
    claims: Claims<Claim, (Scope, u64), NetworkId>,
}

impl Catalog {
    /// Builds a catalogue from cluster networks and host-local networks, in any order.
    pub fn new(
        rows: impl IntoIterator<Item = (NetworkId, NetworkRecord)>,
        own: impl IntoIterator<Item = (NetworkId, NetworkRecord)>,
    ) -> Self {
        let mut catalog = Self::default();
        let of = |scope| move |(id, record)| (id, (scope, record));
        let rows = rows.into_iter().map(of(Scope::Cluster));
        for (id, row) in own.into_iter().map(of(Scope::Local)).chain(rows) {
            catalog.handle_row(id, Some(row));
        }
        catalog
    }

    /// Inserts or replaces a network, or removes it if `row` is `None`. Only the affected networks are
    /// recomputed.
    pub fn handle_row(&mut self, id: NetworkId, row: Option<(Scope, NetworkRecord)>) {
        let before = self.get(id).map_or_default(|listed| claims(&listed.record));
        let now = row.as_ref().map(|(scope, record)| ((*scope, record.created_us), claims(record)));
        let others = self.claims.replace(id, &before, now);
        match row {
            Some((scope, record)) => self.put(id, scope, record),
            None => drop(self.networks.remove(&id)),
        }
        for other in others {
            if let Some(Listed { scope, record, .. }) = self.get(other).cloned() {
                self.put(other, scope, record);
            }
        }
    }

    fn put(&mut self, id: NetworkId, scope: Scope, record: NetworkRecord) {
        let conflicts = self.claims.conflicts(Some(id), claims(&record));
        self.networks.insert(id, Listed { scope, record, conflicts });
    }

    /// The networks that were added, removed or changed since the snapshot `before`, with their old and new
    /// values. A network that was removed and restored unchanged is included.
    pub fn changes_since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (NetworkId, Option<&'a Listed>, Option<&'a Listed>)> {
        let changes = self.networks.changes_since(&before.networks).into_iter();
        changes.map(|(id, old, new)| (*id, old, new))
    }

    /// Iterates over all networks in order of ID.
    pub fn iter(&self) -> impl Iterator<Item = (NetworkId, &Listed)> {
        self.networks.iter().map(|(id, listed)| (*id, listed))
    }

    /// Looks up a network by its full ID.
    pub fn get(&self, id: NetworkId) -> Option<&Listed> {
        self.networks.get(&id)
    }

    /// The network that holds a name, VNI or subnet.
    pub fn holder(&self, claim: &Claim) -> Option<NetworkId> {
        self.claims.holder(claim)
    }

    /// The networks whose name equals `name` when case is ignored, oldest first. Each of them can still be looked up by
    /// its exact name.
    pub fn called_like(&self, name: &Name) -> impl Iterator<Item = (NetworkId, &Listed)> + use<'_> {
        let all = self.claims.claimants_with_same_key(&Claim::Name(name.clone()));
        all.filter_map(|id| Some((id, self.get(id)?)))
    }

    /// Finds an existing network whose name conflicts with a new name, ignoring case as DNS does. For
    /// netnode's built-in networks, only an exact match conflicts.
    pub fn find_name_conflict(&self, name: &Name, scope: Option<Scope>) -> Option<NetworkId> {
        let is_netnodes = [INGRESS, GATEWAY].contains(&name.as_str());
        let all = self.called_like(name).filter(|(_, it)| scope.is_none_or(|of| of == it.scope));
        let all = all.map(|(id, listed)| (listed.record.name != *name, id));
        let all = all.filter(|(is_other, _)| !(is_netnodes && *is_other));
        all.min_by_key(|(is_other, _)| *is_other).map(|(_, id)| id)
    }

    /// Returns the conflict if the network has lost its VNI or a subnet to another network. Name conflicts
    /// are ignored.
    pub fn displaced(&self, id: NetworkId) -> Option<Displaced> {
        let Listed { record, conflicts, .. } = self.get(id)?;
        let lost = conflicts.iter().find(|lost| !matches!(lost.claim, Claim::Name(_)))?;
        let holder = self.get(lost.with)?.record.name.clone();
        Some(Displaced { id, name: record.name.clone(), claim: lost.claim.clone(), holder })
    }

    /// Adds or removes a policy rule.
    pub fn handle_rule(&mut self, rule: StoredRule, exists: bool) {
        if exists {
            self.rules.insert(rule, ());
        } else {
            self.rules.remove(&rule);
        }
    }

    /// Replaces all policy rules. Unchanged rules stay shared with earlier snapshots.
    pub fn set_rules(&mut self, mut rules: BTreeSet<StoredRule>) {
        let gone: Vec<_> = self.rules.keys().filter(|it| !rules.remove(it)).cloned().collect();
        for rule in gone {
            self.rules.remove(&rule);
        }
        self.rules.extend(rules.into_iter().map(|rule| (rule, ())));
    }

    /// The policy rules of a network, ordered by subject.
    pub fn rules(&self, network: NetworkId) -> impl Iterator<Item = &StoredRule> {
        self.rules_from(network, "")
    }

    /// Whether any network is isolated or has stored policy rules.
    pub fn has_policies(&self) -> bool {
        self.iter()
            .any(|(id, it)| it.record.options.is_isolated() || self.rules(id).next().is_some())
    }

    /// The policy rules for one service or endpoint.
    pub fn rules_for(
        &self,
        network: NetworkId,
        subject: &str,
    ) -> impl Iterator<Item = &StoredRule> {
        self.rules_from(network, subject).take_while(move |rule| rule.subject == subject)
    }

    fn rules_from(&self, network: NetworkId, subject: &str) -> impl Iterator<Item = &StoredRule> {
        let first = StoredRule {
            network,
            subject: subject.into(),
            direction: Direction::Ingress,
            rule: String::new(),
        };
        self.rules
            .from_key(&first)
            .map(|(rule, ())| rule)
            .take_while(move |rule| rule.network == network)
    }

    /// The networks whose policy rules differ from those in `before`.
    pub fn rules_changed_since(&self, before: &Self) -> BTreeSet<NetworkId> {
        self.rules.changes_since(&before.rules).into_iter().map(|(rule, ..)| rule.network).collect()
    }

    /// Checks a new network's subnets against existing networks. Macvlans share the physical LAN, and bridges
    /// and routed overlays share the host's routing table. Other overlays are isolated and may overlap.
    ///
    /// # Errors
    /// Returns the first overlap.
    pub fn check_overlaps(&self, record: &NetworkRecord) -> Result<(), Overlap> {
        let meets = |other: &NetworkRecord| {
            (record.has_host_gateway() && other.has_host_gateway())
                || (record.driver.is_on_wire() && other.driver.is_on_wire())
        };
        let others = self.iter().map(|(_, listed)| &listed.record);
        for there in others.filter(|there| meets(there)) {
            for other in &there.subnets {
                if let Some(subnet) = record.subnets.iter().find(|subnet| subnet.overlaps(other)) {
                    let (subnet, other) = (subnet.prefix, other.prefix);
                    return Err(Overlap { subnet, other, name: there.name.clone() });
                }
            }
        }
        Ok(())
    }

    /// Finds a network by name, or else by an ID prefix of at least
    /// [`MIN_ID_DIGITS`](crate::tables::conflicts::MIN_ID_DIGITS).
    ///
    /// # Errors
    /// No network matches, or the prefix is ambiguous.
    pub fn find(&self, text: &str) -> Result<NetworkId, FindError> {
        let by_name = Name::new(text).ok().and_then(|name| self.holder(&Claim::Name(name)));
        // API clients pass the full ID, which needs no scan.
        let by_id = || text.parse().ok().filter(|id| self.get(*id).is_some());
        by_name
            .or_else(by_id)
            .map_or_else(|| find_id("network", self.iter().map(|(id, _)| id), text), Ok)
    }
}

fn claims(record: &NetworkRecord) -> Vec<Claim> {
    core::iter::once(Claim::Name(record.name.clone())).chain(claimed_numbers(record)).collect()
}

/// The VNI and subnets that a network claims.
pub fn claimed_numbers(record: &NetworkRecord) -> BTreeSet<Claim> {
    let on_wire = record.subnets.iter().filter(|_| record.driver.is_on_wire());
    let subnets = on_wire.map(|subnet| Claim::Subnet(subnet.prefix));
    subnets.chain(record.options.vni.map(Claim::Vni)).collect()
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::records::{Driver, NetworkOptions};

    fn id(n: u8) -> NetworkId {
        NetworkId([n; 16])
    }

    fn network(name: &str, vni: Option<u32>, created_us: u64) -> NetworkRecord {
        let options = NetworkOptions { vni, ..NetworkOptions::default() };
        let (name, subnets) = (Name::new(name).unwrap(), Vec::new());
        NetworkRecord { name, driver: Driver::Overlay, subnets, options, created_us }
    }

    #[test]
    fn older_network_wins_a_name_or_vni_conflict() {
        let rows = [
            (id(1), network("web", Some(7), 20)),
            (id(2), network("web", Some(8), 10)),
            (id(3), network("db", Some(8), 30)),
        ];
        let catalog = Catalog::new(rows, []);
        assert_eq!(catalog.find("web"), Ok(id(2)));
        let name = Claim::Name(Name::new("web").unwrap());
        let conflicts = |n| catalog.get(id(n)).unwrap().conflicts.clone();
        assert_eq!(conflicts(1), [Conflict { claim: name, with: id(2) }]);
        assert_eq!(conflicts(2), []);
        assert_eq!(conflicts(3), [Conflict { claim: Claim::Vni(8), with: id(2) }]);
    }

    #[test]
    fn cluster_network_wins_a_name_over_a_local_network() {
        let own = [(id(1), network("web", None, 5)), (id(2), network("box", None, 5))];
        let catalog = Catalog::new([(id(3), network("web", None, 20))], own);
        assert_eq!((catalog.find("web"), catalog.find("box")), (Ok(id(3)), Ok(id(2))));
        let listed = catalog.get(id(1)).unwrap();
        assert_eq!((listed.scope, listed.conflicts.len()), (Scope::Local, 1));
        assert_eq!(catalog.get(id(3)).unwrap().scope, Scope::Cluster);
        assert_eq!("swarm".parse(), Ok(Scope::Cluster));
        assert!("host".parse::<Scope>().is_err());
    }

    #[test]
    fn network_is_found_by_an_unambiguous_id_prefix() {
        let mut other = [0xab; 16];
        other[2] = 1;
        let rows = [
            (NetworkId([0xab; 16]), network("web", None, 1)),
            (NetworkId(other), network("db", None, 2)),
        ];
        let catalog = Catalog::new(rows, []);
        assert_eq!(catalog.find("ababab"), Ok(NetworkId([0xab; 16])));
        let kind = "network";
        let unknown = |text: &str| Err(FindError::Unknown { kind, text: text.into() });
        assert_eq!(catalog.find("aba"), unknown("aba"));
        let ambiguous = FindError::Ambiguous { kind, text: "abab".into(), count: 2 };
        assert_eq!(catalog.find("abab"), Err(ambiguous));
        assert_eq!(catalog.find("mail"), unknown("mail"));
    }

    proptest! {
        #[test]
        fn incremental_catalog_matches_a_full_rebuild(
            steps in proptest::collection::vec(
                (0_u8..8, proptest::option::weighted(0.8, ("[ab]", 0_u32..4, 0_u64..4, any::<bool>()))),
                1..40,
            ),
        ) {
            let (mut catalog, mut rows) = (Catalog::default(), BTreeMap::new());
            for (n, row) in steps {
                let row = row.map(|(name, vni, at, is_own)| {
                    let scope = if is_own { Scope::Local } else { Scope::Cluster };
                    (scope, network(&name, (vni > 0).then_some(vni), at))
                });
                let before = catalog.clone();
                catalog.handle_row(id(n), row.clone());
                rows.remove(&id(n));
                rows.extend(row.map(|row| (id(n), row)));
                // Applying the changes to the old snapshot must yield the new snapshot.
                let mut known: BTreeMap<_, _> = before.iter().collect();
                for (id, old, new) in catalog.changes_since(&before) {
                    prop_assert_eq!(known.remove(&id), old);
                    known.extend(new.map(|new| (id, new)));
                }
                prop_assert!(catalog.iter().eq(known));
            }
            let of = |wanted| {
                let of = rows.iter().filter(move |(_, (scope, _))| *scope == wanted);
                of.map(|(id, (_, record))| (*id, record.clone()))
            };
            let at_once = Catalog::new(of(Scope::Cluster), of(Scope::Local));
            prop_assert!(catalog.iter().eq(at_once.iter()));
            for (id, listed) in catalog.iter() {
                for claim in claims(&listed.record) {
                    let holder = catalog.holder(&claim).unwrap();
                    prop_assert_eq!(at_once.holder(&claim), Some(holder));
                    let is_lost = listed.conflicts.iter().any(|lost| lost.claim == claim);
                    prop_assert_eq!(is_lost, holder != id);
                    let age = |of| catalog.get(of).map(|of| (of.scope, of.record.created_us));
                    prop_assert!((age(holder), holder) <= (age(id), id));
                }
            }
        }
    }
}
