//! Published ports at `::1`. Linux drops packets for that address that come in by a link, and has no setting against
//! it as it has for 127.0.0.1 (`route_localnet`). An endpoint's reply is for `::1` as soon as its translation is
//! undone.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `localhost-back` | prerouting, dstnat + 5 | sends such replies to another address of this host |
//! | `localhost-in` | input, srcnat + 5 | restores `::1` when they have arrived |
//!
//! Only replies can have `::1` at these hooks: the kernel drops all other packets that come in with it.

use alloc::{string::String, vec, vec::Vec};
use core::net::{IpAddr, Ipv6Addr};

use super::{
    Chain, Ct, Expr, Family, Header, Hook, Kind, Meta, Rule,
    render::{BRIDGES, DSTNAT, FIRST, SRCNAT, address, chain, equals, family, known, source_v6},
};

/// Offset of the destination address in an IPv6 header.
const DESTINATION: u32 = 24;

/// The chains. Replies are sent `by` this other address of the host.
pub(super) fn chains(by: Ipv6Addr) -> [(String, Chain); 2] {
    let comes = || [known(Meta::InLink, BRIDGES), family(Family::V6)].concat();
    let lead_to = |to: Ipv6Addr| {
        let from = FIRST;
        [
            Expr::Immediate(address(IpAddr::V6(to)), from),
            Expr::Write {
                base: Header::Network,
                offset: DESTINATION,
                length: 16,
                from,
                summed: true,
            },
        ]
    };
    let mut back: Rule = comes();
    back.extend([Expr::Ct(Ct::Direction, FIRST), equals(vec![1])]);
    back.push(Expr::Payload {
        base: Header::Network,
        offset: DESTINATION,
        length: 16,
        into: FIRST,
    });
    back.push(equals(address(IpAddr::V6(Ipv6Addr::LOCALHOST))));
    back.extend(lead_to(by));
    let mut comes_in: Rule = comes();
    comes_in.extend(source_v6(Ipv6Addr::LOCALHOST));
    comes_in.extend(lead_to(Ipv6Addr::LOCALHOST));
    [
        ("localhost-back".into(), chain(Kind::Filter, Hook::Prerouting, DSTNAT, vec![back])),
        ("localhost-in".into(), chain(Kind::Filter, Hook::Input, SRCNAT, vec![comes_in])),
    ]
}

/// Masquerades the host's requests from `::1` to endpoints.
pub(super) fn masqueraded() -> Vec<Expr> {
    let mut rule = family(Family::V6);
    rule.extend(source_v6(Ipv6Addr::LOCALHOST));
    rule.extend(known(Meta::OutLink, BRIDGES));
    rule.push(Expr::Masquerade);
    rule
}
