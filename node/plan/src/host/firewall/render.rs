//! Renders a `Firewall` as the tables of a namespace, and provides the expression builders for the
//! sibling modules.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `guard` | prerouting, raw + 5 | blocks external access to loopback addresses, and exempts tunnels from conntrack |
//! | `leaving` | output, raw + 5 | exempts tunnels from conntrack |
//! | `clear-in` | prerouting, raw + 5 | drops incoming cleartext packets that require IPsec |
//! | `clear-out` | output, raw + 5 | drops outgoing cleartext packets that require IPsec |
//! | `prerouting` | prerouting, dstnat + 5 | sends connections for this host's addresses to `publish` |
//! | `output` | output, dstnat + 5 | does the same for connections from this host |
//! | `publish` | – | translates published ports, except those that `private_ports.rs` closes on public addresses |
//! | `user` | – | the administrator's rules, which `forward` evaluates first |
//! | `forward` | forward, filter + 5 | isolates networks, and blocks unpublished ports |
//! | `postrouting` | postrouting, srcnat + 5 | masquerades traffic that leaves a network |
//!
//! Other files add rules for VXLAN packets (`frames.rs`), load balancing (`balance.rs`), the routing mesh
//! (`mesh.rs`), DNS queries (`names.rs`), ports at `::1` (`localhost.rs`), invalid packets (`invalid.rs`),
//! half-closed connections (`half_closed.rs`), rate limits (`bandwidth.rs`), published ports (`ports.rs`),
//! routed overlays (`routed.rs`), reply marks (`uplinks.rs`), links for replies (`replies.rs`), devices
//! (`devices.rs`), access from the host (`outbound_only.rs`), hosts that are away (`away.rs`) and WireGuard
//! (`wireguard.rs`).
//!
//! `direct.rs` and `hairpin.rs` complete the ports that Docker publishes.
//!
//! Each chain runs just after the conventional priority, so that the administrator's NAT rules take
//! precedence.

use alloc::{collections::BTreeMap, format, string::String, vec, vec::Vec};
use core::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::{
    Base, Bind, Chain, Ct, Egress, Expr, Family, Field, Firewall, Front, Header, Hook,
    HostFirewall, Kind, LINK_NAME, Layer, Meta, OverlayAccess, Protocol, Register, Rule,
    SandboxFirewall, Set, Table, Tables, Target, USER, Verdict, away, balance, bandwidth, devices,
    expr::RTN_LOCAL, frames, half_closed, invalid, isolation, localhost, mesh, names,
    outbound_only, ports, replies, routed, state, status, uplinks, wireguard,
};
use crate::{
    host::links::{LOOPBACK as LOOPBACK_LINK, SeenLink},
    records::{LinkName, octets},
};

/// The name of the set of netnode's bridges, and of the links that attach the host itself to networks.
pub(super) const BRIDGES_SET: &str = "bridges";
/// The name of the set of bridges and links of internal networks.
const INTERNAL_SET: &str = "closed";
/// The name of the set that allows traffic within a bridge. It holds `(bridge, bridge)` for each
/// non-isolating bridge.
const SAME_BRIDGE_SET: &str = "within";
const PUBLISH_CHAIN: &str = "publish";

/// Our chain priorities. Each is just after a priority that `nft` has a name for (`NF_IP_PRI_*`): -300, -100, 0 and
/// 100.
pub(super) const RAW: i32 = -295;
pub(super) const DSTNAT: i32 = -95;
pub(super) const FILTER: i32 = 5;
pub(super) const SRCNAT: i32 = 105;

/// The only register that most rules need.
pub(super) const FIRST: Register = Register(0);

impl Firewall {
    /// Renders netnode's nftables tables. `links` are the links that exist in the namespace.
    pub fn tables(&self, links: &BTreeMap<LinkName, SeenLink>) -> Tables {
        match self {
            Self::Host(host) => host.tables(links),
            Self::Overlay(access) => access.as_ref().map_or_default(OverlayAccess::tables),
            Self::Sandbox(sandbox) => sandbox.tables(None, links),
        }
    }
}

