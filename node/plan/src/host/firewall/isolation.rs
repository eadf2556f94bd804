//! Isolates the bridge ports of endpoints with published ports, on hosts with `br_netfilter`.
//!
//! With `br_netfilter`, the kernel applies DNAT while a packet is on the bridge. If the new destination is on
//! the same bridge, the packet is bridged rather than routed, and can't pass between two isolated ports.
//! These ports therefore don't get the `isolated` flag, and our `bridge` table isolates them instead.
//!
//! | set or chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `ports` | – | these ports |
//! | `isolate` | forward, filter + 5 | drops frames from and to them, unless they were sent to the bridge itself |

use alloc::{collections::BTreeSet, vec, vec::Vec};

use super::{
    Expr, Field, Hook, Kind, Meta, Rule, Set, Table, Verdict,
    render::{FIRST, chain, differs, link, meta_in_set, rule},
};
use crate::records::LinkName;

const PORTS_SET: &str = "ports";
/// The priority of the isolation chain, which runs just after the standard `filter` priority of `bridge` tables.
const FILTER_PRIORITY: i32 = -195;
/// The packet type of a frame sent to the bridge's own MAC address. A bridge forwards such a frame only after
/// DNAT.
const PACKET_HOST: u8 = 0;

/// Builds the `bridge` table, or returns `None` if `ports` is empty.
pub(super) fn table(ports: &BTreeSet<LinkName>) -> Option<Table> {
    if ports.is_empty() {
        return None;
    }
    let set = Set::of(&[Field::Link], ports.iter().map(link));
    let isolate = chain(Kind::Filter, Hook::Forward, FILTER_PRIORITY, drop_bridged(PORTS_SET));
    Some(Table {
        sets: [(PORTS_SET.into(), set)].into(),
        chains: [("isolate".into(), isolate)].into(),
    })
}

/// Builds the rules that drop bridged frames from or to the ports in `set`. Frames that are bridged as a result of DNAT
/// to a published port are exempt.
pub(super) fn drop_bridged(set: &str) -> Vec<Rule> {
    let direct = || vec![Expr::Meta(Meta::PacketType, FIRST), differs(vec![PACKET_HOST])];
    let drop = |end| rule(&[meta_in_set(end, set), direct()], Verdict::Drop);
    [Meta::InLink, Meta::OutLink].map(drop).into()
}
