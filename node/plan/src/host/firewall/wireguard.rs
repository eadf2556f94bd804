//! Protects the WireGuard link. WireGuard addresses are valid only on that link, a relay forwards only
//! packets between members, and the host's own servers and published ports are closed to other hosts.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `wireguard-in` | prerouting, raw + 5 | drops WireGuard sources on other links, and other destinations on the WireGuard link |
//! | `wireguard-host` | prerouting, dstnat - 50 | admits only replies, ICMP, IPsec and the open ports to the host |
//! | `wireguard-out` | postrouting, filter + 5 | drops packets with WireGuard addresses that would leave another link in cleartext |
//! | `wireguard-forward` | forward, filter + 5 | allows only packets between members, and connections to published ports |
//!
//! Connections through published ports are exempt, because containers and the routing mesh see WireGuard
//! addresses as client addresses. ICMP errors are also exempt, because Amazon EC2 routers send them from this
//! range.

use alloc::{collections::BTreeSet, vec, vec::Vec};

use ipnet::IpNet;

use super::{
    Ct, Expr, Family, Field, Header, Hook, Kind, Mesh, Meta, Protocol, Rule, Table, Verdict,
    expr::RTN_UNICAST,
    render::{
        FILTER, FIRST, RAW, chain, ct_has, differs, encode_link_name, equals, family, load,
        match_icmp, match_link, match_protocol, match_source, match_subnet, match_udp_port,
        protocol, rule,
    },
    state, status,
};
use crate::{
    host::links::LOOPBACK,
    wireguard::{CLUSTER_RANGE, LINK, RANGE},
};

/// The IP protocol number of ICMP. `ICMP_ERRORS` are "destination unreachable" and "time exceeded" (RFC 792).
const ICMP: u8 = 1;
const ICMP_ERRORS: [u8; 2] = [3, 11];
const ESP: u8 = 50;
/// A priority after connection tracking, and before any program translates a published port.
const BEFORE_DSTNAT: i32 = -150;
/// Tailscale's default port, and the first bytes of its path probes on any port. Tailscale tries every address of a host,
/// and would send its own traffic through a tunnel that may run over Tailscale.
const TAILSCALE_PORT: u16 = 41_641;
const TAILSCALE_PROBE: [u8; 4] = *b"TS\xf0\x9f";
const UDP_HEADER_LEN: u32 = 8;

/// Adds the chains that confine WireGuard addresses to the WireGuard link.
pub(super) fn render(
    mesh: Option<&Mesh>,
    open_ports: &BTreeSet<(Protocol, u16)>,
    table: &mut Table,
) {
    let (all, members) = (IpNet::V4(RANGE), IpNet::V4(CLUSTER_RANGE));
    let to = |range| match_subnet(range, load(Field::V4, FIRST));
    let (v4, published) = (|| family(Family::V4), || ct_has(Ct::Status, status::DNAT));
    let forged = rule(&[v4(), match_source(&all)], Verdict::Drop);
    let of_mesh = mesh.map(|mesh| rule(&[mesh.match_input()], Verdict::Accept));
    let (from, into) = (|| match_link(Meta::InLink, LINK), || match_link(Meta::OutLink, LINK));
    let errors = ICMP_ERRORS.map(|kind| rule(&[v4(), match_icmp(ICMP, kind)], Verdict::Accept));
    let payload =
        Expr::Payload { base: Header::Transport, offset: UDP_HEADER_LEN, length: 4, into: FIRST };
    let is_probe = [match_protocol(Protocol::Udp), vec![payload, equals(TAILSCALE_PROBE.into())]];
    let mut arriving = vec![
        // Both ends probe at once, so each probe would otherwise pass as a reply.
        rule(&[from(), match_udp_port(TAILSCALE_PORT)], Verdict::Drop),
        rule(&[from(), is_probe.concat()], Verdict::Drop),
        // Without connection tracking, no NAT rule can redirect a relayed packet to this host or its containers.
        [from(), match_relayed(), vec![Expr::Untracked]].concat(),
        rule(&[from(), v4(), to(&all)], Verdict::Accept),
        rule(&[from()], Verdict::Drop),
        rule(&[match_link(Meta::InLink, LOOPBACK)], Verdict::Accept),
    ];
    arriving.extend(of_mesh.into_iter().chain(errors.clone()).chain([forged.clone()]));
    let mut astray =
        vec![rule(&[published()], Verdict::Accept), rule(&[v4(), to(&all)], Verdict::Drop)];
    astray.extend(errors.into_iter().chain([forged]));
    let own =
        [LINK, LOOPBACK].map(|name| rule(&[match_link(Meta::OutLink, name)], Verdict::Accept));
    let leaving = [own.into(), astray].concat();
    let forward = vec![
        rule(&[from(), into(), v4(), match_source(&members), to(&members)], Verdict::Accept),
        rule(&[published()], Verdict::Accept),
        rule(&[from()], Verdict::Drop),
        rule(&[into()], Verdict::Drop),
    ];
    table.add_chain("wireguard-in", chain(Kind::Filter, Hook::Prerouting, RAW, arriving));
    let to_host = chain(Kind::Filter, Hook::Prerouting, BEFORE_DSTNAT, host_rules(open_ports));
    table.add_chain("wireguard-host", to_host);
    table.add_chain("wireguard-out", chain(Kind::Filter, Hook::Postrouting, FILTER, leaving));
    table.add_chain("wireguard-forward", chain(Kind::Filter, Hook::Forward, FILTER, forward));
}

fn host_rules(open_ports: &BTreeSet<(Protocol, u16)>) -> Vec<Rule> {
    let is_elsewhere = vec![Expr::Meta(Meta::InLink, FIRST), differs(encode_link_name(LINK))];
    let ports = open_ports.iter().map(|(of, port)| {
        let has_port = vec![load(Field::Port, FIRST), equals(port.to_be_bytes().into())];
        [match_protocol(*of), has_port].concat()
    });
    let protocols = [ICMP, ESP].map(|number| vec![protocol(FIRST), equals(vec![number])]);
    let others = [ct_has(Ct::State, state::ESTABLISHED | state::RELATED), match_relayed()];
    let admitted = [is_elsewhere].into_iter().chain(ports).chain(protocols).chain(others);
    admitted.map(|it| rule(&[it], Verdict::Accept)).chain([rule(&[], Verdict::Drop)]).collect()
}

/// Matches packets for another machine. A broadcast would reach the host's own servers.
fn match_relayed() -> Vec<Expr> {
    vec![Expr::DestinationType(FIRST), equals(RTN_UNICAST.to_ne_bytes().into())]
}
