//! Divides a ruleset into features, so that a feature whose rules the kernel rejects doesn't block the others.
//!
//! A feature consists of the chains with its names, and of the chains and sets that only those chains refer to. A
//! *frozen* feature keeps the version of these objects that the kernel has, which also works after a restart. The
//! rules that belong to no feature isolate the networks, and are never frozen.

#[cfg(test)]
mod tests;

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use super::{Chain, Expr, Field, Table, Tables, USER, Verdict};

/// A group of rules that can be installed without the other groups. The groups that protect containers come first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::VariantArray,
)]
pub enum FilterFeature {
    /// Ingress and egress rules.
    #[strum(to_string = "network policies")]
    Policies,
    /// The rules that drop cleartext packets of encrypted networks.
    #[strum(to_string = "encrypted networks")]
    Encryption,
    /// The rules that protect the WireGuard link.
    #[strum(to_string = "the WireGuard interface")]
    WireGuard,
    /// The isolation of bridge ports on hosts with `br_netfilter`.
    #[strum(to_string = "isolating containers with published ports")]
    Isolation,
    /// The translation of published ports.
    #[strum(to_string = "published ports")]
    PublishedPorts,
    /// The routing mesh.
    #[strum(to_string = "the routing mesh")]
    Mesh,
    /// Published ports at `::1`.
    #[strum(to_string = "published ports at [::1]")]
    Localhost,
    /// The translation of IPv6 connections to Docker's ports.
    #[strum(to_string = "the addresses of IPv6 clients of Docker's ports")]
    DirectPorts,
    /// The refusal of IPv6 connections that Docker's proxy would relay.
    #[strum(to_string = "keeping IPv6 clients from Docker's proxy")]
    ProxyGuard,
    /// The reply marks for source-based routing.
    #[strum(to_string = "replies through additional uplinks")]
    Uplinks,
    /// The translation of virtual addresses.
    #[strum(to_string = "virtual IPs")]
    Balancing,
    /// The refusal of connections to a host that is away.
    #[strum(to_string = "refusing connections to a host that is down")]
    Away,
    /// The timeout of half-closed connections.
    #[strum(to_string = "half-closed connections")]
    HalfClosed,
    /// Bandwidth limits.
    #[strum(to_string = "bandwidth limits")]
    Limits,
    /// The redirection of DNS queries to a gateway.
    #[strum(to_string = "DNS queries to the gateway address")]
    GatewayDns,
    /// The redirection of DNS queries from nested containers.
    #[strum(to_string = "DNS queries from nested containers")]
    NestedDns,
}

impl FilterFeature {
    /// All features.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Determines from a chain's name which feature the chain belongs to.
    fn of_chain(name: &str) -> Option<Self> {
        Some(match name.split_once('-').unwrap_or((name, "")) {
            ("access" | "hold" | "from" | "to", _) => Self::Policies,
            ("clear", _) => Self::Encryption,
            ("wireguard", _) => Self::WireGuard,
            ("isolate", _) => Self::Isolation,
            ("publish", _) => Self::PublishedPorts,
            ("mesh", _) => Self::Mesh,
            ("localhost", _) => Self::Localhost,
            ("direct", _) => Self::DirectPorts,
            ("proxy", _) => Self::ProxyGuard,
            ("uplink", _) => Self::Uplinks,
            ("balance" | "refuse", _) => Self::Balancing,
            ("away", _) => Self::Away,
            ("half", _) => Self::HalfClosed,
            ("limits" | "leaves", _) => Self::Limits,
            ("names", "") => Self::GatewayDns,
            ("names", _) => Self::NestedDns,
            _ => return None,
        })
    }
}

/// A chain or a set, by name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    Chain(String),
    Set(String),
}

/// For each `frozen` feature, whose new rules the kernel has rejected, replaces its chains and sets in `wanted` with
/// the installed versions from `there`.
pub(super) fn freeze(frozen: &BTreeSet<FilterFeature>, wanted: &mut Tables, there: &Tables) {
    if frozen.is_empty() {
        return;
    }
    for layer in there.keys() {
        wanted.entry(*layer).or_default();
    }
    let (none, is_frozen) = (Table::default(), |name: &str| {
        FilterFeature::of_chain(name).is_some_and(|it| frozen.contains(&it))
    });
    for (layer, table) in &mut *wanted {
        freeze_table(table, there.get(layer).unwrap_or(&none), &is_frozen);
    }
    wanted.retain(|_, table| !table.chains.is_empty());
}