impl SandboxFirewall {
    /// Renders the `inet` and `netdev` tables of a sandbox. `host` is set if the sandbox is the host's namespace, in
    /// which case the host's rules go into the same `inet` table.
    fn tables(&self, host: Option<&HostFirewall>, links: &BTreeMap<LinkName, SeenLink>) -> Tables {
        let mut packets = host.map_or_default(HostFirewall::inet_table);
        if self.has_virtual_addresses() {
            balance::render(self, host.is_some(), &mut packets);
        }
        if !self.away.is_empty() {
            away::render(&self.away, host.is_some(), &mut packets);
        }
        if !self.names.is_empty() {
            names::render(self, &mut packets);
        }
        if self.is_device_gateway {
            devices::render(&mut packets);
        }
        if !self.lacks_timeouts {
            half_closed::render(self, host, &mut packets);
        }
        bandwidth::render_ingress(self, &mut packets);
        let tables =
            [(Layer::Packets, packets), (Layer::Frames, bandwidth::egress_table(self, links))];
        tables.into_iter().filter(|(_, table)| !table.chains.is_empty()).collect()
    }
}

impl HostFirewall {
    /// Whether the rules that this firewall needs can change with the links that exist.
    pub fn depends_on_links(&self) -> bool {
        self.lacks_hosts || !self.sandbox.limits.is_empty()
    }

    fn tables(&self, links: &BTreeMap<LinkName, SeenLink>) -> Tables {
        let mut tables = self.sandbox.tables(Some(self), links);
        tables.extend(isolation::table(&self.isolated_ports).map(|table| (Layer::Bridges, table)));
        super::direct::render(&self.direct, &mut tables);
        super::direct::render_guard(&self.guarded, &mut tables);
        if let Some(access) = &self.host_access {
            access.render(self, &mut tables);
        }
        tables
    }

    /// Renders the `inet` table, without network policies and the rules of the host's own endpoints.
    fn inet_table(&self) -> Table {
        let mut table = Table::default();
        if self.needs_guards() {
            self.render_guards(&mut table);
        }
        if !self.sealed.is_empty() {
            self.render_ipsec_guards(&mut table);
        }
        if !self.frames.is_empty() {
            frames::render(self, &mut table);
        }
        frames::guard_containers(self, &mut table);
        if let Some(mesh) = &self.mesh {
            mesh::render(mesh, &mut table);
        }
        if let Some(open_ports) = &self.wireguard {
            wireguard::render(self.mesh.as_ref(), open_ports, &mut table);
        }
        table
    }

    /// Adds the chains for bridges, published ports and tunnels.
    fn render_guards(&self, table: &mut Table) {
        let filter = |hook, priority, rules| chain(Kind::Filter, hook, priority, rules);
        let nat = |hook, priority, rules| chain(Kind::Nat, hook, priority, rules);
        let (publish, port_sets) = ports::render(&self.published);
        table.add_chain("guard", filter(Hook::Prerouting, RAW, self.guard_rules()));
        table.add_chain("leaving", filter(Hook::Output, RAW, self.untrack_outbound()));
        table.add_chain("prerouting", nat(Hook::Prerouting, DSTNAT, vec![jump_to_publish()]));
        table.add_chain("output", nat(Hook::Output, DSTNAT, self.output_rules()));
        let publish = [super::private_ports::render(self, table), publish].concat();
        table.add_regular_chain(PUBLISH_CHAIN, publish);
        table.add_chain(USER, Chain::default());
        table.add_chain("forward", filter(Hook::Forward, FILTER, forward_rules(self)));
        table.add_chain("postrouting", nat(Hook::Postrouting, SRCNAT, self.postrouting_rules()));
        table.chains.extend([invalid::resets_chain()]);
        table.chains.extend(self.localhost_via.into_iter().flat_map(localhost::chains));
        table.sets.extend(self.bridge_sets());
        table.sets.extend(port_sets);
        table.sets.extend(routed::hairpin_sets(self));
        uplinks::render(&self.uplinks, table);
        replies::render(self, table);
        outbound_only::render(self, table);
    }

