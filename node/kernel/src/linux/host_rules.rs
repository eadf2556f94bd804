//! Lists the addresses and interfaces in the host's firewall and routing rules. It changes nothing.

use std::{io, net::IpAddr, process::Command};

use ipnet::IpNet;
use netlink_packet_route::{
    route::RouteProtocol,
    rule::{RuleAttribute, RuleMessage},
};
use netnode_plan::{
    host::host_rules::{HostRule, RuleLocation, range_of},
    records::Family,
};

use super::{PROTOCOL, filter, query, socket::Socket};

/// Reads the rules of nftables, of `iptables-legacy` and of policy routing in the calling thread's namespace.
///
/// # Errors
/// One of them can't be read.
pub fn host_rules() -> io::Result<Vec<HostRule>> {
    let (mut all, mut socket) = (filter::read_host_rules()?, Socket::route()?);
    let legacy = filter::legacy_tables().tables;
    for (family, save) in
        [(Family::V4, "iptables-legacy-save"), (Family::V6, "ip6tables-legacy-save")]
    {
        // The kernel may lack IPv6 or policy routing.
        let routing = query::rules(&mut socket, query::address_family(family)).unwrap_or_default();
        all.extend(routing.iter().filter_map(routing_rule));
        // Only their own program can decode the legacy tables, and it would load their module.
        if legacy.iter().any(|(of, _)| *of == family) {
            match Command::new(save).output() {
                Ok(saved) => {
                    all.extend(HostRule::of_iptables(&String::from_utf8_lossy(&saved.stdout)));
                }
                // Without the program, the user can't have written a rule.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(all)
}

/// Returns `None` for netnode's own rules.
fn routing_rule(message: &RuleMessage) -> Option<HostRule> {
    let mut rule = HostRule::default();
    let range = |at: &IpAddr, length| IpNet::new(*at, length).ok().map(range_of);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Protocol(RouteProtocol::Other(PROTOCOL)) => return None,
            RuleAttribute::Priority(priority) => rule.location = RuleLocation::Routing(*priority),
            RuleAttribute::Source(at) => rule.addresses.extend(range(at, message.header.src_len)),
            RuleAttribute::Destination(at) => {
                rule.addresses.extend(range(at, message.header.dst_len));
            }
            RuleAttribute::Iifname(name) | RuleAttribute::Oifname(name) => {
                rule.links.push(name.clone());
            }
            _ => {}
        }
    }
    Some(rule)
}
