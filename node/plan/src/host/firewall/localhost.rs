//! Makes published ports reachable at `::1`.
//!
//! After reverse NAT, an endpoint's reply is addressed to `::1`. Linux drops such packets when they arrive on
//! a link, and has no IPv6 equivalent of `route_localnet`.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `localhost-out` | none | translates the host's requests to `::1` |
//! | `localhost-back` | prerouting, dstnat + 5 | sends such replies to another address of this host |
//! | `localhost-in` | input, srcnat + 5 | restores `::1` when they have arrived |
//!
//! Only replies can have the address `::1` at these hooks, because the kernel drops all packets that arrive
//! with it.

use alloc::{string::String, vec, vec::Vec};
use core::net::{IpAddr, Ipv6Addr};

use super::{
    Chain, Ct, Expr, Family, Field, Header, Hook, Kind, Meta, Rule, Verdict,
    render::{
        BRIDGES_SET, DSTNAT, FIRST, SRCNAT, address, chain, equals, family, jump_to_publish, load,
        load_source, meta_in_set, rule,
    },
};

/// Offset of the destination address in an IPv6 header.
const DESTINATION_OFFSET: u32 = 24;
const REQUEST_CHAIN: &str = "localhost-out";

/// Builds the chains. Replies are temporarily addressed to `by`, another address of this host.
pub(super) fn chains(by: Ipv6Addr) -> [(String, Chain); 3] {
    let comes = || [meta_in_set(Meta::InLink, BRIDGES_SET), family(Family::V6)].concat();
    let rewrite_to = |to: Ipv6Addr| {
        let from = FIRST;
        [
            Expr::Immediate(address(IpAddr::V6(to)), from),
            Expr::Write {
                base: Header::Network,
                offset: DESTINATION_OFFSET,
                length: 16,
                from,
                summed: true,
            },
        ]
    };
    let mut back: Rule = comes();
    back.extend([Expr::Ct(Ct::Direction, FIRST), equals(vec![1])]);
    back.extend(match_localhost(load(Field::V6, FIRST)));
    back.extend(rewrite_to(by));
    let mut comes_in: Rule = comes();
    comes_in.extend(match_localhost(load_source(Family::V6)));
    comes_in.extend(rewrite_to(Ipv6Addr::LOCALHOST));
    [
        (REQUEST_CHAIN.into(), Chain { base: None, rules: vec![jump_to_publish()] }),
        ("localhost-back".into(), chain(Kind::Filter, Hook::Prerouting, DSTNAT, vec![back])),
        ("localhost-in".into(), chain(Kind::Filter, Hook::Input, SRCNAT, vec![comes_in])),
    ]
}

/// Passes requests for `::1` to a chain that stays empty if the kernel rejects the rules for replies, as it may in a
/// user namespace. A client of `localhost` is then refused and tries IPv4, instead of waiting for its timeout.
pub(super) fn request_rule() -> Rule {
    let to_localhost = match_localhost(load(Field::V6, FIRST));
    rule(&[family(Family::V6), to_localhost], Verdict::Goto(REQUEST_CHAIN.into()))
}

/// Masquerades the host's requests from `::1` to endpoints.
pub(super) fn masquerade_rules() -> Vec<Expr> {
    let mut rule = family(Family::V6);
    rule.extend(match_localhost(load_source(Family::V6)));
    rule.extend(meta_in_set(Meta::OutLink, BRIDGES_SET));
    rule.push(Expr::Masquerade);
    rule
}

fn match_localhost(loaded: Expr) -> Vec<Expr> {
    vec![loaded, equals(Ipv6Addr::LOCALHOST.octets().into())]
}
