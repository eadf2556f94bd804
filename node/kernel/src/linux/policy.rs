//! Policy routing by rtnetlink: rules, and routes in tables other than the main one, which carry our protocol number.

use std::{collections::BTreeMap, fs::File, io};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    route::{RouteFlags, RouteMessage, RouteProtocol},
    rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage},
};
use netnode_plan::{
    host::{
        links::SeenLink,
        policy::{PolicyChange, Rule, Seen, TableRoute},
    },
    records::{Family, LinkName},
};

use super::{
    PROTOCOL,
    attributes::AttributeReader,
    namespace::inside,
    query::{self, address_family},
    read::{is_in_main_table, route, table_of},
    socket::{HEADER_LEN, Request, Socket},
    write,
};

/// Size of `struct fib_rule_hdr`.
const RULE_HEADER_LEN: usize = 12;
/// `FRA_PROTOCOL`.
const RULE_PROTOCOL: u16 = 21;
/// `RTM_NEWRULE` and `RTM_DELRULE`.
const RULE_MESSAGE_TYPES: [u16; 2] = [32, 33];

/// Reads our rules and routes in a namespace with these links.
pub(super) fn read_policy(
    namespace: &File,
    links: &BTreeMap<LinkName, SeenLink>,
) -> io::Result<Seen> {
    let mut socket = inside(namespace, Socket::route)??;
    let name_of = |index| links.iter().find(|(_, link)| link.index == index).map(|(name, _)| name);
    let mut seen = Seen::default();
    for family in Family::BOTH {
        // Treat a failed dump as empty, because the kernel may lack IPv6 or policy routing.
        for found in query::rules(&mut socket, address_family(family)).unwrap_or_default() {
            record_rule(&mut seen, family, &found);
        }
        let routes = query::routes(&mut socket, address_family(family)).unwrap_or_default();
        seen.routes.extend(routes.iter().filter(|it| is_ours(it)).filter_map(|found| {
            let (index, route) = route(found)?;
            Some(TableRoute { table: table_of(found), link: name_of(index)?.clone(), route })
        }));
    }
    Ok(seen)
}

/// Records a routing rule from a dump. Call this in dump order, so that it can detect when one of our rules precedes
/// another program's rule of the same priority.
fn record_rule(seen: &mut Seen, family: Family, found: &RuleMessage) {
    if let Some(ours) = rule(family, found) {
        return seen.rules.push(ours);
    }
    let has_same_priority = |ours: &&Rule| {
        ours.family == family && found.attributes.contains(&RuleAttribute::Priority(ours.priority))
    };
    seen.ahead.extend(seen.rules.iter().filter(has_same_priority).cloned());
}

fn is_ours(found: &RouteMessage) -> bool {
    found.header.protocol == RouteProtocol::Other(PROTOCOL) && !is_in_main_table(found)
}

/// Decodes a routing rule. Returns `None` unless it has netnode's protocol number and only selectors that
/// netnode uses.
fn rule(family: Family, found: &RuleMessage) -> Option<Rule> {
    let mut protocol = None;
    let mut rule = Rule::new(family, 0, found.header.table.into());
    for attribute in &found.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::FwMark(mark) => rule.mark = *mark,
            RuleAttribute::FwMask(mask) => rule.mask = *mask,
            RuleAttribute::Iifname(name) => rule.from = Some(LinkName::new(name).ok()?),
            RuleAttribute::Table(table) => rule.table = *table,
            RuleAttribute::Goto(priority) => rule.others_go_to = Some(*priority),
            RuleAttribute::Protocol(of) => protocol = Some(*of),
            RuleAttribute::Destination(at) => rule.to = IpNet::new(*at, found.header.dst_len).ok(),
            RuleAttribute::SuppressPrefixLen(length) => rule.suppress = u8::try_from(*length).ok(),
            RuleAttribute::Source(_)
            | RuleAttribute::Oifname(_)
            | RuleAttribute::UidRange(_)
            | RuleAttribute::IpProtocol(_)
            | RuleAttribute::SourcePortRange(_)
            | RuleAttribute::DestinationPortRange(_) => return None,
            _ => {}
        }
    }
    let is_known = matches!(found.header.action, RuleAction::ToTable | RuleAction::Goto);
    (is_known && protocol == Some(RouteProtocol::Other(PROTOCOL))).then_some(rule)
}

/// Encodes a policy routing change. `index` is the output link, which only routes use.
pub(super) fn request(change: &PolicyChange, index: u32) -> Request {
    match change {
        // Omit `NLM_F_EXCL`, so that our rule is added even if another program has an equal rule.
        PolicyChange::AddRule(rule) => (RouteNetlinkMessage::NewRule(message(rule)), NLM_F_CREATE),
        PolicyChange::RemoveRule(rule) => (RouteNetlinkMessage::DelRule(message(rule)), 0),
        PolicyChange::PutRoute(entry) => (
            RouteNetlinkMessage::NewRoute(route_message(index, entry)),
            NLM_F_CREATE | NLM_F_REPLACE,
        ),
        PolicyChange::RemoveRoute(entry) => {
            (RouteNetlinkMessage::DelRoute(route_message(index, entry)), 0)
        }
    }
}

fn message(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(rule.family);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::FwMark(rule.mark),
        RuleAttribute::FwMask(rule.mask),
        RuleAttribute::Table(rule.table),
        RuleAttribute::Protocol(RouteProtocol::Other(PROTOCOL)),
    ];
    let from = rule.from.as_ref().map(|link| RuleAttribute::Iifname(link.as_str().to_owned()));
    message.attributes.extend(from);
    if let Some(to) = rule.to {
        message.header.dst_len = to.prefix_len();
        message.attributes.push(RuleAttribute::Destination(to.addr()));
    }
    if let Some(priority) = rule.others_go_to {
        (message.header.action, message.header.flags) = (RuleAction::Goto, RuleFlags::Invert);
        message.attributes.push(RuleAttribute::Goto(priority));
    }
    message.attributes.extend(rule.suppress.map(u32::from).map(RuleAttribute::SuppressPrefixLen));
    message
}

/// Encodes a route with the `onlink` flag, so that its gateway needs no route of its own.
fn route_message(index: u32, entry: &TableRoute) -> RouteMessage {
    let mut message = write::table_route(index, entry.table, &entry.route);
    message.header.flags = RouteFlags::Onlink;
    message
}

/// Whether a notification is about a rule of ours.
pub(super) fn is_relevant(kind: u16, message: &[u8]) -> bool {
    let read = message.get(HEADER_LEN + RULE_HEADER_LEN..).map(AttributeReader);
    let protocol = read.and_then(|read| read.get(RULE_PROTOCOL));
    RULE_MESSAGE_TYPES.contains(&kind) && protocol == Some(&[PROTOCOL])
}