fn freeze_table(wanted: &mut Table, there: &Table, is_frozen: &impl Fn(&str) -> bool) {
    let is_live = |name: &str, chain: &Chain| {
        !is_frozen(name) && (chain.base.is_some() || FilterFeature::of_chain(name).is_some())
    };
    let live = reachable(wanted, is_live, |name| !is_frozen(name));
    let own = |table: &Table| {
        let mut all = reachable(
            table,
            |name, _| is_frozen(name),
            |name| is_frozen(name) || FilterFeature::of_chain(name).is_none(),
        );
        all.retain(|it| !live.contains(it) || matches!(it, Object::Chain(name) if is_frozen(name)));
        all
    };
    for object in own(wanted) {
        match &object {
            // Keep this chain, but empty it, because a rule of another feature that is still being updated jumps to it.
            Object::Chain(name) if live.contains(&object) => {
                drop(wanted.chains.insert(name.clone(), Chain::default()));
            }
            Object::Chain(name) => drop(wanted.chains.remove(name)),
            Object::Set(name) => drop(wanted.sets.remove(name)),
        }
    }
    for object in own(there) {
        match object {
            Object::Chain(name) => {
                wanted.chains.extend(there.chains.get(&name).cloned().map(|it| (name, it)));
            }
            Object::Set(name) => {
                wanted.sets.extend(there.sets.get(&name).cloned().map(|it| (name, it)));
            }
        }
    }
}

/// Returns the chains and sets to keep because the administrator's rules in [`USER`] may use them. netnode can't decode
/// every reference in those rules, so it keeps every chain that its own rules don't use. If an administrator's rule
/// updates a set, it also keeps every set that its own rules don't use.
pub(super) fn user_objects(table: &Table) -> BTreeSet<Object> {
    if table.chains.get(USER).is_none_or(|chain| chain.rules.is_empty()) {
        return BTreeSet::new();
    }
    let is_root =
        |name: &str, chain: &Chain| chain.base.is_some() || FilterFeature::of_chain(name).is_some();
    let ours = reachable(table, is_root, |name| name != USER);
    let is_theirs =
        |name: &str, _: &Chain| name == USER || !ours.contains(&Object::Chain(name.into()));
    let mut theirs = reachable(table, is_theirs, |_| true);
    let chains = table.chains.iter().filter(|(name, chain)| is_theirs(name, chain));
    let hides_set = |it: &Expr| matches!(it, Expr::Other(name) if ["dynset", "objref"].contains(&name.as_str()));
    if chains.flat_map(|(_, chain)| &chain.rules).flatten().any(hides_set) {
        theirs.extend(table.sets.keys().cloned().map(Object::Set).filter(|it| !ours.contains(it)));
    }
    theirs
}

/// Returns the selected chains, and all chains and sets that they refer to directly or indirectly. The search descends
/// only into chains for which `is_entered` returns true.
fn reachable(
    table: &Table,
    is_selected: impl Fn(&str, &Chain) -> bool,
    is_entered: impl Fn(&str) -> bool,
) -> BTreeSet<Object> {
    let selected = table.chains.iter().filter(|(name, chain)| is_selected(name, chain));
    let mut pending: Vec<Object> = selected.map(|(name, _)| Object::Chain(name.clone())).collect();
    let mut found = BTreeSet::new();
    while let Some(object) = pending.pop() {
        if !found.insert(object.clone()) {
            continue;
        }
        match object {
            Object::Chain(name) => {
                let chain = table.chains.get(&name).filter(|_| is_entered(&name));
                pending
                    .extend(chain.iter().flat_map(|it| &it.rules).flatten().filter_map(reference));
            }
            Object::Set(name) => {
                let map = table.sets.get(&name).filter(|set| set.value == [Field::Chain]);
                let chains = map.into_iter().flat_map(|map| map.elements.values());
                pending
                    .extend(chains.map(|name| Object::Chain(String::from_utf8_lossy(name).into())));
            }
        }
    }
    found
}

pub(super) fn reference(expression: &Expr) -> Option<Object> {
    match expression {
        Expr::Verdict(Verdict::Jump(chain) | Verdict::Goto(chain)) => {
            Some(Object::Chain(chain.clone()))
        }
        Expr::Lookup { set, .. } | Expr::NotIn { set, .. } | Expr::Dispatch { map: set, .. } => {
            Some(Object::Set(set.clone()))
        }
        _ => None,
    }
}
