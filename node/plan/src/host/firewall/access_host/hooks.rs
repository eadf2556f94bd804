//! The base chains for network policies in the host's `inet` table. They read a packet's connection instead
//! of its headers, so both directions get the same verdict.
//!
//! | map | key | chain |
//! | --- | --- | --- |
//! | `egress-v4` | the client's address | `egress-ID` |
//! | `inbound-v4` | the server's address after DNAT, for forwarded packets | `inbound-ID`, or `routed-ID` on one of Docker's own bridges |
//! | `proxied-v4` | the server's address on Docker's bridge, while Docker's ports are unknown | `proxied-ID` |

use alloc::{format, vec, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use super::{
    DOCKER_GATEWAY_BRIDGE, HostAccess, HostBridge, HostPort,
    ports::{ADDRESSES_SET, render_addresses},
    rules::{self, EGRESS_CHAIN_PREFIX, HOST_SET, match_block, match_untranslated},
};
use crate::{
    host::firewall::{
        Ct, Expr, Field, Hook, HostFirewall, Kind, Meta, Rule, Set, Table, Verdict,
        access_overlay::ports::pass_discovery,
        direct::match_copy,
        expr::RTN_UNICAST,
        frames::match_forged_source,
        render::{
            FIRST, address, address_field, chain, ct_has, encode_link_name, equals, family, in_set,
            link, load, load_source, match_same_bridge, rule, set_name,
        },
        state,
    },
    records::Family,
};

const EGRESS_MAP: &str = "egress";
const INBOUND_MAP: &str = "inbound";
const PROXIED_MAP: &str = "proxied";
const UNTRACKED_CHAIN: &str = "access-untracked";
/// This priority runs before other firewalls, so that a denied connection is rejected even if they would drop it.
pub(super) const PRIORITY: i32 = -10;

pub(super) fn render(access: &HostAccess, firewall: &HostFirewall, table: &mut Table) {
    render_addresses(access, table);
    for of in Family::BOTH {
        let own = access.host_addresses.iter().map(IpNet::addr).filter(|at| of.has(at));
        table.sets.insert(set_name(HOST_SET, of), Set::of(&[address_field(of)], own.map(address)));
        for map in [EGRESS_MAP, INBOUND_MAP, PROXIED_MAP] {
            table.sets.insert(set_name(map, of), Set::new(&[address_field(of)], &[Field::Chain]));
        }
    }
    for (sandbox, container) in &access.containers {
        if let Some((id, allowed)) = &container.egress {
            rules::render_egress(*id, sandbox, allowed, access, table);
            let chain = format!("{EGRESS_CHAIN_PREFIX}{id}");
            add_jumps(table, EGRESS_MAP, container.addresses(), &chain);
        }
        if let Some((id, allowed)) = &container.ingress {
            rules::render_inbound(*id, container, allowed, access, table);
            let routed = access.on_docker_bridges(container).map(|(at, _)| at);
            add_jumps(table, INBOUND_MAP, routed, &format!("routed-{id}"));
            add_jumps(table, INBOUND_MAP, container.addresses(), &format!("inbound-{id}"));
            let is_open = |port: &&HostPort| {
                port.bridge == HostBridge::Docker && !container.docker_ports.is_complete
            };
            for port in container.ports.iter().filter(is_open) {
                let chain = format!("proxied-{id}");
                table.add_regular_chain(&chain, rules::refuse_proxy(allowed, &container.covered));
                add_jumps(table, PROXIED_MAP, port.addresses.iter().copied(), &chain);
            }
        }
    }
    render_chains(access, firewall, table);
}

fn render_chains(access: &HostAccess, firewall: &HostFirewall, table: &mut Table) {
    let dispatch = |map, end: fn(Family) -> Ct| {
        Family::BOTH.map(|of| {
            vec![Expr::Ct(end(of), FIRST), Expr::Dispatch { map: set_name(map, of), key: FIRST }]
        })
    };
    let untracked = || ct_has(Ct::State, state::INVALID | state::UNTRACKED);
    let check_untracked = || rule(&[untracked()], Verdict::Goto(UNTRACKED_CHAIN.into()));
    let mut egress = vec![rule(&[ct_has(Ct::State, state::RELATED)], Verdict::Accept)];
    egress.extend(dispatch(EGRESS_MAP, Ct::Source));

    let mut forward = bypass_rules(firewall);
    forward.push(check_untracked());
    forward.extend(egress.clone());
    forward.extend(dispatch(INBOUND_MAP, Ct::ReplySource));

    let mut input = Vec::from(pass_discovery(&family(Family::V6)));
    input.push(check_untracked());
    input.extend(egress.clone());

    // The host's own connection to a container on Docker's bridge may come from Docker's proxy. It can be trusted only
    // once `docker_ports` knows the host ports on which to check the proxy's clients.
    let mut output = egress;
    let is_direct = || [ct_has(Ct::State, state::NEW), match_untranslated()].concat();
    output.extend(dispatch(PROXIED_MAP, Ct::ReplySource).map(|jump| [is_direct(), jump].concat()));

    // The first packet of a connection that bypasses that proxy leaves through the output hook too.
    output.extend(dispatch(INBOUND_MAP, Ct::ReplySource).map(|jump| [match_copy(), jump].concat()));

    let drop_guarded = |of| {
        [load_source(of), load(address_field(of), FIRST)].map(|end| {
            rule(&[family(of), in_set(end, &set_name(ADDRESSES_SET, of))], Verdict::Drop)
        })
    };
    let source = source_rules(access, firewall);
    table.add_chain("access-source", chain(Kind::Filter, Hook::Prerouting, PRIORITY, source));
    table.add_chain("access-forward", chain(Kind::Filter, Hook::Forward, PRIORITY, forward));
    table.add_chain("access-input", chain(Kind::Filter, Hook::Input, PRIORITY, input));
    table.add_chain("access-output", chain(Kind::Filter, Hook::Output, PRIORITY, output));
    table.add_regular_chain(UNTRACKED_CHAIN, Family::BOTH.map(drop_guarded).concat());
}

/// Builds the rules that accept or drop forwarded packets by their interfaces, regardless of a container's address.
fn bypass_rules(firewall: &HostFirewall) -> Vec<Rule> {
    let from = |name| vec![Expr::Meta(Meta::InLink, FIRST), equals(name)];
    let mut rules = Vec::new();
    if firewall.bridges.keys().any(|name| !firewall.isolating.contains(name)) {
        // Accept traffic between members of the same bridge network, which passes the forward hook if `br_netfilter` is
        // loaded.
        for direct in [match_untranslated(), ct_has(Ct::State, state::UNTRACKED)] {
            rules.push(rule(&[match_same_bridge(), direct], Verdict::Accept));
        }
    }
    // Drop new forwarded connections that arrive on the host's own overlay interfaces, unless they go to a published
    // port. Otherwise a container could use the host's overlay address as a router.
    for name in firewall.own_links.keys() {
        let is_first = ct_has(Ct::State, state::NEW);
        rules.push(rule(&[is_first, from(link(name)), match_untranslated()], Verdict::Drop));
    }
    rules
}

/// Drops new connections with a forged source address, which could pass for an allowed client of a published port, or
/// for a neighbour on one of Docker's bridges. Before Linux 5.19, the reverse path can be checked only at the prerouting hook.
fn source_rules(access: &HostAccess, firewall: &HostFirewall) -> Vec<Rule> {
    let gateways =
        firewall.isolating.iter().map(link).chain([encode_link_name(DOCKER_GATEWAY_BRIDGE)]);
    let gateways = gateways.map(|gateway| vec![Expr::Meta(Meta::InLink, FIRST), equals(gateway)]);
    let restricted = access.containers.values().filter(|it| it.ingress.is_some());
    let servers = restricted.flat_map(|it| access.on_docker_bridges(it));
    let servers = servers.map(|(at, _)| match_block(&at.into(), Ct::Destination));
    let drop_forged = |selected| {
        let is_first = ct_has(Ct::State, state::NEW | state::INVALID | state::UNTRACKED);
        let is_forwarded =
            vec![Expr::DestinationType(FIRST), equals(RTN_UNICAST.to_ne_bytes().into())];
        rule(&[is_first, selected, is_forwarded, match_forged_source().into()], Verdict::Drop)
    };
    gateways.chain(servers).map(drop_forged).collect()
}

fn add_jumps(table: &mut Table, map: &str, addresses: impl Iterator<Item = IpAddr>, chain: &str) {
    for at in addresses {
        let map = table.sets.entry(set_name(map, Family::of(at))).or_default();
        map.elements.insert(address(at), chain.into());
    }
}
