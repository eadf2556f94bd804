//! Network policies in the namespace of an overlay, where containers can't change them.
//!
//! | module | purpose |
//! | --- | --- |
//! | `ports` | stateless rules that bind each bridge port to its addresses |
//! | `ingress` | stateful rules that decide the connections to restricted endpoints |
//! | `groups` | the keys of groups in the set of members |
//! | `verdicts` | caches the decision in each connection's mark |

mod groups;
mod ingress;
pub(super) mod ports;
#[cfg(test)]
mod tests;
mod verdicts;

use alloc::{collections::BTreeSet, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use self::groups::{Lists, encode_group};
pub use self::{groups::GroupList, ingress::FIRST_EPHEMERAL_PORT};
use super::{
    Edit, Edits, Layer, SeenFirewall, Table, Tables,
    diff::{in_place_edits, layer_edits},
};
use crate::{
    access::{Identity, Rule},
    cow_map::CowMap,
    records::{EndpointId, LinkName, Mac},
};

/// How a kernel tracks the connections between the ports of a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BridgeTracking {
    /// With `nf_conntrack_bridge` (Linux 5.3).
    Native,
    /// With `br_netfilter`, which passes frames to the `inet` table.
    Netfilter,
}

/// The policies that one host enforces on one overlay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OverlayAccess {
    /// Whether containers can send only from their own addresses.
    pub binds_addresses: bool,
    /// How connections are tracked, or `None` if no port is restricted.
    pub tracking: Option<BridgeTracking>,
    /// The bridge ports of the local endpoints.
    pub ports: CowMap<EndpointId, OverlayPort>,
    /// The policy groups of each address on the network. It is empty if `tracking` is `None`.
    pub members: CowMap<IpAddr, Identity>,
    /// Whether the rows of other hosts may still be missing, as just after netnode starts. If so, the installed
    /// anti-spoofing rules are kept, and so are the installed group memberships of addresses that are not in `members`.
    pub is_partial: bool,
    /// Whether denied packets are only counted, because the kernel can't log them.
    pub lacks_log: bool,
}

/// The bridge port of a local endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayPort {
    /// The name of the port.
    pub name: LinkName,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// The endpoint's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The traffic that the port carries.
    pub mode: PortMode,
}

/// The traffic that a bridge port carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortMode {
    /// The host's own port, which is not filtered and reaches all local endpoints.
    Host,
    /// Accepts all connections.
    Open,
    /// Accepts the connections that these rules allow.
    Restricted(BTreeSet<Rule<Clients>>),
    /// Carries only ARP and neighbour discovery.
    Blocked,
}

/// The source of an ingress rule, with its name resolved.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Clients {
    /// Every client.
    Any,
    /// The members of any of these groups.
    Groups(GroupList),
    /// The clients in an address block.
    Block(IpNet),
}

impl OverlayPort {
    /// Whether the port is restricted or blocked, and so must not carry traffic until its rules are installed.
    pub fn is_guarded(&self) -> bool {
        matches!(self.mode, PortMode::Restricted(_) | PortMode::Blocked)
    }
}

impl OverlayAccess {
    /// Whether the network needs any rules.
    pub fn is_enforced(&self) -> bool {
        self.binds_addresses || self.ports.values().any(OverlayPort::is_guarded)
    }

