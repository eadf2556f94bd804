//! Packets that conntrack can't place (`ct state invalid`), such as a segment that was delayed for long. The kernel
//! lets them pass, but translates nothing about them.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `resets` | output, filter + 5 | drops the reset that would answer such a packet: this host doesn't know the untranslated addresses, and the reset would end a healthy connection |
//!
//! `forward` drops those of endpoints, which would show an endpoint's own address to the outside.

use alloc::{string::String, vec, vec::Vec};

use super::{
    Chain, Ct, Expr, Header, Hook, Kind, Protocol, Rule, Verdict,
    render::{FILTER, FIRST, chain, ct_has, equals, protocol},
    state,
};

/// Offset of TCP's flags, and the flag RST.
const FLAGS: u32 = 13;
const RESET: u8 = 4;

/// Matches these packets.
pub(super) fn is_invalid() -> Vec<Expr> {
    ct_has(Ct::State, state::INVALID)
}

/// The chain for the host's table and for those of sandboxes.
pub(super) fn resets() -> (String, Chain) {
    let mut rule: Rule = is_invalid();
    rule.extend([protocol(FIRST), equals(vec![Protocol::Tcp.number()])]);
    rule.extend([
        Expr::Payload { base: Header::Transport, offset: FLAGS, length: 1, into: FIRST },
        Expr::Mask(FIRST, vec![RESET]),
        equals(vec![RESET]),
        Expr::Verdict(Verdict::Drop),
    ]);
    ("resets".into(), chain(Kind::Filter, Hook::Output, FILTER, vec![rule]))
}
