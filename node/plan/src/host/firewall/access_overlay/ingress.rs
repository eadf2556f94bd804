//! Decides the connections to restricted endpoints. Rules read a packet's connection instead of its headers,
//! so both directions get the same verdict. A chain returns to allow a packet.
//!
//! | set or chain | purpose |
//! | --- | --- |
//! | `members-v4` | pairs of an address and one of its groups, or a list with such a group |
//! | `host-v4` | the host's own addresses on the network |
//! | `restricted-v4`, `servers-v4` | the addresses of restricted endpoints, and their chains |
//! | `decide` | selects the chain of the connection's server |
//! | `untracked` | drops packets of restricted endpoints that belong to no known connection |
//! | `allow-ID-v4` | the rules of one endpoint |
//! | `denied-ID` | counts, logs and drops; separate, so that the count survives changes of the rules |

use alloc::{collections::BTreeSet, format, vec, vec::Vec};

use super::{
    Clients, OverlayAccess, PortMode, add_element,
    groups::{Lists, encode_group},
    ports::{match_ip, pass_discovery},
};
use crate::{
    access,
    host::firewall::{
        Ct, Expr, Field, Header, Layer, Rule, Set, Table, Verdict,
        access_rules::{DeniedPath, drop_attempts, match_ports},
        render::{
            FIRST, address, address_field, ct_has, family, family_of, in_set, load, load_source,
            match_masked, match_protocol, match_subnet, register_after, rule, set_name,
        },
        state,
    },
    records::{Family, Protocol},
};

pub(super) const DECIDE_CHAIN: &str = "decide";
const UNTRACKED_CHAIN: &str = "untracked";
const MEMBERS_SET: &str = "members";
const HOST_SET: &str = "host";
const RESTRICTED_SET: &str = "restricted";
const SERVERS_MAP: &str = "servers";
/// The start of Linux's default range of client ports.
pub const FIRST_EPHEMERAL_PORT: u16 = 32_768;
const TCP_SYN: u8 = 2;

/// Renders the sets and chains of the endpoints in `access`. `lists` holds the group lists of all restricted endpoints,
/// even if `access` contains only some of those endpoints.
pub(super) fn render_endpoints(access: &OverlayAccess, lists: &Lists<'_>, table: &mut Table) {
    for of in Family::BOTH {
        let at = address_field(of);
        table.sets.extend([
            (set_name(MEMBERS_SET, of), Set::new(&[at, Field::Link], &[])),
            (set_name(HOST_SET, of), Set::new(&[at], &[])),
            (set_name(RESTRICTED_SET, of), Set::new(&[at], &[])),
            (set_name(SERVERS_MAP, of), Set::new(&[at], &[Field::Chain])),
        ]);
    }
    for (at, identity) in &access.members {
        let set = set_name(MEMBERS_SET, Family::of(*at));
        let members = table.sets.entry(set).or_default();
        for group in &identity.0 {
            add_member(members, &address(*at), &encode_group(group), lists);
        }
    }
    for (id, port) in &access.ports {
        for at in port.addresses.iter().filter(|_| port.mode == PortMode::Host) {
            add_element(table, &set_name(HOST_SET, Family::of(*at)), address(*at));
        }
        let PortMode::Restricted(allowed) = &port.mode else { continue };
        let denied = format!("denied-{id}");
        for at in &port.addresses {
            let of = Family::of(*at);
            let allow = set_name(&format!("allow-{id}"), of);
            add_element(table, &set_name(RESTRICTED_SET, of), address(*at));
            let servers = table.sets.entry(set_name(SERVERS_MAP, of)).or_default();
            servers.elements.insert(address(*at), allow.clone().into());
            let mut rules: Vec<Rule> = allowed.iter().filter_map(|it| allow_rule(it, of)).collect();
            rules.push(rule(&[], Verdict::Goto(denied.clone())));
            table.add_regular_chain(allow, rules);
        }
        table.add_regular_chain(denied, drop_attempts(*id, DeniedPath::Overlay, access.lacks_log));
    }
}

