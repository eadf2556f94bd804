//! The nftables rules for published port ranges.
//!
//! A range with the same port numbers on the host and the backend needs one rule per IP version, whatever its length,
//! because only the address is translated. If the range has several backend slots, it also gets its own map from slots
//! to addresses, such as `ports-v4-slots-range-0`.
//!
//! nftables can't add an offset to a port number. A shifted range, such as `8000-8009:9000-9009`, is therefore expanded
//! to single ports. A service or an endpoint may have at most [`MAX_SHIFTED`](crate::records::MAX_SHIFTED) such ports.

use alloc::{collections::BTreeMap, vec};
use core::net::{Ipv6Addr, SocketAddr};

use super::{
    Backs, Bind, Expr, Family, Field, Front, Rule, Set, Verdict,
    ports::SlotSelector,
    render::{
        FIRST, address, address_field, differs, equals, family, link, load, match_protocol, number,
    },
};

/// Builds the DNAT rule for a port range, such as `udp dport 30000-39999 dnat ip to SLOT map @NAME`. Also returns the
/// map from slots to backend addresses, if the rule needs it.
pub(super) fn rule(
    front: &Front,
    of: Family,
    slots: &[SocketAddr],
    choice: SlotSelector,
    name: &str,
) -> (Rule, Option<Set>) {
    let mut rule = family(of);
    match &front.bind {
        Bind::Address(at) => rule.extend([load(address_field(of), FIRST), equals(address(*at))]),
        Bind::Link(by) => rule.extend([load(Field::Link, FIRST), equals(link(by))]),
        Bind::Any if front.skips_loopback() => rule.extend(match_non_loopback(of)),
        Bind::Any => {}
    }
    rule.extend(match_protocol(front.protocol));
    let (first, last) = (front.port, front.numbers().last());
    rule.extend([load(Field::Port, FIRST), Expr::Between { from: FIRST, first, last }]);
    let translate = Expr::Dnat { family: of, address: FIRST, port: None };
    match slots {
        [] => rule.push(Expr::Verdict(Verdict::Accept)),
        [to] => rule.extend([Expr::Immediate(address(to.ip()), FIRST), translate]),
        _ => {
            rule.extend(choice.load(of, FIRST));
            rule.extend([
                Expr::Lookup { set: name.into(), key: FIRST, into: Some(FIRST) },
                translate,
            ]);
            let mut map = Set::new(&[Field::Number], &[address_field(of)]);
            let slots = slots.iter().enumerate();
            map.elements.extend(slots.map(|(slot, to)| (number(slot).into(), address(to.ip()))));
            return (rule, Some(map));
        }
    }
    (rule, None)
}

/// Matches destinations other than loopback: `ip daddr != 127.0.0.0/8`, or `ip6 daddr != ::1`.
fn match_non_loopback(of: Family) -> Rule {
    let to = load(address_field(of), FIRST);
    match of {
        Family::V4 => vec![to, Expr::Mask(FIRST, vec![255, 0, 0, 0]), differs(vec![127, 0, 0, 0])],
        Family::V6 => vec![to, differs(Ipv6Addr::LOCALHOST.octets().into())],
    }
}

/// Whether a range maps to different port numbers on the backend.
pub(super) fn is_shifted(front: &Front, backs: &Backs) -> bool {
    front.is_range() && backs.iter().any(|to| to.port() != front.port)
}

/// Expands all shifted ranges into single ports, except for ports that are also published individually.
pub(super) fn expand_shifted(published: &BTreeMap<Front, Backs>) -> BTreeMap<Front, Backs> {
    let mut singles: BTreeMap<Front, Backs> = BTreeMap::new();
    for (front, backs) in published.iter().filter(|(front, backs)| is_shifted(front, backs)) {
        for offset in 0..front.count {
            let shift = |port: u16| port.saturating_add(offset);
            let mut backs = backs.clone();
            backs.v4.iter_mut().for_each(|to| to.set_port(shift(to.port())));
            backs.v6.iter_mut().for_each(|to| to.set_port(shift(to.port())));
            let single = Front { port: shift(front.port), count: 1, ..front.clone() };
            singles.entry(single).or_default().absorb(backs);
        }
    }
    // An individually published port takes precedence over the same port in a range. Use the range's backends only for
    // an IP version in which the individual port has none.
    for (front, backs) in &mut singles {
        if let Some(own) = published.get(front) {
            backs.v4.retain(|_| own.v4.is_empty());
            backs.v6.retain(|_| own.v6.is_empty());
        }
    }
    singles.retain(|_, backs| backs.iter().next().is_some());
    singles
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::host::firewall::{Protocol, ports::render};

    fn range(count: u16, to: &[&str]) -> BTreeMap<Front, Backs> {
        let front = Front { bind: Bind::Any, protocol: Protocol::Udp, port: 30_000, count };
        let v4 = to.iter().map(|to| to.parse().unwrap()).collect();
        [(front, Backs { v4, ..Backs::default() })].into()
    }

    /// Returns the number of nftables rules and set elements that these published ports need.
    fn size(published: &BTreeMap<Front, Backs>) -> (usize, usize) {
        let (rules, sets) = render(published);
        (rules.len(), sets.values().map(|set| set.elements.len()).sum())
    }

    #[test]
    fn port_range_is_one_rule_regardless_of_its_length() {
        for count in [2, 10_000] {
            assert_eq!(size(&range(count, &["10.1.0.2:30000"])), (1, 0));
            assert_eq!(size(&range(count, &["10.1.0.2:30000", "10.1.0.3:30000"])), (1, 2));
        }
    }

    #[test]
    fn shifted_port_range_is_expanded_to_single_ports() {
        let mut published = range(3, &["10.1.0.2:9000"]);
        let ends = |published: &BTreeMap<Front, Backs>| -> Vec<(u16, u16)> {
            expand_shifted(published)
                .iter()
                .map(|(front, to)| (front.port, to.v4[0].port()))
                .collect()
        };
        assert_eq!(ends(&published), [(30_000, 9000), (30_001, 9001), (30_002, 9002)]);
        assert_eq!(size(&published), (1, 6));
        published.append(&mut range(1, &["10.1.0.3:80"]));
        assert_eq!(ends(&published), [(30_001, 9001), (30_002, 9002)]);
    }
}
