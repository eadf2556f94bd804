//! Computes the edits that turn our nftables tables into the desired tables.
//!
//! All edits in a namespace form one transaction, so packets see either the old or the new rules. Elements,
//! sets, chains and rules are changed in place. Changing the fields of a set requires recreating the table.
//!
//! The chain [`USER`] belongs to the administrator. Its rules are never changed, and it is kept while it has
//! any, along with the sets and chains that they may use.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};

use super::{
    Base, Chain, Elements, Field, FilterFeature, Firewall, Layer, Rule, Scope, SeenFirewall, Set,
    Table, Tables, USER, engine,
    features::{self, Object},
    frames,
};
use crate::{host::links::SeenLink, records::LinkName};

/// The name prefix of anonymous sets and chains, which are defined inline in a rule. The kernel removes them together
/// with that rule.
const ANONYMOUS_PREFIX: &str = "__";

/// A transaction: the edits of each of our tables, in this order.
pub type Edits = BTreeMap<Layer, Vec<Edit>>;

/// An edit of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Removes the table with everything in it.
    RemoveTable,
    /// Creates the table.
    AddTable,
    /// Creates a set without elements.
    AddSet(String, Set),
    /// Creates a chain without rules.
    AddChain(String, Option<Base>),
    /// Removes a chain that has no rules and that no rule jumps to.
    RemoveChain(String),
    /// Removes a set that no rule uses.
    RemoveSet(String),
    /// Replaces the rules of a chain.
    SetRules(String, Vec<Rule>),
    /// Adds elements to a set.
    AddElements(String, Elements),
    /// Adds elements to a verdict map. Their values are names of chains.
    AddJumps(String, Elements),
    /// Removes elements from a set.
    RemoveElements(String, Elements),
    /// Removes all elements of a set.
    ClearElements(String),
    /// Inserts our accept rule into `DOCKER-USER`, before the rule with this handle or else at the end.
    AddPass(Scope, Option<u64>),
    /// Removes the rule with this handle from `DOCKER-USER`.
    RemovePass(Scope, u64),
    /// Appends a rule to iptables' `FORWARD` chain that accepts the packets that these expressions match.
    AppendForward(Scope, Rule),
    /// Removes the rule with this handle from iptables' `FORWARD` chain.
    RemoveForward(Scope, u64),
}

impl Edit {
    /// Whether the edit concerns a chain of iptables instead of our table.
    pub fn is_foreign(&self) -> bool {
        matches!(
            self,
            Self::AddPass(..)
                | Self::RemovePass(..)
                | Self::AppendForward(..)
                | Self::RemoveForward(..)
        )
    }

    /// Whether the edit only changes the lists of VNIs and of their hosts.
    pub fn lists_tunnels(&self) -> bool {
        matches!(self, Self::AddElements(set, _) | Self::RemoveElements(set, _) if frames::has_set(set))
    }

    /// The number of set elements that this edit adds or removes.
    pub fn elements(&self) -> usize {
        match self {
            Self::AddElements(_, elements)
            | Self::AddJumps(_, elements)
            | Self::RemoveElements(_, elements) => elements.len(),
            _ => 0,
        }
    }
}

/// Computes the edits for one namespace, given its observed firewall and links.
pub fn edits(
    wanted: &Firewall,
    there: &SeenFirewall,
    links: &BTreeMap<LinkName, SeenLink>,
) -> Edits {
    if let Firewall::Overlay(Some(access)) = wanted {
        return access.edits(there);
    }
    let mut pass = engine::edits(wanted.host(), &there.others);
    let is_router = wanted.host().is_some_and(|host| !host.routed.is_empty());
    pass.extend(there.forward.iter().flat_map(|chain| chain.edits(is_router)));
    let edits = layer_edits(tables(wanted, there, links), &there.ours);
    // Edit iptables' chains in a separate transaction, so that our table is installed even if the kernel rejects
    // that edit.
    if edits.is_empty() && !pass.is_empty() {
        return [(Layer::Packets, pass)].into();
    }
    edits
}

/// Computes the edits for the tables of all layers.
pub(super) fn layer_edits(mut wanted: Tables, there: &Tables) -> Edits {
    let layers: BTreeSet<Layer> = wanted.keys().chain(there.keys()).copied().collect();
    let edits = |layer| (layer, table_edits(wanted.remove(&layer), there.get(&layer)));
    layers.into_iter().map(edits).filter(|(_, edits)| !edits.is_empty()).collect()
}

fn tables(wanted: &Firewall, there: &SeenFirewall, links: &BTreeMap<LinkName, SeenLink>) -> Tables {
    let mut tables = wanted.tables(links);
    if let Some(hold) = wanted.host().and_then(|host| host.host_access.as_ref()?.hold.as_ref()) {
        hold.keep_open_ports(there, &mut tables);
    }
    if let (Some(host), Some(table)) = (wanted.host(), tables.get_mut(&Layer::Packets)) {
        engine::render(host, &there.others, table);
        if let Some(there) = there.ours.get(&Layer::Packets).filter(|_| host.lacks_hosts) {
            frames::keep_hosts(there, table);
        }
    }
    if wanted.host().is_some_and(|host| host.lacks_direct) {
        features::freeze(&[FilterFeature::DirectPorts].into(), &mut tables, &there.ours);
    }
    if let Some(sandbox) = wanted.sandbox() {
        features::freeze(&sandbox.frozen, &mut tables, &there.ours);
    }
    tables
}

