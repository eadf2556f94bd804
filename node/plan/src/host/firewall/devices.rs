//! The rules in the namespace of a [device gateway](crate::devices).
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `devices-in` | input, filter + 5 | keeps containers from using the gateway's resolver, which has no egress rules |
//! | `devices-forward` | forward, filter + 5 | allows only connections from a device to the overlay |
//! | `devices-source` | postrouting, srcnat + 5 | masquerades those connections |
//!
//! No rule limits the destinations, because the namespace has a route to nothing but the overlay's subnets.

use alloc::{vec, vec::Vec};

use super::{
    Ct, Expr, Hook, Kind, Meta, Protocol, Rule, Table, Verdict,
    render::{FILTER, FIRST, SRCNAT, chain, ct_has, encode_link_name, equals, protocol},
    state,
};
use crate::devices::{OVERLAY_LINK, TUNNEL_LINK};

pub(super) fn render(table: &mut Table) {
    let on = |meta, name| vec![Expr::Meta(meta, FIRST), equals(encode_link_name(name))];
    let then = |matches: &[Vec<Expr>], verdict| -> Rule {
        [matches.concat(), vec![Expr::Verdict(verdict)]].concat()
    };
    let input = [Protocol::Udp, Protocol::Tcp].map(|it| {
        let has_protocol = vec![protocol(FIRST), equals(vec![it.number()])];
        then(
            &[on(Meta::InLink, OVERLAY_LINK), has_protocol, ct_has(Ct::State, state::NEW)],
            Verdict::Drop,
        )
    });
    let (from_device, to_overlay) =
        (on(Meta::InLink, TUNNEL_LINK), on(Meta::OutLink, OVERLAY_LINK));
    let forward = vec![
        then(&[ct_has(Ct::State, state::ESTABLISHED | state::RELATED)], Verdict::Accept),
        then(&[from_device, to_overlay.clone(), ct_has(Ct::State, state::NEW)], Verdict::Accept),
        then(&[], Verdict::Drop),
    ];
    let source = vec![[to_overlay, vec![Expr::Masquerade]].concat()];
    table.chains.extend([
        ("devices-in".into(), chain(Kind::Filter, Hook::Input, FILTER, input.into())),
        ("devices-forward".into(), chain(Kind::Filter, Hook::Forward, FILTER, forward)),
        ("devices-source".into(), chain(Kind::Nat, Hook::Postrouting, SRCNAT, source)),
    ]);
}
