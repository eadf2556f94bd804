//! The stateless anti-spoofing rules of an overlay's `bridge` table. They ensure that a packet's source address
//! reliably identifies the endpoint that sent it.
//!
//! | chain | hook | purpose |
//! | --- | --- | --- |
//! | `from-port` | prerouting | stops blocked ports, and sends the frames of containers to `check-source` |
//! | `check-source` | – | drops frames with a foreign address, and all frames of unknown ports |
//! | `check-target` | – | drops neighbour advertisements for a foreign address |
//! | `to-port` | forward | delivers to a guarded port only the packets for its own addresses |
//! | `discovery-only` | – | drops everything except ARP and neighbour discovery |

use alloc::{vec, vec::Vec};

use super::{OverlayPort, PortMode, add_element};
use crate::{
    host::{
        firewall::{
            Expr, Field, Header, Hook, Kind, Meta, Register, Rule, Set, Table, Verdict,
            render::{
                FIRST, RAW, address, address_field, chain, equals, link, load, load_source_into,
                match_icmp, match_link, meta_in_set, rule, set_name,
            },
        },
        links::VXLAN,
    },
    records::Family,
};

const HOST_SET: &str = "host-ports";
pub(in super::super) const GUARDED_SET: &str = "guarded-ports";
pub(in super::super) const BLOCKED_SET: &str = "blocked-ports";
const MACS_SET: &str = "port-macs";
const ADDRESSES_SET: &str = "port-addresses";
pub(in super::super) const SOURCE_CHAIN: &str = "check-source";
const TARGET_CHAIN: &str = "check-target";
pub(in super::super) const DISCOVERY_CHAIN: &str = "discovery-only";

/// The register for the second field of a set key whose first field is an interface name, which takes four registers.
const SECOND: Register = Register(4);
pub(in super::super) const ETHER_TYPE_ARP: u16 = 0x0806;
const ICMP_V6: u8 = 58;
/// Message types of neighbour discovery (RFC 4861, section 4).
const ROUTER_ADVERTISEMENT: u8 = 134;
const SOLICITATION: u8 = 135;
pub(in super::super) const ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

/// Whether a table has the anti-spoofing rules that limit each bridge port to its own addresses.
pub(super) fn binds_addresses(table: &Table) -> bool {
    table.chains.contains_key(SOURCE_CHAIN)
}

pub(in super::super) fn render_endpoints<'a>(
    ports: impl IntoIterator<Item = &'a OverlayPort>,
    table: &mut Table,
) {
    for name in [HOST_SET, GUARDED_SET, BLOCKED_SET] {
        table.sets.insert(name.into(), Set::new(&[Field::Link], &[]));
    }
    table.sets.insert(MACS_SET.into(), Set::new(&[Field::Link, Field::Mac], &[]));
    for of in Family::BOTH {
        table
            .sets
            .insert(set_name(ADDRESSES_SET, of), Set::new(&[Field::Link, address_field(of)], &[]));
    }
    for port in ports {
        let name = link(&port.name);
        let sets: &[&str] = match port.mode {
            PortMode::Host => &[HOST_SET],
            PortMode::Open => &[],
            PortMode::Restricted(_) => &[GUARDED_SET],
            PortMode::Blocked => &[GUARDED_SET, BLOCKED_SET],
        };
        for set in sets {
            add_element(table, set, name.clone());
        }
        add_element(table, MACS_SET, [&name[..], &port.mac.0, &[0; 2]].concat());
        for at in &port.addresses {
            add_element(
                table,
                &set_name(ADDRESSES_SET, Family::of(*at)),
                [name.clone(), address(*at)].concat(),
            );
        }
    }
}

/// Matches a neighbour advertisement whose target address belongs to the bridge port that sent it.
pub(super) fn match_own_target() -> Vec<Expr> {
    port_has(Meta::InLink, load_target(SECOND), &set_name(ADDRESSES_SET, Family::V6))
}

/// Loads the address that a neighbour advertisement is about.
pub(in super::super) fn load_target(into: Register) -> Expr {
    Expr::Payload { base: Header::Transport, offset: 8, length: 16, into }
}

