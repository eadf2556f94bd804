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

use alloc::{vec, vec::Vec};

use ipnet::IpNet;

use super::{
    Ct, Expr, Family, Field, Header, Hook, Kind, Mesh, Meta, Rule, Table, Verdict,
    render::{
        FILTER, FIRST, RAW, chain, ct_has, encode_link_name, equals, family, load, match_source,
        match_subnet, protocol,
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
    let on = |meta, name: &str| vec![Expr::Meta(meta, FIRST), equals(encode_link_name(name))];
    let then = |parts: &[Vec<Expr>], verdict| -> Rule {
        [parts.concat(), vec![Expr::Verdict(verdict)]].concat()
    };
    let (all, members) = (IpNet::V4(RANGE), IpNet::V4(CLUSTER_RANGE));
    let to = |range| match_subnet(range, load(Field::V4, FIRST));
    let (v4, published) = (|| family(Family::V4), || ct_has(Ct::Status, status::DNAT));
    let forged = then(&[v4(), match_source(&all)], Verdict::Drop);
    let of_mesh = mesh.map(|mesh| then(&[on(Meta::InLink, mesh.link.as_str())], Verdict::Accept));
    let (from, into) = (|| on(Meta::InLink, LINK), || on(Meta::OutLink, LINK));
    let errors = ICMP_ERRORS.map(|kind| then(&[v4(), match_icmp_type(kind)], Verdict::Accept));
    let mut arriving = vec![
        then(&[from(), v4(), to(&all)], Verdict::Accept),
        then(&[from()], Verdict::Drop),
        then(&[on(Meta::InLink, LOOPBACK)], Verdict::Accept),
    ];
    arriving.extend(of_mesh.into_iter().chain(errors.clone()).chain([forged.clone()]));
    let mut astray =
        vec![then(&[published()], Verdict::Accept), then(&[v4(), to(&all)], Verdict::Drop)];
    astray.extend(errors.into_iter().chain([forged]));
    let own = [LINK, LOOPBACK].map(|name| then(&[on(Meta::OutLink, name)], Verdict::Accept));
    let leaving = [own.into(), astray].concat();
    let forward = vec![
        then(&[from(), into(), v4(), match_source(&members), to(&members)], Verdict::Accept),
        then(&[published()], Verdict::Accept),
        then(&[from()], Verdict::Drop),
        then(&[into()], Verdict::Drop),
    ];
    table.chains.extend([
        ("wireguard-in".into(), chain(Kind::Filter, Hook::Prerouting, RAW, arriving)),
        ("wireguard-out".into(), chain(Kind::Filter, Hook::Postrouting, FILTER, leaving)),
        ("wireguard-forward".into(), chain(Kind::Filter, Hook::Forward, FILTER, forward)),
    ]);
}

/// Matches ICMP messages of one type.
fn match_icmp_type(kind: u8) -> Vec<Expr> {
    let loaded = Expr::Payload { base: Header::Transport, offset: 0, length: 1, into: FIRST };
    vec![protocol(FIRST), equals(vec![ICMP]), loaded, equals(vec![kind])]
}
