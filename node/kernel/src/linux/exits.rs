//! Reads and adjusts the settings that affect a container's outbound traffic.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use netlink_packet_core::NLM_F_REPLACE;
use netlink_packet_route::{
    AddressFamily, IpProtocol, RouteNetlinkMessage,
    route::{RouteAttribute, RouteFlags, RouteMetric, RouteProtocol},
    rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
};
use netnode_plan::host::links::{Kind, REPLY_TABLE, Route};
use socket2::{Domain, Socket as Datagrams, Type};

use super::{
    PROTOCOL, filter::udp_replies, identity::Namespace, links, namespace::inside, query, read,
    socket::Socket, write::family_of,
};

/// The priority of the routing rules that send replies back through the link that received the request. These rules run
/// before the rules of most VPN clients, which use priorities of 98 and above. `wg-quick` always puts its rules first.
const REPLY_PRIORITY: u32 = 77;
/// A routing rule priority that applies only if the main table (priority 32766) has no matching route.
const LAST_RESORT_PRIORITY: u32 = 32_777;
/// The smallest MTU of an IPv6 route (RFC 8200, section 5).
const MIN_MTU_V6: u32 = 1_280;

/// Encodes [`LinkChange::AddReplyRule`](netnode_plan::host::reconcile::LinkChange::AddReplyRule).
pub(super) fn reply_rule(from: Option<IpAddr>) -> RuleMessage {
    let mut message = RuleMessage::default();
    (message.header.family, message.header.src_len) =
        from.map_or((AddressFamily::Inet6, 0), family_of);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        from.map_or(RuleAttribute::IpProtocol(IpProtocol::Udp), RuleAttribute::Source),
        RuleAttribute::Priority(if from.is_some() { REPLY_PRIORITY } else { LAST_RESORT_PRIORITY }),
        RuleAttribute::Table(REPLY_TABLE),
    ];
    // For IPv6, match only packets that already have a source port, so that the rule routes replies but not new
    // outbound connections. If a container has no IPv6 route, the kernel assigns the link's address to a new connection
    // and repeats the route lookup, and that lookup must fail at once too.
    let bound = RuleAttribute::SourcePortRange(RulePortRange { start: 1, end: u16::MAX - 1 });
    message.attributes.extend(from.filter(IpAddr::is_ipv6).map(|_| bound));
    message
}

/// Makes a sandbox's UDP servers answer requests to `address` from that address, whatever its default route is.
///
/// # Errors
/// The namespace can't be entered, or the kernel rejected the rules.
pub fn keep_udp_reply_source(sandbox: &Namespace, address: IpAddr) -> io::Result<()> {
    let mut filter = inside(&sandbox.file, Socket::netfilter)??;
    if udp_replies::is_installed(&mut filter, address) {
        return Ok(());
    }
    if address.is_ipv6() {
        route_marked_replies(sandbox, address)?;
    }
    udp_replies::install(&mut filter, address)
}

/// Adds the routing rule for the replies from `address` that carry [`udp_replies::MARK`].
fn route_marked_replies(sandbox: &Namespace, address: IpAddr) -> io::Result<()> {
    let mut rule = reply_rule(Some(address));
    rule.attributes.retain(|it| !matches!(it, RuleAttribute::SourcePortRange(_)));
    rule.attributes.push(RuleAttribute::FwMark(udp_replies::MARK));
    inside(&sandbox.file, Socket::route)??.create(&RouteNetlinkMessage::NewRule(rule))
}

/// Whether IPv6 is disabled on an interface of a sandbox. The name `default` stands for new interfaces.
pub fn is_v6_disabled(sandbox: &Namespace, interface: &str) -> bool {
    let read = || fs::read(format!("/proc/sys/net/ipv6/conf/{interface}/disable_ipv6"));
    inside(&sandbox.file, read).flatten().is_ok_and(|value| value.starts_with(b"1"))
}

