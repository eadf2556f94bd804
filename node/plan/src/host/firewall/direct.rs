//! Sends the IPv6 clients of Docker's published ports directly to their containers.
//!
//! Docker's gateway bridge has no IPv6, so `docker-proxy` relays these clients over IPv4, and hides their addresses.
//! The proxy is a process of the host, and the host's input firewall protects it. DNAT at the prerouting hook would
//! bypass that firewall. A connection is therefore translated only after its first packet has passed the input hook.
//! The kernel can't route a packet again at that hook, so a copy is sent through the output hook in its place. The copy
//! creates the conntrack entry, by which the kernel forwards all later packets.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `direct-select` | input, after all firewalls | marks the first packet of a connection to such a port |
//! | `direct-copy` | input, last | replaces a marked packet with its copy |
//! | `direct-track` | output, raw + 5 | makes conntrack see the copy, which the kernel has exempted |
//! | `direct-translate` | output, dstnat - 5 | translates the copy's destination |
//! | `proxy-refuse` | input, last | refuses the clients of a guarded port that `direct-select` has not marked |
//!
//! Only an `ip6` table can copy IPv6 packets, so `direct-copy` has its own table. That table has no effect without the
//! other chains, because a rollback to an earlier release leaves it behind.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format, vec,
    vec::Vec,
};
use core::net::{IpAddr, Ipv6Addr, SocketAddrV6};

use ipnet::{IpNet, Ipv6Net};

use super::{
    Bind, Ct, Expr, Family, Field, Front, Hook, Kind, Layer, Meta, Protocol, Refusal, Rule, Set,
    Table, Tables, Target, Verdict,
    invalid::match_tcp_flags,
    mark,
    render::{
        BRIDGES_SET, DSTNAT, FIRST, RAW, address, chain, ct_has, differs, dnat_by_map,
        encode_link_name, encode_protocol, encode_socket_addr, equals, family, load_key,
        match_link, match_local_destination, match_masked, match_protocol, match_source,
        meta_in_set, port, rule,
    },
    state, status,
};
use crate::host::links::LOOPBACK;

/// The priority of `direct-select`. Only `direct-copy` and the confirmation of conntrack entries come later.
pub(super) const SELECT_PRIORITY: i32 = i32::MAX - 2;
const SELECT_CHAIN: &str = "direct-select";
const REFUSE_CHAIN: &str = "proxy-refuse";
/// The suffixes and keys of the sets for ports on one address, and for ports on all addresses.
const PORT_SETS: [(&str, &[Field]); 2] = [
    ("address-ports", &[Field::V6, Field::Protocol, Field::Port]),
    ("ports", &[Field::Protocol, Field::Port]),
];
const TCP_SYN: u8 = 2;
/// The kernel doesn't forward packets from these addresses.
const LINK_LOCAL: IpNet =
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10));

/// A port that Docker has published for IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirectPort {
    /// The host address that the port is bound to, or `None` for all addresses.
    pub address: Option<Ipv6Addr>,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port number on the host.
    pub port: u16,
}

/// Adds the chains for `ports`, which maps each port to its server. The `inet` table must already contain the `bridges`
/// set.
pub(super) fn render(ports: &BTreeMap<DirectPort, SocketAddrV6>, tables: &mut Tables) {
    let Some(table) = tables.get_mut(&Layer::Packets) else { return };
    if ports.is_empty() || !table.sets.contains_key(BRIDGES_SET) {
        return;
    }
    let is_not_new = match_masked(Expr::Ct(Ct::State, FIRST), &state::NEW.to_ne_bytes(), &[0; 4]);
    let mut select = exemptions([is_not_new, ct_has(Ct::Status, status::CONFIRMED | status::DNAT)]);
    let mut translate = Vec::new();
    for (suffix, fields) in PORT_SETS {
        let name = format!("direct-{suffix}");
        let own = ports.iter().filter(|(it, _)| it.has_key(fields));
        let mut servers = Set::new(fields, &[Field::V6, Field::Port]);
        servers.elements.extend(own.map(|(it, to)| (it.key(), encode_socket_addr((*to).into()))));
        let (map, key) = (format!("{name}-servers"), load_key(Family::V6, fields).0);
        table.sets.insert(name.clone(), Set::of(fields, servers.elements.keys().cloned()));
        table.sets.insert(map.clone(), servers);
        let is_listed = vec![Expr::Lookup { set: name, key: FIRST, into: None }];
        let set_mark = vec![
            Expr::Immediate(mark::DIRECT.to_ne_bytes().into(), FIRST),
            Expr::Put(Target::Mark, FIRST),
        ];
        select.push([key.clone(), is_listed, match_local_destination(), set_mark].concat());
        translate.push([match_copy(), key, dnat_by_map(map, Family::V6).into()].concat());
    }
    // Setting a conntrack zone cancels the exemption from connection tracking.
    let track = vec![Expr::Immediate(vec![0; 2], FIRST), Expr::Put(Target::OriginalZone, FIRST)];
    let track = vec![[match_copy(), track].concat()];
    table.add_chain(SELECT_CHAIN, chain(Kind::Filter, Hook::Input, SELECT_PRIORITY, select));
    table.add_chain("direct-track", chain(Kind::Filter, Hook::Output, RAW, track));
    table.add_chain("direct-translate", chain(Kind::Nat, Hook::Output, DSTNAT - 10, translate));

    // A copy that isn't translated returns on the loopback interface, and must then reach Docker's proxy.
    let is_external = vec![Expr::Meta(Meta::InLink, FIRST), differs(encode_link_name(LOOPBACK))];
    let send =
        vec![Expr::Immediate(address(Ipv6Addr::LOCALHOST.into()), FIRST), Expr::CopyTo(FIRST)];
    let copy = vec![rule(&[match_copy(), is_external, send], Verdict::Drop)];
    let copy = chain(Kind::Filter, Hook::Input, SELECT_PRIORITY + 1, copy);
    tables.entry(Layer::Ipv6).or_default().add_chain("direct-copy", copy);
}

