//! Rejects connections that a container opens through a gateway link which is meant to carry only replies.
//!
//! Omitting the default route is not enough. Applications such as torrent clients bind a socket to each address of
//! their container, and would then bypass the container's VPN.

use alloc::vec;

use super::{
    Ct, Expr, Family, Hook, HostFirewall, Kind, Meta, Protocol, Refusal, Set, Table, Verdict,
    render::{
        BRIDGES_SET, address, address_field, chain, ct_has, family, in_set, load_source,
        match_protocol, meta_in_set, rule, set_name,
    },
    state,
};

const NAME: &str = "replies-only";
/// This priority runs before other firewalls, which would drop the packet and leave the client waiting.
const PRIORITY: i32 = -10;

pub(super) fn render(firewall: &HostFirewall, table: &mut Table) {
    if firewall.replies_only.is_empty() {
        return;
    }
    let rules = [Family::V4, Family::V6].map(|of| {
        let own = firewall.replies_only.iter().filter(|at| of.has(at)).copied().map(address);
        table.sets.insert(set_name(NAME, of), Set::of(&[address_field(of)], own));
        let from = in_set(load_source(of), &set_name(NAME, of));
        let is_new = ct_has(Ct::State, state::NEW);
        let parts = [is_new, meta_in_set(Meta::InLink, BRIDGES_SET), family(of), from];
        rule(&parts, Verdict::Jump(NAME.into()))
    });
    let reset = [match_protocol(Protocol::Tcp), vec![Expr::Reject(Refusal::Reset)]].concat();
    table.add_regular_chain(NAME, vec![reset, vec![Expr::Reject(Refusal::Unreachable)]]);
    for (name, hook) in [("replies-forward", Hook::Forward), ("replies-input", Hook::Input)] {
        table.add_chain(name, chain(Kind::Filter, hook, PRIORITY, rules.to_vec()));
    }
}