    /// Computes the nftables edits that turn the state `before` into this state, without reading the kernel's tables.
    /// It visits only the ports and members that changed. `generation` is the ruleset's current generation. Returns
    /// `None` if a full comparison is required.
    pub fn edits_since(&self, before: &Self, generation: u32) -> Option<Edits> {
        let shape = |it: &Self| {
            (it.binds_addresses, it.tracking, it.is_partial, it.is_enforced(), it.lacks_log)
        };
        if shape(self) != shape(before) || self.is_partial || !self.is_enforced() {
            return None;
        }
        let empty = Self { tracking: self.tracking, lacks_log: self.lacks_log, ..Self::default() };
        let (mut old, mut new) = (empty.clone(), empty);
        for (id, was, is) in self.ports.differences(&before.ports) {
            old.ports.extend(was.map(|port| (*id, port.clone())));
            new.ports.extend(is.map(|port| (*id, port.clone())));
        }
        for (address, was, is) in self.members.differences(&before.members) {
            old.members.extend(was.map(|identity| (*address, identity.clone())));
            new.members.extend(is.map(|identity| (*address, identity.clone())));
        }
        let (old_lists, lists) = (before.lists(), self.lists());
        // When a group list is added or removed, each of its members gains or loses a set element, even if that
        // member's own groups are unchanged.
        let is_changed = |key: &[u8]| lists.contains_key(key) != old_lists.contains_key(key);
        for (_, list) in lists.iter().chain(&old_lists).filter(|(key, _)| is_changed(key)) {
            for (part, all) in [(&mut old, before), (&mut new, self)] {
                let is_in = |of: &Identity| of.0.iter().any(|it| list.contains(&encode_group(it)));
                part.members.insert_all(&all.members.filtered(|_, identity| is_in(identity)));
            }
        }
        let old = old.endpoint_tables(&old_lists).into_values();
        let tables = new.endpoint_tables(&lists).into_iter().zip(old);
        let edits = tables.map(|((layer, new), old)| (layer, in_place_edits(new, &old)));
        let mut edits: Edits = edits.filter(|(_, edits)| !edits.is_empty()).collect();
        // Invalidate the cached verdicts unless the edits only add set elements, which can't revoke a permission.
        if edits.values().flatten().any(|edit| !matches!(edit, Edit::AddElements(..))) {
            self.invalidate_verdicts(generation, &mut edits);
        }
        Some(edits)
    }

    /// Computes the edits that turn the installed tables (`there`) into the desired tables.
    pub(super) fn edits(&self, there: &SeenFirewall) -> Edits {
        let was_bound = there.ours.get(&Layer::Bridges).is_some_and(ports::binds_addresses);
        let binds_addresses = self.binds_addresses || (self.is_partial && was_bound);
        let mut tables = Self { binds_addresses, ..self.clone() }.tables();
        let mut has_epoch = false;
        if let Some(layer) = self.stateful_layer()
            && let (Some(table), Some(there)) = (tables.get_mut(&layer), there.ours.get(&layer))
        {
            has_epoch = verdicts::keep_epoch(there, table);
            if self.is_partial {
                ingress::keep_unlisted_members(self, there, table);
            }
        }
        let mut edits = layer_edits(tables, &there.ours);
        if !edits.is_empty() || !has_epoch {
            self.invalidate_verdicts(there.generation, &mut edits);
        }
        edits
    }

    /// Renders the tables, with an empty verdict cache.
    pub(super) fn tables(&self) -> Tables {
        if !self.is_enforced() {
            return Tables::new();
        }
        let mut tables = self.endpoint_tables(&self.lists());
        let own_targets = self.binds_addresses.then(|| [ports::match_own_target()].into());
        ports::render_chains(own_targets, tables.entry(Layer::Bridges).or_default());
        if let Some(layer) = self.stateful_layer() {
            let table = tables.entry(layer).or_default();
            ingress::render_chains(layer, table);
            verdicts::render(table);
        }
        tables
    }

    /// Renders the set elements and chains that belong to individual endpoints.
    fn endpoint_tables(&self, lists: &Lists<'_>) -> Tables {
        let mut tables = Tables::new();
        ports::render_endpoints(self.ports.values(), tables.entry(Layer::Bridges).or_default());
        if let Some(layer) = self.stateful_layer() {
            ingress::render_endpoints(self, lists, tables.entry(layer).or_default());
        }
        tables
    }

    /// The group lists in all endpoints' rules that contain more than one group.
    fn lists(&self) -> Lists<'_> {
        let rules = self.ports.values().filter_map(|port| match &port.mode {
            PortMode::Restricted(rules) => Some(rules),
            _ => None,
        });
        let lists = rules.flatten().filter_map(|rule| match &rule.peer {
            Clients::Groups(list) if list.is_union() => Some((&list.key[..], list)),
            _ => None,
        });
        lists.collect()
    }

    fn invalidate_verdicts(&self, generation: u32, edits: &mut Edits) {
        if let Some(layer) = self.stateful_layer() {
            edits.entry(layer).or_default().extend(verdicts::start_epoch(generation));
        }
    }

    fn stateful_layer(&self) -> Option<Layer> {
        self.tracking.map(|tracking| match tracking {
            BridgeTracking::Native => Layer::Bridges,
            BridgeTracking::Netfilter => Layer::Packets,
        })
    }
}

pub(super) fn add_element(table: &mut Table, set: &str, key: Vec<u8>) {
    table.sets.entry(set.into()).or_default().elements.insert(key, Vec::new());
}