    /// Drops cleartext packets on ports that require IPsec. The IPsec policies do this too, but they may not
    /// be installed yet, or may have been removed.
    fn render_ipsec_guards(&self, table: &mut Table) {
        let rules = |secured: Expr| {
            let drop = [secured, equals(vec![0]), Expr::Verdict(Verdict::Drop)];
            self.sealed.iter().map(|port| [match_udp_port(*port), drop.to_vec()].concat()).collect()
        };
        let filter = |hook, rules| chain(Kind::Filter, hook, RAW, rules);
        let inbound = rules(Expr::Meta(Meta::Secured, FIRST));
        table.add_chain("clear-in", filter(Hook::Prerouting, inbound));
        table.add_chain("clear-out", filter(Hook::Output, rules(Expr::RouteSecured(FIRST))));
    }

    fn bridge_sets(&self) -> [(String, Set); 3] {
        let mut links: Vec<_> = self.own_links.iter().collect();
        for (name, bridge) in &self.bridges {
            let veths = self.routed.get(name).into_iter().flat_map(|routed| &routed.links);
            links.extend(veths.chain([name]).map(|name| (name, &bridge.egress)));
        }
        let bridges = Set::of(&[Field::Link], links.iter().map(|(name, _)| link(name)));
        let internal = links.iter().filter(|(_, egress)| **egress == Egress::Closed);
        let closed = Set::of(&[Field::Link], internal.map(|(name, _)| link(name)));
        let open = self.bridges.keys().filter(|name| !self.isolating.contains(*name));
        let within = Set::of(&[Field::Link; 2], open.map(|name| link(name).repeat(2)));
        let sets = [(BRIDGES_SET, bridges), (INTERNAL_SET, closed), (SAME_BRIDGE_SET, within)];
        sets.map(|(name, set)| (name.into(), set))
    }

    /// Builds the rules that let the host itself connect to published ports. DNS queries to systemd-resolved are
    /// exempt. Otherwise a pod with `hostPort: 53` would capture the queries that the node needs to pull that pod's
    /// image.
    fn output_rules(&self) -> Vec<Rule> {
        let is_dns = |front: &Front| front.bind == Bind::Any && front.port == 53;
        let keeps_stub = !self.routed.is_empty() && self.published.keys().any(is_dns);
        let to_stub = [family(Family::V4), match_subnet(&RESOLVED_STUB, load(Field::V4, FIRST))];
        keeps_stub
            .then(|| rule(&to_stub, Verdict::Accept))
            .into_iter()
            .chain(self.localhost_via.map(|_| localhost::request_rule()))
            .chain([jump_to_publish()])
            .collect()
    }

    fn guard_rules(&self) -> Vec<Rule> {
        let arriving = |port| [match_local_destination(), notrack_rule(port)].concat();
        core::iter::once(guard_loopback())
            .chain(routed::guard_rule(self))
            .chain(self.tunnels.iter().copied().map(arriving))
            .collect()
    }

    fn untrack_outbound(&self) -> Vec<Rule> {
        self.tunnels.iter().copied().map(notrack_rule).collect()
    }

    /// Masquerades traffic that leaves a network. Hairpin connections through a published port and the host's
    /// connections from loopback are masqueraded too, so that their replies pass through the host.
    fn postrouting_rules(&self) -> Vec<Rule> {
        let mut loopback = family(Family::V4);
        loopback.extend(match_source(&LOOPBACK));
        loopback.extend(meta_in_set(Meta::OutLink, BRIDGES_SET));
        loopback.push(Expr::Masquerade);
        let mut rules = vec![loopback];
        rules.extend(self.localhost_via.map(|_| localhost::masquerade_rules()));
        rules.extend(routed::postrouting_rules(self));
        for (name, bridge) in
            self.bridges.iter().filter(|(name, _)| !self.routed.contains_key(*name))
        {
            for subnet in &bridge.subnets {
                let out = |equal| {
                    let mut rule = family(family_of(subnet));
                    rule.extend(match_source(subnet));
                    rule.push(Expr::Meta(Meta::OutLink, FIRST));
                    rule.push(Expr::Compare { from: FIRST, equal, value: link(name) });
                    rule
                };
                if bridge.egress == Egress::Masqueraded {
                    rules.push([out(false), vec![Expr::Masquerade]].concat());
                }
                let published = ct_has(Ct::Status, status::DNAT);
                rules.push([out(true), published, vec![Expr::Masquerade]].concat());
            }
        }
        rules
    }
}