/// Adds the chain that keeps the outside IPv6 clients of `ports` from Docker's proxy. It doesn't depend on the other
/// chains, so the ports stay closed while their servers are unknown, and on a kernel that can't copy packets.
pub(super) fn render_guard(ports: &BTreeSet<DirectPort>, tables: &mut Tables) {
    let Some(table) = tables.get_mut(&Layer::Packets).filter(|_| !ports.is_empty()) else { return };
    // A UDP flow that conntrack already knows is refused too, because it may have started before the container.
    let mut rules =
        exemptions([family(Family::V4), match_copy(), ct_has(Ct::Status, status::DNAT)]);
    for (suffix, fields) in PORT_SETS {
        let (set, own) = (format!("proxy-{suffix}"), ports.iter().filter(|it| it.has_key(fields)));
        table.sets.insert(set.clone(), Set::of(fields, own.map(DirectPort::key)));
        let is_listed = vec![Expr::Lookup { set, key: FIRST, into: None }];
        let port = [load_key(Family::V6, fields).0, is_listed, match_local_destination()].concat();
        for (protocol, how) in
            [(Protocol::Tcp, Refusal::Reset), (Protocol::Udp, Refusal::Unreachable)]
        {
            rules.push([port.clone(), match_protocol(protocol), vec![Expr::Reject(how)]].concat());
        }
    }
    table.add_chain(REFUSE_CHAIN, chain(Kind::Filter, Hook::Input, SELECT_PRIORITY + 1, rules));
}

/// Leaves the clients behind the interfaces in the set `links` to Docker's proxy.
pub(super) fn exempt_links(links: &str, table: &mut Table) {
    for name in [SELECT_CHAIN, REFUSE_CHAIN] {
        if let Some(chain) = table.chains.get_mut(name) {
            chain.rules.insert(1, rule(&[meta_in_set(Meta::InLink, links)], Verdict::Accept));
        }
    }
}

/// Matches a connection's first packet between `direct-select` and the container.
pub(super) fn match_copy() -> Vec<Expr> {
    vec![Expr::Meta(Meta::Mark, FIRST), equals(mark::DIRECT.to_ne_bytes().into())]
}

/// Builds the rules that accept the packets which must still reach Docker's proxy: those that match a rule of `first`, those
/// of existing TCP connections, and those of the clients that the proxy also serves on a bridge.
fn exemptions(first: impl IntoIterator<Item = Rule>) -> Vec<Rule> {
    // Conntrack also counts an unknown ACK as a new connection, and a stateless firewall lets every ACK pass.
    let lacks_syn = match_tcp_flags(TCP_SYN, 0);
    let all = [
        [match_protocol(Protocol::Tcp), lacks_syn].concat(),
        match_link(Meta::InLink, LOOPBACK),
        meta_in_set(Meta::InLink, BRIDGES_SET),
        [family(Family::V6), match_source(&LINK_LOCAL)].concat(),
    ];
    first.into_iter().chain(all).map(|matches| rule(&[matches], Verdict::Accept)).collect()
}

impl DirectPort {
    /// The single ports of a port or range.
    pub fn all_of(front: &Front) -> impl Iterator<Item = Self> {
        let address = if let Bind::Address(IpAddr::V6(at)) = front.bind { Some(at) } else { None };
        let numbers = (front.port..=u16::MAX).take(front.count.into());
        numbers.map(move |port| Self { address, protocol: front.protocol, port })
    }

    fn has_key(&self, fields: &[Field]) -> bool {
        self.address.is_some() == fields.contains(&Field::V6)
    }

    fn key(&self) -> Vec<u8> {
        let bound = self.address.map_or_default(|at| address(at.into()));
        [bound, encode_protocol(self.protocol), port(self.port)].concat()
    }
}
