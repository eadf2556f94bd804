//! The parts of rules that the policies of the host and of overlays have in common.

use alloc::{vec, vec::Vec};

use super::{
    Ct, Expr, Rule,
    render::{FIRST, ct_has, equals, protocol},
    state,
};
use crate::access::Ports;

/// Matches connections whose `port` is among `ports`. `None` matches all connections.
pub(super) fn match_ports(ports: Option<Ports>, port: Ct) -> Vec<Expr> {
    let Some(Ports { protocol: of, first, last }) = ports else { return Vec::new() };
    // The kernel evaluates a comparison inline, but a range by a function call.
    let in_range = if first == last {
        equals(first.to_be_bytes().into())
    } else {
        Expr::Between { from: FIRST, first, last }
    };
    vec![protocol(FIRST), equals(vec![of.number()]), Expr::Ct(port, FIRST), in_range]
}

pub(super) fn count_attempts() -> Rule {
    [ct_has(Ct::State, state::NEW), vec![Expr::counter()]].concat()
}
