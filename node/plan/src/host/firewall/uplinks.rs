//! Marks connections to published ports on host addresses that use source-based routing.
//!
//! A reply is routed while it still has the backend's source address, so it misses the host's routing rules
//! for the published address. The reply gets a mark that represents that address, and [`crate::host::policy`]
//! duplicates the rules for the mark.
//!
//! | map or chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `uplinks-v4`, `uplinks-v6` | – | the mark of each such address |
//! | `uplink-in` | prerouting, dstnat + 10 | sends replies of backends to `uplink-mark`, and also requests (for `rp_filter`) |
//! | `uplink-out` | output, dstnat + 10 | the same for errors that this host sends to clients |
//! | `uplink-mark` | – | sets the mark |
//! | `uplink-unmark` | postrouting, filter + 5 | clears it: an uplink that is a tunnel would route its own packets by it |

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec,
    vec::Vec,
};
use core::net::IpAddr;

use ipnet::IpNet;

use super::{
    Ct, Expr, Family, Field, Hook, Kind, Meta, Rule, Set, Table, Target, Verdict, mark,
    mesh::match_direction,
    render::{
        BRIDGES_SET, DSTNAT, FILTER, FIRST, address, address_field, chain, ct_has, equals, family,
        load, match_masked, match_source, match_subnet, meta_in_set, rule,
    },
    state, status,
};

const MARK_CHAIN: &str = "uplink-mark";
const AFTER_DSTNAT: i32 = DSTNAT + 5;

/// Selects the connections to mark for source-based routing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uplinks {
    /// Addresses of the host that have routing rules of their own, each with its mark.
    pub marks: BTreeMap<IpAddr, u32>,
    /// The subnets of our links on the host.
    pub ours: BTreeSet<IpNet>,
    /// The host's subnets in which it has no address with source-based routing, such as Docker's subnets. Replies to
    /// clients in them use the normal routes, and are not marked.
    pub direct: BTreeSet<IpNet>,
}

/// Adds the maps and chains that mark connections for source-based routing. The table must already contain
/// the `bridges` set.
pub(super) fn render(uplinks: &Uplinks, table: &mut Table) {
    if uplinks.marks.is_empty() {
        return;
    }
    let mut rules: Vec<Rule> = uplinks.direct.iter().flat_map(exemption_rules).collect();
    for (of, name) in [(Family::V4, "uplinks-v4"), (Family::V6, "uplinks-v6")] {
        let mut map = Set::new(&[address_field(of)], &[Field::Mark]);
        let marks = uplinks.marks.iter().filter(|(at, _)| Family::of(**at) == of);
        map.elements.extend(marks.map(|(at, mark)| (address(*at), mark.to_ne_bytes().into())));
        table.sets.insert(name.into(), map);
        let marked = vec![
            Expr::Ct(Ct::Destination(of), FIRST),
            Expr::Lookup { set: name.into(), key: FIRST, into: Some(FIRST) },
            Expr::Put(Target::Mark, FIRST),
        ];
        rules.push([family(of), marked].concat());
    }
    let mut arriving = vec![mark_published(1, meta_in_set(Meta::InLink, BRIDGES_SET))];
    let v4 = uplinks.ours.iter().filter(|net| net.addr().is_ipv4());
    arriving.extend(v4.map(|net| mark_published(0, match_destination(net))));
    let errors = mark_published(1, ct_has(Ct::State, state::RELATED));
    let (mask, ours) = ((!mark::UPLINK_NUMBER).to_ne_bytes(), mark::UPLINK.to_ne_bytes());
    let is_ours = match_masked(Expr::Meta(Meta::Mark, FIRST), &mask, &ours);
    let clear = [is_ours, vec![Expr::Immediate(vec![0; 4], FIRST), Expr::Put(Target::Mark, FIRST)]]
        .concat();
    table.add_regular_chain(MARK_CHAIN, rules);
    table.add_chain("uplink-in", chain(Kind::Filter, Hook::Prerouting, AFTER_DSTNAT, arriving));
    table.add_chain("uplink-out", chain(Kind::Route, Hook::Output, AFTER_DSTNAT, vec![errors]));
    table.add_chain("uplink-unmark", chain(Kind::Filter, Hook::Postrouting, FILTER, vec![clear]));
}

/// Marks packets of translated connections, unless the routing mesh or the administrator has already marked
/// them.
fn mark_published(ct_direction: u8, matches: Vec<Expr>) -> Rule {
    let (published, direction) = (ct_has(Ct::Status, status::DNAT), match_direction(ct_direction));
    let unmarked = vec![Expr::Meta(Meta::Mark, FIRST), equals(vec![0; 4])];
    rule(&[published, direction.into(), matches, unmarked], Verdict::Jump(MARK_CHAIN.into()))
}

/// Exempts the requests and replies of clients in a subnet from marking.
fn exemption_rules(clients: &IpNet) -> [Rule; 2] {
    let from = [family(Family::of(clients.addr())), match_source(clients)].concat();
    [(0, from), (1, match_destination(clients))].map(|(direction, matches)| {
        rule(&[match_direction(direction).into(), matches], Verdict::Return)
    })
}

fn match_destination(subnet: &IpNet) -> Vec<Expr> {
    let of = Family::of(subnet.addr());
    [family(of), match_subnet(subnet, load(address_field(of), FIRST))].concat()
}
