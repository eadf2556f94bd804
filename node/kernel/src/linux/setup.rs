//! Reads the host configuration that planning depends on: addresses, foreign routing rules and
//! `br_netfilter`.

use std::io;

use ipnet::IpNet;
use netlink_packet_route::{
    route::RouteProtocol,
    rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage},
};
use netnode_plan::{
    host::{
        firewall::Capability,
        policy::{ForeignRule, HostSetup},
    },
    records::{Family, LinkName},
};

use super::{
    KernelError, PROTOCOL,
    capabilities::{bridge_tracking, supports},
    forwarding::read_number,
    nets,
    query::{self, address_family},
    socket::Socket,
};

/// Reads the host's addresses, other programs' routing rules and the `br_netfilter` settings.
///
/// # Errors
/// The kernel can't be read.
pub fn host_setup() -> Result<HostSetup, KernelError> {
    let read = || -> io::Result<HostSetup> {
        let mut socket = Socket::route()?;
        let addresses = nets::addresses(&mut socket)?.into_iter().map(|(_, net)| net).collect();
        let lans = nets::public_lans(&mut socket)?;
        let rules =
            Family::BOTH.into_iter().flat_map(|of| read_foreign_rules(&mut socket, of)).collect();
        let lacks_timeouts = !supports(Capability::HalfClosed);
        Ok(HostSetup {
            addresses,
            lans,
            rules,
            filters_bridges: filters_bridges(),
            bridge_tracking: bridge_tracking(),
            lacks_timeouts,
            lacks_log: !supports(Capability::DenialLog),
        })
    };
    read().map_err(|error| KernelError::new("read the host's addresses and routing rules", error))
}

/// Whether a link's reverse path filter is strict (`rp_filter=1`) and ignores packet marks (`src_valid_mark=0`), so
/// that it drops packets whose return route depends on a mark.
pub fn rejects_marked(link: &LinkName) -> bool {
    let setting = |name| {
        let of = |link: &str| read_number(&format!("/proc/sys/net/ipv4/conf/{link}/{name}"));
        of("all").max(of(link.as_str()))
    };
    setting("rp_filter") == Some(1) && setting("src_valid_mark") == Some(0)
}

fn filters_bridges() -> bool {
    let is_on =
        |name| read_number(&format!("/proc/sys/net/bridge/bridge-nf-call-{name}")) == Some(1);
    (is_on("iptables") || is_on("ip6tables")) && supports(Capability::Isolation)
}

fn read_foreign_rules(socket: &mut Socket, family: Family) -> Vec<ForeignRule> {
    // Treat a failed dump as empty, because the kernel may lack IPv6 or policy routing.
    let all = query::rules(socket, address_family(family)).unwrap_or_default();
    all.iter().filter_map(|found| decode_foreign_rule(family, found)).collect()
}

/// Decodes another program's rule, if it looks up a table or rejects packets.
fn decode_foreign_rule(family: Family, found: &RuleMessage) -> Option<ForeignRule> {
    let header = &found.header;
    let mut rule = ForeignRule::new(family, 0, header.table.into());
    rule.is_selective = header.tos != 0;
    for attribute in &found.attributes {
        match attribute {
            RuleAttribute::Protocol(RouteProtocol::Other(PROTOCOL)) => return None,
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Table(table) => rule.table = *table,
            RuleAttribute::Source(at) => rule.from = IpNet::new(*at, header.src_len).ok(),
            RuleAttribute::Destination(at) => rule.to = IpNet::new(*at, header.dst_len).ok(),
            RuleAttribute::SuppressPrefixLen(length) => rule.suppress = u8::try_from(*length).ok(),
            // `iif lo` matches locally generated packets.
            RuleAttribute::Iifname(name) if name == "lo" => {}
            RuleAttribute::Protocol(_) | RuleAttribute::Realm(_) => {}
            _ => rule.is_selective = true,
        }
    }
    // An inverted rule, such as `not fwmark 51820`, matches nearly all packets.
    if header.flags.contains(RuleFlags::Invert) {
        (rule.from, rule.to, rule.is_selective) = (None, None, false);
    }
    rule.refuses = matches!(
        header.action,
        RuleAction::Prohibit | RuleAction::Unreachable | RuleAction::Blackhole
    );
    ((rule.refuses || header.action == RuleAction::ToTable)
        && header.family == address_family(family))
    .then_some(rule)
}
