//! Protects the WireGuard link. WireGuard addresses are valid only on that link, and a relay forwards only
//! packets between members.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `wireguard-in` | prerouting, raw + 5 | drops WireGuard sources on other links, and other destinations on the WireGuard link |
//! | `wireguard-out` | postrouting, filter + 5 | drops packets with WireGuard addresses that would leave another link in cleartext |
//! | `wireguard-forward` | forward, filter + 5 | allows only packets between members, and connections to published ports |
//!
//! Connections through published ports are exempt, because containers and the routing mesh see WireGuard
//! addresses as client addresses. ICMP errors are also exempt, because Amazon EC2 routers send them from this
//! range.

use alloc::vec;

use ipnet::IpNet;

use super::{
    Ct, Family, Field, Hook, Kind, Mesh, Meta, Table, Verdict,
    render::{
        FILTER, FIRST, RAW, chain, ct_has, family, load, match_icmp, match_link, match_source,
        match_subnet, rule,
    },
    status,
};
use crate::{
    host::links::LOOPBACK,
    wireguard::{CLUSTER_RANGE, LINK, RANGE},
};

/// The IP protocol number of ICMP. `ICMP_ERRORS` are "destination unreachable" and "time exceeded" (RFC 792).
const ICMP: u8 = 1;
const ICMP_ERRORS: [u8; 2] = [3, 11];

/// Adds the chains that confine WireGuard addresses to the WireGuard link.
pub(super) fn render(mesh: Option<&Mesh>, table: &mut Table) {
    let (all, members) = (IpNet::V4(RANGE), IpNet::V4(CLUSTER_RANGE));
    let to = |range| match_subnet(range, load(Field::V4, FIRST));
    let (v4, published) = (|| family(Family::V4), || ct_has(Ct::Status, status::DNAT));
    let forged = rule(&[v4(), match_source(&all)], Verdict::Drop);
    let of_mesh = mesh.map(|mesh| rule(&[mesh.match_input()], Verdict::Accept));
    let (from, into) = (|| match_link(Meta::InLink, LINK), || match_link(Meta::OutLink, LINK));
    let errors = ICMP_ERRORS.map(|kind| rule(&[v4(), match_icmp(ICMP, kind)], Verdict::Accept));
    let mut arriving = vec![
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
    table.add_chain("wireguard-out", chain(Kind::Filter, Hook::Postrouting, FILTER, leaving));
    table.add_chain("wireguard-forward", chain(Kind::Filter, Hook::Forward, FILTER, forward));
}
