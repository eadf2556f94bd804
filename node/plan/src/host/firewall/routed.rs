//! The host's rules for routed overlays, which `render.rs` adds to its chains.
//!
//! A network has one interface for each container, so the rules identify it by its subnets. That is safe
//! because packets with a forged source address are dropped first.

use alloc::{collections::BTreeSet, string::String, vec, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use super::{
    Expr, HostFirewall, Meta, Rule, Set, Verdict,
    frames::match_forged_source,
    render::{
        FIRST, address, address_field, equals, family, family_of, link, load, load_source,
        match_source, match_subnet, register_after, set_name,
    },
};
use crate::{
    host::links::ROUTED_PREFIX,
    records::{Family, LinkName},
};

const HAIRPIN_SET: &str = "hairpin";

/// The local part of a routed overlay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routed {
    /// The network's subnets.
    pub subnets: BTreeSet<IpNet>,
    /// The host's ends of the containers' veth pairs.
    pub links: BTreeSet<LinkName>,
    /// The addresses of containers that can connect to themselves through a published port.
    pub hairpins: BTreeSet<IpAddr>,
}

/// Drops packets that arrive on an interface through which the host doesn't route their source address.
pub(super) fn guard_rule(firewall: &HostFirewall) -> Option<Rule> {
    let drop = vec![Expr::Verdict(Verdict::Drop)];
    let rule = || [match_routed(Meta::InLink, true), match_forged_source().into(), drop].concat();
    (!firewall.routed.is_empty()).then(rule)
}

/// Accepts traffic within each network.
pub(super) fn forward_rules(firewall: &HostFirewall) -> Vec<Rule> {
    let mut rules = Vec::new();
    for Routed { subnets, .. } in firewall.routed.values() {
        for from in subnets {
            let of = family_of(from);
            for to in subnets.iter().filter(|to| family_of(to) == of) {
                let mut rule =
                    [Meta::InLink, Meta::OutLink].map(|end| match_routed(end, true)).concat();
                rule.extend([family(of), match_source(from)].concat());
                rule.extend(match_subnet(to, load(address_field(of), FIRST)));
                rule.push(Expr::Verdict(Verdict::Accept));
                rules.push(rule);
            }
        }
    }
    rules
}

/// Masquerades the connections whose replies would otherwise bypass this host.
pub(super) fn postrouting_rules(firewall: &HostFirewall) -> Vec<Rule> {
    let mut rules: Vec<Rule> = families(firewall).map(hairpin_rule).collect();
    for (router, Routed { subnets, .. }) in &firewall.routed {
        let to_overlay = || vec![Expr::Meta(Meta::OutLink, FIRST), equals(link(router))];
        for subnet in subnets {
            let from = || [family(family_of(subnet)), match_source(subnet)].concat();
            rules.push(
                [from(), match_routed(Meta::OutLink, false), vec![Expr::Masquerade]].concat(),
            );
            rules.push([from(), to_overlay(), vec![Expr::Verdict(Verdict::Accept)]].concat());
        }
        // Other hosts accept only the network's own addresses from the overlay.
        rules.push([to_overlay(), vec![Expr::Masquerade]].concat());
    }
    rules
}

/// Sets of `(address, address)` pairs, because nftables can't compare two fields of a packet.
pub(super) fn hairpin_sets(firewall: &HostFirewall) -> impl Iterator<Item = (String, Set)> {
    families(firewall).map(|of| {
        let all = firewall.routed.values().flat_map(|routed| &routed.hairpins);
        let keys = all.filter(|at| of.has(at)).map(|at| address(*at).repeat(2));
        (set_name(HAIRPIN_SET, of), Set::of(&[address_field(of); 2], keys))
    })
}

fn hairpin_rule(of: Family) -> Rule {
    let field = address_field(of);
    let lookup = Expr::Lookup { set: set_name(HAIRPIN_SET, of), key: FIRST, into: None };
    let mut rule = family(of);
    rule.extend([
        load_source(of),
        load(field, register_after(FIRST, field)),
        lookup,
        Expr::Masquerade,
    ]);
    rule
}

fn families(firewall: &HostFirewall) -> impl Iterator<Item = Family> {
    let subnets = || firewall.routed.values().flat_map(|routed| &routed.subnets);
    Family::BOTH.into_iter().filter(move |of| subnets().any(|subnet| family_of(subnet) == *of))
}

/// Matches if the input or output interface belongs, or doesn't belong, to a routed network.
fn match_routed(end: Meta, equal: bool) -> Rule {
    vec![Expr::Meta(end, FIRST), Expr::Compare { from: FIRST, equal, value: ROUTED_PREFIX.into() }]
}
