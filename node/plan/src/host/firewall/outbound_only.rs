//! Limits the interfaces of the `host_access` setting to connections that the host has opened.
//!
//! The chain runs before DNAT and routing, so containers reach neither the host's services, nor its published ports, nor
//! anything behind the host.

use alloc::vec;

use super::{
    Ct, Expr, Family, Hook, HostFirewall, Kind, Meta, Table, Verdict,
    render::{FIRST, chain, ct_has, differs, family, match_icmp, rule},
    state,
};
use crate::host::links::HOST_ACCESS_PREFIX;

/// The chain's priority, which runs it after connection tracking and before DNAT.
const PRIORITY: i32 = -145;
const ICMP_V6: u8 = 58;
/// Neighbour solicitation and advertisement (RFC 4861).
const NEIGHBOUR_DISCOVERY: [u8; 2] = [135, 136];

pub(super) fn render(firewall: &HostFirewall, table: &mut Table) {
    if !firewall.own_links.keys().any(|link| link.as_str().starts_with(HOST_ACCESS_PREFIX)) {
        return;
    }
    let is_other = differs(HOST_ACCESS_PREFIX.into());
    let mut rules = vec![
        rule(&[vec![Expr::Meta(Meta::InLink, FIRST), is_other]], Verdict::Accept),
        rule(&[ct_has(Ct::State, state::ESTABLISHED | state::RELATED)], Verdict::Accept),
    ];
    let discovery = |kind| rule(&[family(Family::V6), match_icmp(ICMP_V6, kind)], Verdict::Accept);
    rules.extend(NEIGHBOUR_DISCOVERY.map(discovery));
    rules.push(rule(&[], Verdict::Drop));
    table.add_chain("outbound-only", chain(Kind::Filter, Hook::Prerouting, PRIORITY, rules));
}