/// Adds the chains. If `own_targets` is set, each port may send only from its own addresses, and its neighbour
/// advertisements must match one of the expressions in `own_targets`.
pub(in super::super) fn render_chains(own_targets: Option<Vec<Vec<Expr>>>, table: &mut Table) {
    let discovery_only = || Verdict::Jump(DISCOVERY_CHAIN.into());
    let mut from = vec![
        rule(&[match_link(Meta::InLink, VXLAN)], Verdict::Accept),
        rule(&[meta_in_set(Meta::InLink, BLOCKED_SET)], discovery_only()),
    ];
    if let Some(mut targets) = own_targets {
        from.push(rule(&[], Verdict::Goto(SOURCE_CHAIN.into())));
        table.add_regular_chain(SOURCE_CHAIN, source_rules());
        // Let any port advertise link-local addresses, which serve only neighbour discovery and so need no owner.
        targets.push(is_link_local(Header::Transport));
        let rules = targets.into_iter().map(|it| rule(&[it], Verdict::Accept)).collect();
        table.add_regular_chain(TARGET_CHAIN, rules);
    }
    let unguarded =
        vec![Expr::Meta(Meta::OutLink, FIRST), Expr::NotIn { set: GUARDED_SET.into(), key: FIRST }];
    let to_own_address = |of| {
        let is_own =
            port_has(Meta::OutLink, load(address_field(of), SECOND), &set_name(ADDRESSES_SET, of));
        rule(&[match_ip(of), is_own], Verdict::Accept)
    };
    let to = vec![
        rule(&[unguarded], Verdict::Accept),
        rule(&[meta_in_set(Meta::OutLink, BLOCKED_SET)], discovery_only()),
        to_own_address(Family::V4),
        to_own_address(Family::V6),
        rule(&[], discovery_only()),
    ];
    let mut rules = vec![rule(&[match_ether_type(ETHER_TYPE_ARP)], Verdict::Return)];
    rules.extend(pass_discovery(&match_ip(Family::V6)));
    rules.push(rule(&[], Verdict::Drop));
    table.add_chain("from-port", chain(Kind::Filter, Hook::Prerouting, RAW, from));
    table.add_chain("to-port", chain(Kind::Filter, Hook::Forward, RAW, to));
    table.add_regular_chain(DISCOVERY_CHAIN, rules);
}

fn source_rules() -> Vec<Rule> {
    let field = |base, offset, length| Expr::Payload { base, offset, length, into: SECOND };
    let owns = |of, loaded| port_has(Meta::InLink, loaded, &set_name(ADDRESSES_SET, of));
    let own_source = |of| owns(of, load_source_into(of, SECOND));
    let own_mac = || port_has(Meta::InLink, load(Field::Mac, SECOND), MACS_SET);
    let accept = |matches: &[Vec<Expr>]| rule(&[matches.concat(), own_mac()], Verdict::Accept);
    let icmp = |kind| [match_ip(Family::V6), match_icmp_v6(kind)].concat();
    let arp_mac = port_has(Meta::InLink, field(Header::Network, 8, 6), MACS_SET);
    let arp_address = owns(Family::V4, field(Header::Network, 14, 4));
    vec![
        accept(&[match_ip(Family::V4), own_source(Family::V4)]),
        rule(&[meta_in_set(Meta::InLink, HOST_SET)], Verdict::Accept),
        accept(&[match_ether_type(ETHER_TYPE_ARP), arp_mac, arp_address]),
        rule(&[icmp(ADVERTISEMENT), own_mac()], Verdict::Jump(TARGET_CHAIN.into())),
        rule(&[icmp(ADVERTISEMENT)], Verdict::Drop),
        rule(&[icmp(ROUTER_ADVERTISEMENT)], Verdict::Drop),
        rule(&[icmp(REDIRECT)], Verdict::Drop),
        accept(&[match_ip(Family::V6), own_source(Family::V6)]),
        accept(&[icmp(SOLICITATION), is_link_local(Header::Network)]),
        rule(&[], Verdict::Drop),
    ]
}

/// Matches a link-local address at offset 8 of the header `base`. That is the source address in an IPv6 header, and the
/// target address in a neighbour advertisement.
fn is_link_local(base: Header) -> Vec<Expr> {
    vec![Expr::Payload { base, offset: 8, length: 2, into: FIRST }, equals(vec![0xfe, 0x80])]
}

/// Returns from the chain for neighbour solicitations and advertisements.
pub(in super::super) fn pass_discovery(match_v6: &[Expr]) -> [Rule; 2] {
    [SOLICITATION, ADVERTISEMENT]
        .map(|kind| rule(&[match_v6.into(), match_icmp_v6(kind)], Verdict::Return))
}

/// Matches if `set` contains the pair of the packet's bridge port and the value that the expression `loaded` puts into
/// [`SECOND`].
fn port_has(port: Meta, loaded: Expr, set: &str) -> Vec<Expr> {
    vec![Expr::Meta(port, FIRST), loaded, Expr::Lookup { set: set.into(), key: FIRST, into: None }]
}

pub(in super::super) fn match_ip(of: Family) -> Vec<Expr> {
    match_ether_type(if of == Family::V4 { 0x0800 } else { 0x86dd })
}

/// Matches the Ethernet type in the frame's header. `meta protocol` would also match VLAN-tagged frames, which must not
/// be allowed: they bypass connection tracking, and a receiver accepts frames tagged with VLAN 0 as if they were
/// untagged.
pub(in super::super) fn match_ether_type(kind: u16) -> Vec<Expr> {
    let loaded = Expr::Payload { base: Header::Link, offset: 12, length: 2, into: FIRST };
    vec![loaded, equals(kind.to_be_bytes().into())]
}

pub(in super::super) fn match_icmp_v6(kind: u8) -> Vec<Expr> {
    match_icmp(ICMP_V6, kind)
}
