//! The rules in the namespace of a [device gateway](crate::devices).
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `devices-in` | input, filter + 5 | keeps containers from using the gateway's resolver, which has no egress rules |
//! | `devices-forward` | forward, filter + 5 | allows only connections from a device to the overlay |
//! | `devices-source` | postrouting, srcnat + 5 | masquerades those connections |
//!
//! No rule limits the destinations, because the namespace has a route to nothing but its overlays' subnets.

use alloc::vec;

use super::{
    Ct, Expr, Hook, Kind, Meta, Protocol, Rule, Table, Verdict,
    render::{FILTER, FIRST, SRCNAT, chain, ct_has, equals, match_link, match_protocol, rule},
    state,
};
use crate::devices::{OVERLAY_LINK, TUNNEL_LINK};

pub(super) fn render(table: &mut Table) {
    let input = [Protocol::Udp, Protocol::Tcp].map(|it| {
        let from_overlay = match_overlay(Meta::InLink);
        rule(&[from_overlay, match_protocol(it), ct_has(Ct::State, state::NEW)], Verdict::Drop)
    });
    let (from_device, to_overlay) =
        (match_link(Meta::InLink, TUNNEL_LINK), match_overlay(Meta::OutLink));
    let forward = vec![
        rule(&[ct_has(Ct::State, state::ESTABLISHED | state::RELATED)], Verdict::Accept),
        rule(&[from_device, to_overlay.clone(), ct_has(Ct::State, state::NEW)], Verdict::Accept),
        rule(&[], Verdict::Drop),
    ];
    let source = vec![[to_overlay, vec![Expr::Masquerade]].concat()];
    table.add_chain("devices-in", chain(Kind::Filter, Hook::Input, FILTER, input.into()));
    table.add_chain("devices-forward", chain(Kind::Filter, Hook::Forward, FILTER, forward));
    table.add_chain("devices-source", chain(Kind::Nat, Hook::Postrouting, SRCNAT, source));
}

/// Matches any of the gateway's interfaces on overlays.
fn match_overlay(end: Meta) -> Rule {
    vec![Expr::Meta(end, FIRST), equals(OVERLAY_LINK.into())]
}
