//! Guards of the WireGuard link. Its addresses count only on it, and a relay forwards nothing but packets between members.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `wireguard-in` | prerouting, raw + 5 | drops packets with its addresses that come by another link |
//! | `wireguard-out` | postrouting, filter + 5 | drops those that would leave by another link, in clear |
//! | `wireguard-forward` | forward, filter + 5 | lets packets between members and published ports pass, and nothing else |
//!
//! Connections through published ports are the exception: containers and the routing mesh see such addresses as those of
//! their clients.

use alloc::{vec, vec::Vec};

use ipnet::IpNet;

use super::{
    Ct, Expr, Family, Field, Hook, Kind, Mesh, Meta, Rule, Table, Verdict,
    render::{
        FILTER, FIRST, RAW, address_in, chain, ct_has, equals, family, link_called, load, source,
    },
    status,
};
use crate::{
    host::links::LOOPBACK,
    wireguard::{CLUSTER_RANGE, LINK, RANGE},
};

/// Adds the chains to a table.
pub(super) fn render(mesh: Option<&Mesh>, table: &mut Table) {
    let on = |meta, name: &str| vec![Expr::Meta(meta, FIRST), equals(link_called(name))];
    let then = |parts: &[Vec<Expr>], verdict| -> Rule {
        [parts.concat(), vec![Expr::Verdict(verdict)]].concat()
    };
    let (all, members) = (IpNet::V4(RANGE), IpNet::V4(CLUSTER_RANGE));
    let to = |range| address_in(range, load(Field::V4, FIRST));
    let (v4, published) = (|| family(Family::V4), || ct_has(Ct::Status, status::DNAT));
    let own = |meta| [LINK, LOOPBACK].map(|name| then(&[on(meta, name)], Verdict::Accept));
    let forged = then(&[v4(), source(&all)], Verdict::Drop);
    let of_mesh = mesh.map(|mesh| then(&[on(Meta::InLink, mesh.link.as_str())], Verdict::Accept));
    let arriving =
        [own(Meta::InLink).into(), Vec::from_iter(of_mesh), vec![forged.clone()]].concat();
    let astray =
        vec![then(&[published()], Verdict::Accept), forged, then(&[v4(), to(&all)], Verdict::Drop)];
    let leaving = [own(Meta::OutLink).into(), astray].concat();
    let (from, into) = (|| on(Meta::InLink, LINK), || on(Meta::OutLink, LINK));
    let forward = vec![
        then(&[from(), into(), v4(), source(&members), to(&members)], Verdict::Accept),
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