/// The host's IPv4 loopback addresses. Ports can be published on them where a bridge has `route_localnet`. For `::1`
/// see `localhost.rs`.
const LOOPBACK: IpNet =
    IpNet::V4(ipnet::Ipv4Net::new_assert(core::net::Ipv4Addr::new(127, 0, 0, 0), 8));

/// Contains the two addresses on which systemd-resolved listens.
const RESOLVED_STUB: IpNet =
    IpNet::V4(ipnet::Ipv4Net::new_assert(core::net::Ipv4Addr::new(127, 0, 0, 52), 30));

/// Drops external packets for loopback addresses. DNAT runs before the kernel's own check, so a port
/// published on 127.0.0.1 would otherwise be open to every neighbour.
fn guard_loopback() -> Rule {
    let is_external =
        vec![Expr::Meta(Meta::InLink, FIRST), differs(encode_link_name(LOOPBACK_LINK))];
    let to_loopback = match_subnet(&LOOPBACK, load(Field::V4, FIRST));
    rule(&[is_external, family(Family::V4), to_loopback], Verdict::Drop)
}

pub(super) fn jump_to_publish() -> Rule {
    rule(&[match_local_destination()], Verdict::Jump(PUBLISH_CHAIN.into()))
}

pub(super) fn match_local_destination() -> Rule {
    vec![Expr::DestinationType(FIRST), equals(RTN_LOCAL.to_ne_bytes().into())]
}

fn notrack_rule(port: u16) -> Rule {
    [match_udp_port(port), vec![Expr::Untracked]].concat()
}

/// Matches the name of the input or output link.
pub(super) fn match_link(end: Meta, name: &str) -> Vec<Expr> {
    vec![Expr::Meta(end, FIRST), equals(encode_link_name(name))]
}

pub(super) fn match_protocol(of: Protocol) -> Vec<Expr> {
    vec![protocol(FIRST), equals(vec![of.number()])]
}

/// Matches ICMP messages of one type. `number` is the protocol number of ICMP for the IP version.
pub(super) fn match_icmp(number: u8, kind: u8) -> Vec<Expr> {
    let loaded = Expr::Payload { base: Header::Transport, offset: 0, length: 1, into: FIRST };
    vec![protocol(FIRST), equals(vec![number]), loaded, equals(vec![kind])]
}

/// Masquerades the packets whose source and destination addresses form a key of the set for their IP version.
pub(super) fn masquerade_pairs(set: &str, of: Family) -> Rule {
    let destination = load(address_field(of), register_after(FIRST, address_field(of)));
    let lookup = Expr::Lookup { set: set_name(set, of), key: FIRST, into: None };
    [family(of), vec![load_source(of), destination, lookup, Expr::Masquerade]].concat()
}

/// Matches datagrams for this port.
pub(super) fn match_udp_port(port: u16) -> Rule {
    let has_port = vec![load(Field::Port, FIRST), equals(port.to_be_bytes().into())];
    [match_protocol(Protocol::Udp), has_port].concat()
}

pub(super) fn protocol(into: Register) -> Expr {
    Expr::Meta(Meta::Protocol, into)
}

/// Compares the first register with a value.
pub(super) fn equals(value: Vec<u8>) -> Expr {
    Expr::Compare { from: FIRST, equal: true, value }
}