pub(super) fn render_chains(layer: Layer, table: &mut Table) {
    let match_family = if layer == Layer::Bridges { match_ip } else { family };
    let goto_untracked = |matches| rule(&[matches], Verdict::Goto(UNTRACKED_CHAIN.into()));
    let mut decide = vec![
        goto_untracked(ct_has(Ct::State, state::INVALID | state::UNTRACKED)),
        goto_untracked(match_untracked_reply()),
        rule(&[ct_has(Ct::State, state::RELATED)], Verdict::Return),
    ];
    let mut untracked = Vec::from(pass_discovery(&match_family(Family::V6)));
    for of in Family::BOTH {
        let from_host = vec![Expr::Ct(Ct::Source(of), FIRST), lookup(HOST_SET, of)];
        decide.push(rule(&[from_host], Verdict::Return));
        let dispatch = Expr::Dispatch { map: set_name(SERVERS_MAP, of), key: FIRST };
        decide.push(vec![Expr::Ct(Ct::ReplySource(of), FIRST), dispatch]);
        for end in [load_source(of), load(address_field(of), FIRST)] {
            let is_restricted = in_set(end, &set_name(RESTRICTED_SET, of));
            untracked.push(rule(&[match_family(of), is_restricted], Verdict::Drop));
        }
    }
    table.add_regular_chain(DECIDE_CHAIN, decide);
    table.add_regular_chain(UNTRACKED_CHAIN, untracked);
}

/// Copies the group memberships in the kernel's `members` sets into `wanted`, for the addresses that `access` doesn't
/// list. This keeps clients allowed after a restart, until their rows arrive.
pub(super) fn keep_unlisted_members(access: &OverlayAccess, there: &Table, wanted: &mut Table) {
    let known: BTreeSet<Vec<u8>> = access.members.keys().copied().map(address).collect();
    let lists = access.lists();
    for of in Family::BOTH {
        let (name, length) = (set_name(MEMBERS_SET, of), address_field(of).bytes());
        if let (Some(there), Some(wanted)) = (there.sets.get(&name), wanted.sets.get_mut(&name))
            && wanted.is_compatible(there)
        {
            let pairs = there.elements.keys().filter_map(|key| key.split_at_checked(length));
            for (at, group) in pairs.filter(|(at, _)| !known.contains(*at)) {
                add_member(wanted, at, group, &lists);
            }
        }
    }
}

/// Records in the `members` set that an address belongs to a policy group, and to every group list that contains that
/// group.
fn add_member(members: &mut Set, at: &[u8], group: &[u8], lists: &Lists<'_>) {
    let lists = lists.iter().filter(|(_, list)| list.contains(group)).map(|(key, _)| *key);
    members.elements.extend(lists.chain([group]).map(|key| ([at, key].concat(), Vec::new())));
}

fn allow_rule(allowed: &access::Rule<Clients>, of: Family) -> Option<Rule> {
    let source = Expr::Ct(Ct::Source(of), FIRST);
    let client = match &allowed.peer {
        Clients::Any => Vec::new(),
        Clients::Block(block) if family_of(block) != of => return None,
        Clients::Block(block) => match_subnet(block, source),
        Clients::Groups(list) => {
            let second = register_after(FIRST, address_field(of));
            vec![source, Expr::Immediate(list.key.clone(), second), lookup(MEMBERS_SET, of)]
        }
    };
    Some(rule(&[match_ports(allowed.ports, Ct::ReplySourcePort), client], Verdict::Return))
}

/// Matches a server's TCP segment on a connection that was opened before connection tracking was enabled by the first
/// policy rule. If conntrack saw that segment first, it would record the server as the client, and the server's ingress
/// rules would not apply to the connection. This guess by port numbers lasts only until the daemon has read the
/// container's sockets, and has given conntrack the true directions.
fn match_untracked_reply() -> Vec<Expr> {
    let field =
        |offset, length| Expr::Payload { base: Header::Transport, offset, length, into: FIRST };
    let between = |first, last| Expr::Between { from: FIRST, first, last };
    [
        ct_has(Ct::State, state::NEW),
        match_protocol(Protocol::Tcp),
        match_masked(field(13, 1), &[TCP_SYN], &[0]),
        vec![field(0, 2), between(0, FIRST_EPHEMERAL_PORT - 1)],
        vec![field(2, 2), between(FIRST_EPHEMERAL_PORT, u16::MAX)],
    ]
    .concat()
}

fn lookup(prefix: &str, of: Family) -> Expr {
    Expr::Lookup { set: set_name(prefix, of), key: FIRST, into: None }
}
