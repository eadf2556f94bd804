//! The stateless rules of the host's `bridge` table, which prevent address spoofing so that a source address identifies
//! a container. They extend the chains that overlays use, and ignore the ports of other software.

use alloc::{vec, vec::Vec};
use core::net::IpAddr;

use super::{HostAccess, HostBridge};
pub(super) use crate::host::firewall::access_overlay::ports::GUARDED_SET;
use crate::{
    host::firewall::{
        Expr, Field, Header, Hook, Kind, Layer, Meta, OverlayPort, PortMode, Rule, Set, Table,
        Tables, Verdict,
        access_overlay::ports::{
            self, ADVERTISEMENT, BLOCKED_SET, DISCOVERY_CHAIN, ETHER_TYPE_ARP, SOURCE_CHAIN,
            load_target, match_ether_type, match_icmp_v6, match_ip,
        },
        isolation::drop_bridged,
        render::{
            FIRST, RAW, address, address_field, chain, equals, in_set, link, load, load_source,
            meta_in_set, rule, set_name,
        },
    },
    records::{Family, LinkName},
};

/// The name prefix of the sets that hold the addresses of containers with policy rules.
pub(super) const ADDRESSES_SET: &str = "guarded";
const MACS_SET: &str = "guarded-macs";
const GATEWAY_SET: &str = "guarded-gateway-ports";
const OTHERS_SET: &str = "other-ports";
const OTHERS_CHAIN: &str = "check-other";
const OTHER_TARGET_CHAIN: &str = "check-other-target";

pub(super) fn render(access: &HostAccess, table: &mut Table) {
    let bound = access.containers.values().flat_map(|container| {
        container.ports.iter().map(|port| OverlayPort {
            name: port.name.clone(),
            mac: port.mac,
            // Allow all of the container's addresses on each of its ports, because replies follow the default route,
            // whichever port the request came through.
            addresses: container.addresses().collect(),
            mode: if container.is_pending {
                PortMode::Blocked
            } else {
                PortMode::Restricted([].into())
            },
        })
    });
    let bound: Vec<_> = bound.collect();
    ports::render_endpoints(&bound, table);
    let own_targets = bound.iter().flat_map(|port| {
        let from_port = || vec![Expr::Meta(Meta::InLink, FIRST), equals(link(&port.name))];
        match_targets(&port.addresses).map(move |target| [from_port(), target].concat())
    });
    ports::render_chains(Some(own_targets.collect()), table);
    let guarded = access.ports().flat_map(|port| match_targets(&port.addresses));
    let guarded = guarded.map(|target| rule(&[target], Verdict::Drop)).collect();
    render_addresses(access, table);
    let on_gateway = access.ports().filter(|port| port.bridge != HostBridge::Network);
    table.sets.extend([
        (GATEWAY_SET.into(), Set::of(&[Field::Link], on_gateway.map(|port| link(&port.name)))),
        (OTHERS_SET.into(), Set::of(&[Field::Link], access.other_ports.iter().map(link))),
        (MACS_SET.into(), Set::of(&[Field::Mac], access.ports().map(|port| port.mac.0.into()))),
    ]);
    let jump = |end, set, to: &str| rule(&[meta_in_set(end, set)], Verdict::Jump(to.into()));
    let from = vec![
        jump(Meta::InLink, BLOCKED_SET, DISCOVERY_CHAIN),
        jump(Meta::InLink, GUARDED_SET, SOURCE_CHAIN),
        jump(Meta::InLink, OTHERS_SET, OTHERS_CHAIN),
    ];
    let to_blocked = vec![jump(Meta::OutLink, BLOCKED_SET, DISCOVERY_CHAIN)];
    let between = [drop_bridged(GATEWAY_SET), to_blocked.clone()].concat();
    table.add_chain("from-port", chain(Kind::Filter, Hook::Prerouting, RAW, from));
    table.add_chain("to-port", chain(Kind::Filter, Hook::Forward, RAW, between));
    table.add_chain("from-host", chain(Kind::Filter, Hook::Output, RAW, to_blocked));
    table.add_regular_chain(OTHERS_CHAIN, drop_impersonation());
    table.add_regular_chain(OTHER_TARGET_CHAIN, guarded);
}

pub(super) fn render_addresses(access: &HostAccess, table: &mut Table) {
    for of in Family::BOTH {
        let all = access.ports().flat_map(|port| &port.addresses).filter(|at| of.has(at));
        let set = Set::of(&[address_field(of)], all.copied().map(address));
        table.sets.insert(set_name(ADDRESSES_SET, of), set);
    }
}

/// Builds the rules that drop frames which spoof the address of a container with policy rules.
fn drop_impersonation() -> Vec<Rule> {
    let claims = |of, loaded| in_set(loaded, &set_name(ADDRESSES_SET, of));
    let drop = |matches: &[Vec<Expr>]| rule(matches, Verdict::Drop);
    let (v4, v6) = (Family::V4, Family::V6);
    let arp_sender = Expr::Payload { base: Header::Network, offset: 14, length: 4, into: FIRST };
    vec![
        drop(&[in_set(load(Field::Mac, FIRST), MACS_SET)]),
        drop(&[match_ip(v4), claims(v4, load_source(v4))]),
        drop(&[match_ip(v6), claims(v6, load_source(v6))]),
        drop(&[match_ether_type(ETHER_TYPE_ARP), claims(v4, arp_sender)]),
        rule(
            &[match_ip(v6), match_icmp_v6(ADVERTISEMENT)],
            Verdict::Jump(OTHER_TARGET_CHAIN.into()),
        ),
    ]
}

/// Builds one match per IPv6 address, for neighbour advertisements with that target. A single set lookup would be
/// shorter, but older versions of `nft` don't know that the target field is an address, and would fail to load a saved
/// ruleset that contains the lookup.
fn match_targets(addresses: &[IpAddr]) -> impl Iterator<Item = Vec<Expr>> {
    let v6 = addresses.iter().filter(|at| at.is_ipv6());
    v6.map(|at| vec![load_target(FIRST), equals(address(*at))])
}

/// Whether a set of the `bridge` table has a port, or `None` if the set doesn't exist.
pub(super) fn is_listed(tables: &Tables, set: &str, port: &LinkName) -> Option<bool> {
    Some(tables.get(&Layer::Bridges)?.sets.get(set)?.elements.contains_key(&link(port)))
}