pub(super) fn differs(value: Vec<u8>) -> Expr {
    Expr::Compare { from: FIRST, equal: false, value }
}

fn forward_rules(firewall: &HostFirewall) -> Vec<Rule> {
    let from = |set| meta_in_set(Meta::InLink, set);
    let to = |set| meta_in_set(Meta::OutLink, set);
    let mut rules = vec![rule(&[], Verdict::Jump(USER.into()))];
    rules.extend(routed::forward_rules(firewall));
    rules.extend([
        rule(&[match_same_bridge()], Verdict::Accept),
        rule(&[invalid::match_invalid(), from(BRIDGES_SET)], Verdict::Drop),
        rule(&[from(INTERNAL_SET)], Verdict::Drop),
        rule(&[to(INTERNAL_SET)], Verdict::Drop),
        rule(&[ct_has(Ct::State, state::ESTABLISHED | state::RELATED)], Verdict::Accept),
        rule(&[to(BRIDGES_SET), ct_has(Ct::Status, status::DNAT)], Verdict::Accept),
        rule(&[to(BRIDGES_SET)], Verdict::Drop),
    ]);
    rules
}

/// Matches frames within a bridge network, which pass the forward hook where `br_netfilter` is loaded.
pub(super) fn match_same_bridge() -> Vec<Expr> {
    let (first, second) = (FIRST, register_after(FIRST, Field::Link));
    vec![
        Expr::Meta(Meta::InLink, first),
        Expr::Meta(Meta::OutLink, second),
        Expr::Lookup { set: SAME_BRIDGE_SET.into(), key: first, into: None },
    ]
}

pub(super) fn load(field: Field, into: Register) -> Expr {
    let network = |offset, length| Expr::Payload { base: Header::Network, offset, length, into };
    match field {
        Field::V4 => network(16, 4),
        Field::V6 => network(24, 16),
        Field::Link => Expr::Meta(Meta::InLink, into),
        Field::Protocol => protocol(into),
        Field::Number => Expr::Meta(Meta::Priority, into),
        Field::Mac => Expr::Payload { base: Header::Link, offset: 6, length: 6, into },
        Field::Port | Field::Mark | Field::Chain | Field::Other => {
            Expr::Payload { base: Header::Transport, offset: 2, length: 2, into }
        }
    }
}

/// Loads these fields for packets of one IP version. Returns the next free register, too.
pub(super) fn load_key(of: Family, key: &[Field]) -> (Rule, Register) {
    let (mut rule, mut at) = (family(of), FIRST);
    for field in key {
        rule.push(load(*field, at));
        at = register_after(at, *field);
    }
    (rule, at)
}

/// Makes the number in a register usable as a [`Field::Number`] in a set key, by storing it in `meta priority` and
/// loading it again.
///
/// This step only lets `nft` load a saved ruleset; the kernel doesn't need it. `nft` requires a key's type to match its
/// set, and before version 1.0.3 it has no type for a plain integer within a key, whereas `meta priority` has a type.
/// The kernel resets the priority when the packet enters another namespace.
pub(super) fn as_number_field(at: Register) -> [Expr; 2] {
    [Expr::Put(Target::Priority, at), load(Field::Number, at)]
}

/// Looks up an address and port in a map and translates to it.
pub(super) fn dnat_by_map(map: String, of: Family) -> [Expr; 2] {
    let port = Some(register_after(FIRST, address_field(of)));
    [
        Expr::Lookup { set: map, key: FIRST, into: Some(FIRST) },
        Expr::Dnat { family: of, address: FIRST, port },
    ]
}

/// Encodes an address and port as the value of a DNAT map.
pub(super) fn encode_socket_addr(to: SocketAddr) -> Vec<u8> {
    [address(to.ip()), port(to.port())].concat()
}

/// The next register after a field.
pub(super) fn register_after(Register(word): Register, field: Field) -> Register {
    match field {
        Field::V6 | Field::Link => Register(word.saturating_add(4)),
        Field::Mac => Register(word.saturating_add(2)),
        _ => Register(word.saturating_add(1)),
    }
}

