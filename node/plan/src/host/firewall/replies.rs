//! Drops new connections from the gateway links that may carry only replies.
//!
//! Routes alone don't prevent those connections. Applications such as torrent clients bind a socket to each address of
//! their container, and would then get past its VPN.

use super::{
    Ct, Expr, Family, Hook, HostFirewall, Kind, Meta, Set, Table, Verdict,
    render::{
        BRIDGES_SET, FIRST, address, address_field, chain, ct_has, family, load_source,
        meta_in_set, rule, set_name,
    },
    state,
};

const NAME: &str = "replies-only";
/// Just after connection tracking (`NF_IP_PRI_CONNTRACK`), so that the host's own ports are covered too.
const PRIORITY: i32 = -195;

pub(super) fn render(firewall: &HostFirewall, table: &mut Table) {
    if firewall.replies_only.is_empty() {
        return;
    }
    let rules = [Family::V4, Family::V6].map(|of| {
        let own = firewall.replies_only.iter().filter(|at| of.has(at)).copied().map(address);
        table.sets.insert(set_name(NAME, of), Set::of(&[address_field(of)], own));
        let listed = Expr::Lookup { set: set_name(NAME, of), key: FIRST, into: None };
        let from = [load_source(of), listed].into();
        let is_new = ct_has(Ct::State, state::NEW);
        rule(&[is_new, meta_in_set(Meta::InLink, BRIDGES_SET), family(of), from], Verdict::Drop)
    });
    table.add_chain(NAME, chain(Kind::Filter, Hook::Prerouting, PRIORITY, rules.into()));
}
