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
        FIRST, address, address_field, family, family_of, load, masquerade_pairs, match_link,
        match_source, match_subnet, rule, set_name,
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
    let is_forged = [match_routed(Meta::InLink, true), match_forged_source().into()];
    (!firewall.routed.is_empty()).then(|| rule(&is_forged, Verdict::Drop))
}

/// Accepts traffic within each network.
pub(super) fn forward_rules(firewall: &HostFirewall) -> Vec<Rule> {
    let mut rules = Vec::new();
    for Routed { subnets, .. } in firewall.routed.values() {
        for from in subnets {
            let of = family_of(from);
            for to in subnets.iter().filter(|to| family_of(to) == of) {
                let links = [Meta::InLink, Meta::OutLink].map(|end| match_routed(end, true));
                let to = match_subnet(to, load(address_field(of), FIRST));
                let matches = [links.concat(), family(of), match_source(from), to];
                rules.push(rule(&matches, Verdict::Accept));
            }
        }
    }
    rules
}

/// Builds the rules that masquerade traffic which leaves or enters a routed network, and connections from a container
/// to its own published port. Their replies would otherwise bypass this host.
pub(super) fn postrouting_rules(firewall: &HostFirewall) -> Vec<Rule> {
    let mut rules: Vec<Rule> =
        families(firewall).map(|of| masquerade_pairs(HAIRPIN_SET, of)).collect();
    for (router, Routed { subnets, .. }) in &firewall.routed {
        let to_overlay = || match_link(Meta::OutLink, router.as_str());
        for subnet in subnets {
            let from = || [family(family_of(subnet)), match_source(subnet)].concat();
            rules.push(
                [from(), match_routed(Meta::OutLink, false), vec![Expr::Masquerade]].concat(),
            );
            rules.push(rule(&[from(), to_overlay()], Verdict::Accept));
        }
        // Masquerade traffic that enters the overlay from any other source, because other hosts accept overlay packets
        // only if their source address is in the network's subnets.
        rules.push([to_overlay(), vec![Expr::Masquerade]].concat());
    }
    rules
}

/// Builds the sets that detect a container connecting to its own published port. They hold `(address, address)` pairs,
/// because nftables can't compare a packet's source with its destination directly.
pub(super) fn hairpin_sets(firewall: &HostFirewall) -> impl Iterator<Item = (String, Set)> {
    families(firewall).map(|of| {
        let all = firewall.routed.values().flat_map(|routed| &routed.hairpins);
        let keys = all.filter(|at| of.has(at)).map(|at| address(*at).repeat(2));
        (set_name(HAIRPIN_SET, of), Set::of(&[address_field(of); 2], keys))
    })
}

fn families(firewall: &HostFirewall) -> impl Iterator<Item = Family> {
    let subnets = || firewall.routed.values().flat_map(|routed| &routed.subnets);
    Family::BOTH.into_iter().filter(move |of| subnets().any(|subnet| family_of(subnet) == *of))
}

/// Matches if the input or output interface belongs, or doesn't belong, to a routed network.
fn match_routed(end: Meta, equal: bool) -> Rule {
    vec![Expr::Meta(end, FIRST), Expr::Compare { from: FIRST, equal, value: ROUTED_PREFIX.into() }]
}