pub(super) fn meta_in_set(meta: Meta, set: &str) -> Vec<Expr> {
    in_set(Expr::Meta(meta, FIRST), set)
}

/// Matches if the set contains the value that `loaded` reads.
pub(super) fn in_set(loaded: Expr, set: &str) -> Vec<Expr> {
    vec![loaded, Expr::Lookup { set: set.into(), key: FIRST, into: None }]
}

/// Matches if the bits `mask` of what `loaded` reads equal `value`.
pub(super) fn match_masked(loaded: Expr, mask: &[u8], value: &[u8]) -> Vec<Expr> {
    vec![loaded, Expr::Mask(FIRST, mask.into()), equals(value.into())]
}

pub(super) fn ct_has(what: Ct, bits: u32) -> Vec<Expr> {
    vec![Expr::Ct(what, FIRST), Expr::Mask(FIRST, bits.to_ne_bytes().into()), differs(vec![0; 4])]
}

pub(super) fn family(family: Family) -> Vec<Expr> {
    vec![Expr::Meta(Meta::Family, FIRST), equals(vec![family.number()])]
}

/// Loads the source address of packets of one IP version.
pub(super) fn load_source(of: Family) -> Expr {
    load_source_into(of, FIRST)
}

pub(super) fn load_source_into(of: Family, into: Register) -> Expr {
    let (offset, length) = if of == Family::V4 { (12, 4) } else { (8, 16) };
    Expr::Payload { base: Header::Network, offset, length, into }
}

/// Matches source addresses in a subnet.
pub(super) fn match_source(subnet: &IpNet) -> Vec<Expr> {
    match_subnet(subnet, load_source(family_of(subnet)))
}

pub(super) fn match_subnet(subnet: &IpNet, loaded: Expr) -> Vec<Expr> {
    match_masked(loaded, &address(subnet.netmask()), &address(subnet.network()))
}

pub(super) fn family_of(subnet: &IpNet) -> Family {
    Family::of(subnet.addr())
}

pub(super) fn address_field(family: Family) -> Field {
    match family {
        Family::V4 => Field::V4,
        Family::V6 => Field::V6,
    }
}

/// Encodes an address as a constant or as a field of a set key.
pub(super) fn address(address: IpAddr) -> Vec<u8> {
    octets(address)
}

/// Encodes a protocol as a padded field of a set key.
pub(super) fn encode_protocol(protocol: Protocol) -> Vec<u8> {
    vec![protocol.number(), 0, 0, 0]
}

/// Encodes a port as a padded field of a set key.
pub(super) fn port(port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    vec![high, low, 0, 0]
}

/// Encodes a 32-bit number in host byte order, like a mark.
pub(super) fn number(number: usize) -> [u8; 4] {
    u32::try_from(number).unwrap_or(u32::MAX).to_ne_bytes()
}

/// Encodes an interface name, padded with zeros for comparison.
pub(super) fn link(name: &LinkName) -> Vec<u8> {
    encode_link_name(name.as_str())
}

/// Pads an interface name to the length that rules compare.
pub fn encode_link_name(name: &str) -> Vec<u8> {
    let mut bytes: Vec<u8> = name.bytes().collect();
    bytes.resize(LINK_NAME, 0);
    bytes
}

/// A rule that applies a verdict to the packets that match all of `matches`.
pub(super) fn rule(matches: &[Vec<Expr>], verdict: Verdict) -> Rule {
    let mut rule = matches.concat();
    rule.push(Expr::Verdict(verdict));
    rule
}

/// The name of the set or chain for one IP version.
pub(super) fn set_name(prefix: &str, family: Family) -> String {
    format!("{prefix}-v{}", if family == Family::V4 { 4 } else { 6 })
}

pub(super) fn chain(kind: Kind, hook: Hook, priority: i32, rules: Vec<Rule>) -> Chain {
    Chain { base: Some(Base { kind, hook, priority, drops: false }), rules }
}