/// Computes the edits for one table. `wanted` is taken by value to avoid copying up to a hundred thousand
/// elements.
fn table_edits(wanted: Option<Table>, there: Option<&Table>) -> Vec<Edit> {
    let has_user_rules =
        |there: &Table| there.chains.get(USER).is_some_and(|c| !c.rules.is_empty());
    match (wanted, there) {
        (None, None) => Vec::new(),
        (None, Some(there)) if has_user_rules(there) => {
            let chains = [(USER.into(), Chain::default())].into();
            in_place_edits(Table { chains, ..Table::default() }, there)
        }
        (None, Some(_)) => [Edit::RemoveTable].into(),
        (Some(wanted), Some(there)) if is_compatible(&wanted, there) => {
            in_place_edits(wanted, there)
        }
        (Some(wanted), there) => {
            let mut edits: Vec<Edit> = there.map(|_| Edit::RemoveTable).into_iter().collect();
            edits.push(Edit::AddTable);
            edits.extend(in_place_edits(wanted, &Table::default()));
            edits
        }
    }
}

/// Whether the installed table can be edited instead of recreated. It must be recreated if a set's types differ, or if
/// it has no chains, because a dormant (disabled) table is read as empty.
fn is_compatible(wanted: &Table, there: &Table) -> bool {
    let like = |(name, set): (&String, &Set)| {
        there.sets.get(name).is_none_or(|there| set.is_compatible(there))
    };
    !there.chains.is_empty() && wanted.sets.iter().all(like)
}

/// The edits that turn one table into another.
pub(super) fn in_place_edits(wanted: Table, there: &Table) -> Vec<Edit> {
    let Table { sets, chains } = wanted;
    let mut edits = Vec::new();
    // Find the chains whose hook or other base chain settings have changed, and delete and recreate them, because the
    // kernel can't move a chain to another hook.
    let moved = |name: &&String| {
        let bases = [&chains, &there.chains].map(|of| of.get(*name).map(|chain| &chain.base));
        matches!(bases, [Some(one), Some(other)] if one != other) && *name != USER
    };
    let moved: BTreeSet<&String> = there.chains.keys().filter(moved).collect();
    for name in &moved {
        edits.push(Edit::SetRules((*name).clone(), Vec::new()));
        edits.push(Edit::RemoveChain((*name).clone()));
    }
    let stays = |name: &String| there.chains.contains_key(name) && !moved.contains(name);
    let new = chains.iter().filter(|(name, _)| !stays(name));
    edits.extend(new.map(|(name, chain)| Edit::AddChain(name.clone(), chain.base.clone())));
    let kept = features::user_objects(there);
    let is_removable = |name: &String, object: fn(String) -> Object| {
        !name.starts_with(ANONYMOUS_PREFIX) && !kept.contains(&object(name.clone()))
    };
    let stale_sets = there
        .sets
        .iter()
        .filter(|(name, _)| !sets.contains_key(*name) && is_removable(name, Object::Set));
    let stale_sets: Vec<_> = stale_sets.collect();
    add_set_edits(&mut edits, sets, there);
    for (name, chain) in chains.iter().filter(|(name, _)| *name != USER) {
        let rules = there.chains.get(name).filter(|_| stays(name)).map(|chain| &chain.rules);
        if rules.map_or(!chain.rules.is_empty(), |rules| *rules != chain.rules) {
            edits.push(Edit::SetRules(name.clone(), chain.rules.clone()));
        }
    }
    // Stale chains may jump to each other, so all are emptied before the first is removed.
    let stale = there.chains.keys().filter(|name| !chains.contains_key(*name));
    let stale: Vec<&String> =
        stale.filter(|name| *name != USER && is_removable(name, Object::Chain)).collect();
    edits.extend(stale.iter().map(|name| Edit::SetRules((*name).clone(), Vec::new())));
    for (name, set) in stale_sets {
        // Empty a verdict map before removing it. Otherwise older kernels count its chains as in use until the
        // transaction ends, and refuse to remove them.
        if set.value == [Field::Chain] && !set.elements.is_empty() {
            edits.push(Edit::RemoveElements(name.clone(), set.elements.clone()));
        }
        edits.push(Edit::RemoveSet(name.clone()));
    }
    edits.extend(stale.iter().map(|name| Edit::RemoveChain((*name).clone())));
    edits
}

/// Adds missing sets, and updates the elements of all sets.
fn add_set_edits(edits: &mut Vec<Edit>, wanted: BTreeMap<String, Set>, there: &Table) {
    for (name, Set { key, value, elements: mut new, is_timed }) in wanted {
        let mut gone = Elements::new();
        if let Some(Set { elements: there, .. }) = there.sets.get(&name) {
            // One pass over both sets is much faster than a lookup for each element.
            if new == *there {
                continue;
            }
            let stale = there.iter().filter(|(key, value)| new.get(*key) != Some(*value));
            gone.extend(stale.map(|(key, value)| (key.clone(), value.clone())));
            new.retain(|key, value| there.get(key) != Some(value));
        } else {
            edits.push(Edit::AddSet(name.clone(), Set { is_timed, ..Set::new(&key, &value) }));
        }
        // Remove elements before adding any, because a map key must be deleted before it can be added with a new value.
        if !gone.is_empty() {
            edits.push(Edit::RemoveElements(name.clone(), gone));
        }
        if !new.is_empty() {
            let add = if value == [Field::Chain] { Edit::AddJumps } else { Edit::AddElements };
            edits.push(add(name, new));
        }
    }
}
