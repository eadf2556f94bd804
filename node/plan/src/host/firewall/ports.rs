//! DNAT rules that translate published host ports to their backends.
//!
//! | set or map | purpose |
//! | --- | --- |
//! | `ports-v4-N` | ports with N slots that are open on all addresses |
//! | `ports-v4-slots` | maps such a port and a slot to the backend's address and port |
//! | `address-ports-v4-N`, `address-ports-v4-slots` | the same for ports on one address |
//! | `link-ports-v4-N`, `link-ports-v4-slots` | the same for ports on one link |
//! | `ports-v4-N-hash-SEED` and so on | ports whose slot follows from the client's address |
//!
//! As for virtual addresses (`balance.rs`), there is one rule per distinct slot count, regardless of the
//! number of ports. A port with one endpoint has one slot. A port without backends has no slots, and behaves
//! like a closed port. `port_ranges.rs` handles ranges.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec,
    vec::Vec,
};
use core::net::SocketAddr;

use super::{
    Backs, Bind, Expr, Family, Field, Front, Register, Rule, Set, Verdict, port_ranges,
    render::{
        FIRST, address, address_field, as_number_field, dnat_by_map, encode_protocol,
        encode_socket_addr, link, load_key, load_source_into, number, port, set_name,
    },
};

/// Kinds of published ports, by their binding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BindKind {
    /// Bound to one address.
    Address,
    /// Bound to an input interface.
    Link,
    /// Open on all addresses and interfaces.
    All,
}

/// All kinds of binding, in order of precedence.
const BIND_KINDS: [BindKind; 3] = [BindKind::Address, BindKind::Link, BindKind::All];

impl BindKind {
    /// Name of the map from slots to backends.
    fn map_name(self, family: Family) -> String {
        format!("{}-slots", self.prefix(family))
    }

    fn prefix(self, family: Family) -> String {
        let kind = match self {
            Self::Address => "address-ports",
            Self::Link => "link-ports",
            Self::All => "ports",
        };
        set_name(kind, family)
    }

    /// Name of the set of ports that share a slot count and hash seed.
    fn set_name(self, family: Family, SlotSelector { slots, hash_seed }: SlotSelector) -> String {
        match hash_seed {
            Some(seed) => format!("{}-{slots}-hash-{seed}", self.prefix(family)),
            None => format!("{}-{slots}", self.prefix(family)),
        }
    }

    fn key_fields(self, family: Family) -> Vec<Field> {
        match self {
            Self::Address => vec![address_field(family), Field::Protocol, Field::Port],
            Self::Link => vec![Field::Link, Field::Protocol, Field::Port],
            Self::All => vec![Field::Protocol, Field::Port],
        }
    }

    /// Encodes a port as a set key, if it has this kind of binding.
    fn encode_key(self, family: Family, front: &Front) -> Option<Vec<u8>> {
        let bound = match (self, &front.bind) {
            (Self::Address, Bind::Address(bound)) if Family::of(*bound) == family => {
                address(*bound)
            }
            (Self::Link, Bind::Link(name)) => link(name),
            (Self::All, Bind::Any) => Vec::new(),
            _ => return None,
        };
        Some([bound, encode_protocol(front.protocol), port(front.port)].concat())
    }
}

/// Selects the backend slot for a new connection, either randomly or by hashing the client's address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotSelector {
    slots: usize,
    hash_seed: Option<u32>,
}

impl SlotSelector {
    pub(super) fn new(slots: usize, backs: &Backs) -> Self {
        Self { slots, hash_seed: backs.hash_seed.filter(|_| slots > 1) }
    }

    /// Loads the slot: `numgen random mod N`, or `jhash ip saddr mod N seed SEED`.
    pub(super) fn load(self, of: Family, into: Register) -> Vec<Expr> {
        let modulus = u32::try_from(self.slots).unwrap_or(u32::MAX);
        let length = if of == Family::V4 { 4 } else { 16 };
        let mut rule = match self.hash_seed {
            Some(seed) => {
                vec![load_source_into(of, into), Expr::Hash { at: into, length, modulus, seed }]
            }
            None => vec![Expr::Random { modulus, into }],
        };
        rule.extend(as_number_field(into));
        rule
    }
}

impl Backs {
    /// The backends of one IP version, or `None` if all backends have the other version.
    fn slots(&self, family: Family) -> Option<Vec<SocketAddr>> {
        let slots: Vec<SocketAddr> =
            self.iter().filter(|to| Family::of(to.ip()) == family).collect();
        (!slots.is_empty() || *self == Self::default()).then_some(slots)
    }
}

/// The rules of the chain `publish`, and their sets and maps.
pub(super) fn render(published: &BTreeMap<Front, Backs>) -> (Vec<Rule>, BTreeMap<String, Set>) {
    let (mut rules, mut sets) = (Vec::new(), BTreeMap::new());
    let shifted = port_ranges::expand_shifted(published);
    for (kind, family) in kinds_and_families() {
        let key = kind.key_fields(family);
        let with_slot = [key.clone(), vec![Field::Number]].concat();
        let mut map = Set::new(&with_slot, &[address_field(family), Field::Port]);
        let (mut tiers, mut ranges) = (BTreeSet::new(), Vec::new());
        for (front, backs) in published.iter().chain(&shifted) {
            let (Some(at), Some(slots)) = (kind.encode_key(family, front), backs.slots(family))
            else {
                continue;
            };
            let choice = SlotSelector::new(slots.len(), backs);
            if front.is_range() {
                if !port_ranges::is_shifted(front, backs) {
                    let name = format!("{}-range-{}", kind.map_name(family), ranges.len());
                    let (rule, map) = port_ranges::rule(front, family, &slots, choice, &name);
                    ranges.push(rule);
                    sets.extend(map.map(|map| (name, map)));
                }
                continue;
            }
            tiers.insert(choice);
            let tier = sets.entry(kind.set_name(family, choice));
            let tier = tier.or_insert_with(|| Set::new(&key, &[]));
            tier.elements.insert(at.clone(), Vec::new());
            for (slot, to) in slots.into_iter().enumerate() {
                map.elements
                    .insert([at.as_slice(), &number(slot)].concat(), encode_socket_addr(to));
            }
        }
        sets.insert(kind.map_name(family), map);
        rules.extend(tiers.into_iter().map(|choice| rule(kind, family, choice)));
        rules.append(&mut ranges);
    }
    (rules, sets)
}

fn kinds_and_families() -> impl Iterator<Item = (BindKind, Family)> {
    BIND_KINDS.into_iter().flat_map(|kind| Family::BOTH.map(|family| (kind, family)))
}

/// Builds the DNAT rule for all published ports with N backend slots: `meta l4proto . th dport @ports-v4-N meta
/// priority set numgen random mod N dnat ip to … . meta priority map @ports-v4-slots`.
fn rule(kind: BindKind, of: Family, choice: SlotSelector) -> Rule {
    let (mut rule, at) = load_key(of, &kind.key_fields(of));
    rule.push(Expr::Lookup { set: kind.set_name(of, choice), key: FIRST, into: None });
    if choice.slots == 0 {
        rule.push(Expr::Verdict(Verdict::Accept));
        return rule;
    }
    rule.extend(choice.load(of, at));
    rule.extend(dnat_by_map(kind.map_name(of), of));
    rule
}