/// Lowers the MTU of a sandbox's default and reply routes over veth links, and never adds a route. Returns whether
/// the sandbox has such a route that another program installed.
///
/// Lowering the MTU of Docker's link instead would drop larger incoming packets without an error, or change the MTU of
/// Docker's bridge for all containers.
///
/// # Errors
/// The namespace can't be entered, or the kernel rejected a change.
pub fn limit_default_routes(sandbox: &Namespace, mtu: u32) -> io::Result<bool> {
    let mut socket = inside(&sandbox.file, Socket::route)??;
    let all = query::routes(&mut socket, AddressFamily::Unspec)?;
    let veths = veth_mtus(&mut socket)?;
    let (mut has_foreign, mut seen) = (false, Vec::new());
    for mut found in all {
        let Some((index, route)) = read::route(&found) else { continue };
        let (is_ours, table) =
            (found.header.protocol == RouteProtocol::Other(PROTOCOL), read::table_of(&found));
        let is_default = read::is_in_main_table(&found) && route.to.prefix_len() == 0;
        // If several routes have the same table, destination and metric, handle only the first, because a request to
        // replace any of them always replaces the first.
        let key = (table, route.to, route.metric);
        if route.via.is_none() || !(is_default || table == REPLY_TABLE) || seen.contains(&key) {
            continue;
        }
        seen.push(key);
        let Some(link_mtu) = veths.get(&index) else { continue };
        has_foreign |= !is_ours;
        let mtu = if route.to.addr().is_ipv6() { mtu.max(MIN_MTU_V6) } else { mtu };
        let mut metrics = Vec::new();
        found.attributes.retain_mut(|attribute| {
            if let RouteAttribute::Metrics(all) = attribute {
                metrics.append(all);
            }
            !matches!(attribute, RouteAttribute::Metrics(_) | RouteAttribute::CacheInfo(_))
        });
        let current = metrics.extract_if(.., |it| matches!(it, RouteMetric::Mtu(_))).next();
        if *link_mtu <= mtu || matches!(current, Some(RouteMetric::Mtu(current)) if current <= mtu)
        {
            continue;
        }
        metrics.push(RouteMetric::Mtu(mtu));
        found.attributes.push(RouteAttribute::Metrics(metrics));
        found.header.flags &= RouteFlags::Onlink;
        match socket.change(&RouteNetlinkMessage::NewRoute(found), NLM_F_REPLACE) {
            // The container has just removed the route.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            replaced => replaced?,
        }
    }
    Ok(has_foreign)
}

/// Whether a datagram that the sandbox sends to `to` reaches the host. Returns false if the sandbox's firewall drops
/// it, or if its route leads into a tunnel or stays on one of the sandbox's networks.
///
/// # Errors
/// The namespace can't be entered, or has no route to the address.
pub fn is_routed_to_host(sandbox: &Namespace, to: SocketAddr) -> io::Result<bool> {
    // If `to` is one of the host's own addresses, return without sending a test datagram, which the host's policy rules
    // would count as a denied connection.
    if !to.ip().is_loopback() && UdpSocket::bind((to.ip(), 0)).is_ok() {
        return Ok(true);
    }
    let open = || {
        Ok::<_, io::Error>((
            Socket::route()?,
            Datagrams::new(Domain::for_address(to), Type::DGRAM, None)?,
        ))
    };
    let (mut socket, test) = inside(&sandbox.file, open)??;
    let Some(found) = query::route_to(&mut socket, to.ip(), None)? else { return Ok(false) };
    let Some((index, Route { via: Some(_), .. })) = read::route(&found) else { return Ok(false) };
    // With a TTL of 1, the empty test datagram expires at the host before it reaches the host's policy rules.
    if to.is_ipv4() {
        test.set_ttl_v4(1)?;
    } else {
        test.set_unicast_hops_v6(1)?;
    }
    Ok(veth_mtus(&mut socket)?.contains_key(&index) && test.send_to(&[], &to.into()).is_ok())
}

/// The MTU of each veth link, by index.
fn veth_mtus(socket: &mut Socket) -> io::Result<BTreeMap<u32, u32>> {
    let is_veth = |link: &links::RawLink| {
        link.decode().and_then(|link| read::decode_kind(&link, || None)) == Some(Kind::VethEnd)
    };
    let veths = links::dump(socket)?.into_iter().filter(is_veth);
    Ok(veths.map(|link| (link.index(), link.mtu())).collect())
}
