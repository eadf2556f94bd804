//! nftables rules for the routing mesh, which forwards connections to published ports over a shared link to
//! backends on other nodes. The client's address is preserved, and replies return through the entry node.
//!
//! | chain or map | hook, priority | purpose |
//! | --- | --- | --- |
//! | `guard` | prerouting, raw + 5 | drops packets for this host's mesh address that arrive on other links |
//! | `mesh-zone` | prerouting, raw + 6 | assigns a conntrack zone per entry node, because a client may use one source port with two nodes (`mesh-zone-N`) |
//! | `mesh-publish` | prerouting, dstnat - 5 | sends connections from the link to `publish`, before other software can translate the same port |
//! | `mesh-in` | prerouting, mangle + 5 | marks connections and their replies with the entry node (`mesh-marks`) |
//! | `mesh-out` | output, mangle + 5 | marks locally generated replies, such as errors |
//! | `mesh-own` | input, filter + 5 | rejects connections from the link to this host's own ports |
//! | `forward` | filter + 5 | clamps the TCP MSS to the link; allows only connections to published ports on the link, in both directions |
//! | `postrouting` | srcnat + 5 | masquerades this host's own packets on the link, connections forwarded back to their source host (`mesh-hosts-v4`, `mesh-hosts-v6`) and, if configured, all connections to published ports |
//!
//! A frame's source MAC address identifies the entry node. Routing rules direct marked replies to that node:
//! see [`crate::host::policy`].

#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format, vec,
    vec::Vec,
};
use core::net::IpAddr;

use super::{
    Ct, Expr, Family, Field, Header, Hook, Kind, Layer, Meta, Protocol, Refusal, Rule,
    SeenFirewall, Set, Table, Target, Verdict,
    render::{
        BRIDGES_SET, FILTER, FIRST, RAW, address, address_field, chain, ct_has, differs,
        encode_link_name, equals, family, jump_to_publish, link, load, masquerade_pairs,
        match_link, match_masked, match_protocol, rule, set_name,
    },
    state, status,
};
use crate::{
    host::links::LOOPBACK,
    records::{LinkName, Mac},
};

const MARKS_MAP: &str = "mesh-marks";
const PUBLISH_CHAIN: &str = "mesh-publish";
const HOSTS_SET: &str = "mesh-hosts";

/// Just after the priority that `nft` calls `mangle` (`NF_IP_PRI_MANGLE`).
const MANGLE_PRIORITY: i32 = -145;
/// Just before `dstnat` (`NF_IP_PRI_NAT_DST`), the priority at which container engines translate their
/// published ports.
const BEFORE_DSTNAT: i32 = -105;
/// The bits of a MAC address's last byte that select the chain with the node's conntrack zone.
const ZONE_GROUP_MASK: u8 = 0x0f;
/// The interface type of Ethernet links.
const ARPHRD_ETHER: u16 = 1;
/// The TCP SYN flag.
const SYN: u8 = 2;

/// Packet marks. Other software uses marks too, so the upper 8 bits identify ours.
pub mod mark {
    /// The bits that identify the kind of mark.
    pub const KIND: u32 = 0xff00_0000;
    /// The first packet of an IPv6 connection that bypasses Docker's proxy.
    pub const DIRECT: u32 = 0x4c00_0000;
    /// A reply that returns through the mesh. The remaining bits hold the number of the entry node.
    pub const BACK: u32 = 0x4d00_0000;
    /// Marks a packet that arrived on the mesh link. The mark lets the packet pass `rp_filter`, although the route to
    /// its source address uses another link.
    pub const CAME: u32 = 0x4e00_0000;
    /// Marks a packet of a connection to a host address for which the host has source-based routing rules.
    pub const UPLINK: u32 = 0x8000_0000;
    /// The bits of an [`UPLINK`] mark that identify the host address, and so select its routing rules. The lower bits
    /// are not used, because other software's routing rules match on them.
    pub const UPLINK_NUMBER: u32 = 0x1f00_0000;

    /// The mark of the replies that return through the node with this number.
    pub fn reply(number: u32) -> u32 {
        BACK | number & !KIND
    }
}

/// The packet filter settings for the routing mesh, whose link connects this host to backends on other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// The link that connects the nodes.
    pub link: LinkName,
    /// This node's addresses on the mesh link. Packets to them are accepted only from that link, because their ports
    /// reach a service's backends even if the service is published only on a specific host address.
    pub addresses: BTreeSet<IpAddr>,
    /// Maps the MAC address of each other node to the number that identifies it in packet marks, from 1 to 0xffffff. It
    /// is empty if connections are masqueraded.
    ///
    /// The lower 16 bits of the number are the node's conntrack zone. If two nodes get the same zone, connections that
    /// enter through them from the same client address and port collide.
    pub nodes: BTreeMap<Mac, u32>,
    /// The (host address, mesh address) pairs of the other nodes. They identify connections that a host opens and that
    /// the mesh forwards back to the same host. Those are masqueraded, because a host drops incoming packets with its
    /// own source address.
    pub hosts: BTreeSet<(IpAddr, IpAddr)>,
    /// Whether connections to other nodes are masqueraded, in which case replies need no mark.
    pub masquerades: bool,
}

impl Mesh {
    pub(super) fn match_input(&self) -> Vec<Expr> {
        match_link(Meta::InLink, self.link.as_str())
    }

    /// Matches packets that arrive on none of these links.
    fn match_input_except(links: &[&str]) -> Vec<Expr> {
        let not = |name| differs(encode_link_name(name));
        let mut matches = vec![Expr::Meta(Meta::InLink, FIRST)];
        matches.extend(links.iter().copied().map(not));
        matches
    }

    fn match_output(&self) -> Vec<Expr> {
        match_link(Meta::OutLink, self.link.as_str())
    }

    /// Loads the frame's source MAC address, after checking that the input link is Ethernet, as `nft` does for `ether
    /// saddr`.
    fn load_sender() -> [Expr; 3] {
        let is_ethernet = equals(ARPHRD_ETHER.to_ne_bytes().into());
        [Expr::Meta(Meta::InType, FIRST), is_ethernet, load(Field::Mac, FIRST)]
    }

    /// Builds the rule that drops packets for this node's mesh address unless they arrive on the mesh link or `lo`:
    /// `iifname != { link, lo } ip daddr ADDRESS drop`.
    fn guard_address(&self, at: IpAddr) -> Rule {
        let of = Family::of(at);
        let from = Self::match_input_except(&[self.link.as_str(), LOOPBACK]);
        let to = vec![load(address_field(of), FIRST), equals(address(at))];
        rule(&[from, family(of), to], Verdict::Drop)
    }

    /// Drops new connections from the mesh. Must follow the rules that accept connections to backends.
    fn drop_new_connections(&self) -> Rule {
        rule(&[self.match_input(), ct_has(Ct::State, state::NEW)], Verdict::Drop)
    }

    /// Assigns a separate conntrack zone to the connections that each other node forwards to this node. Only the
    /// original direction is zoned, because replies arrive on links that set no zone.
    ///
    /// Each node has a rule, and the rules are spread over 16 chains to keep the search short. A map of zones would not
    /// work, because `nft` has no type for zones as values.
    fn render_zones(&self, table: &mut Table) {
        let mut groups = BTreeMap::<u8, Vec<Rule>>::new();
        for (Mac(mac @ [.., last]), number) in &self.nodes {
            let [_, _, high, low] = number.to_be_bytes();
            let zone = Expr::Immediate(u16::from_be_bytes([high, low]).to_ne_bytes().into(), FIRST);
            let set_zone = vec![equals(mac.into()), zone, Expr::Put(Target::OriginalZone, FIRST)];
            let rule = rule(&[Self::load_sender().into(), set_zone], Verdict::Accept);
            groups.entry(last & ZONE_GROUP_MASK).or_default().push(rule);
        }
        let other_link = Self::match_input_except(&[self.link.as_str()]);
        let mut rules = vec![rule(&[other_link], Verdict::Accept)];
        for (group, members) in groups {
            let (name, last_byte) = (format!("mesh-zone-{group}"), |it| vec![0, 0, 0, 0, 0, it]);
            let is_member =
                vec![Expr::Mask(FIRST, last_byte(ZONE_GROUP_MASK)), equals(last_byte(group))];
            rules.push(rule(&[Self::load_sender().into(), is_member], Verdict::Goto(name.clone())));
            table.add_regular_chain(name, members);
        }
        table.add_chain("mesh-zone", chain(Kind::Filter, Hook::Prerouting, RAW + 1, rules));
    }

    fn mark_connection(&self) -> Rule {
        let mut rule = self.match_input();
        rule.extend(ct_has(Ct::State, state::NEW));
        rule.extend(Self::load_sender());
        rule.push(Expr::Lookup { set: MARKS_MAP.into(), key: FIRST, into: Some(FIRST) });
        rule.push(Expr::Put(Target::ConnectionMark, FIRST));
        rule
    }

    /// Sets the mark for the `rp_filter` lookup, which would otherwise drop packets whose source is routed
    /// over another link.
    fn mark_for_rp_filter(&self) -> Rule {
        let mut rule = self.match_input();
        rule.extend(family(Family::V4));
        rule.extend(match_direction(0));
        rule.push(Expr::Immediate(mark::CAME.to_ne_bytes().into(), FIRST));
        rule.push(Expr::Put(Target::Mark, FIRST));
        rule
    }

    /// Clamps the TCP MSS to the route (`rt mtu`), because the client's network may have a larger MTU than
    /// the mesh link.
    fn clamp_mss(&self) -> Rule {
        let mut rule = self.match_output();
        rule.extend(match_protocol(Protocol::Tcp));
        let flags = Expr::Payload { base: Header::Transport, offset: 13, length: 1, into: FIRST };
        rule.push(flags);
        rule.push(Expr::Mask(FIRST, vec![SYN]));
        rule.push(differs(vec![0]));
        rule.extend([Expr::RouteSegment(FIRST), Expr::ToNetwork(FIRST), Expr::WriteSegment(FIRST)]);
        rule
    }

    /// Rejects new connections from the mesh link that are addressed to this host itself. They weren't translated, so
    /// their port currently has no backend.
    fn reject_local(&self) -> [Rule; 2] {
        let refuse = |kind: Protocol, refusal| {
            let is_new = ct_has(Ct::State, state::NEW);
            [self.match_input(), is_new, match_protocol(kind), vec![Expr::Reject(refusal)]].concat()
        };
        [refuse(Protocol::Tcp, Refusal::Reset), refuse(Protocol::Udp, Refusal::Unreachable)]
    }

    /// Builds the rule that masquerades connections which the mesh forwards back to the host that opened them: `ip
    /// saddr . ip daddr @mesh-hosts masquerade`.
    fn masquerade_hairpin(&self, of: Family) -> Rule {
        [self.match_output(), masquerade_pairs(HOSTS_SET, of)].concat()
    }

    fn hosts_set(&self, of: Family) -> Set {
        let both = self.hosts.iter().filter(|(host, node)| of.has(host) && of.has(node));
        let keys = both.map(|(host, node)| [address(*host), address(*node)].concat());
        Set::of(&[address_field(of); 2], keys)
    }

    fn masquerade_rules(&self) -> Vec<Rule> {
        let nowhere = vec![Expr::Meta(Meta::InIndex, FIRST), equals(vec![0; 4])];
        let own = [nowhere, self.match_output(), vec![Expr::Masquerade]].concat();
        let published = ct_has(Ct::Status, status::DNAT);
        let all = [self.match_output(), published, vec![Expr::Masquerade]].concat();
        core::iter::once(own).chain(self.masquerades.then_some(all)).collect()
    }
}

/// Whether the installed rules already accept connections that other nodes forward to this host's ingress ports.
/// Returns false after a reboot, or if an earlier netnode release installed the rules.
pub fn has_entrances(host: &SeenFirewall) -> bool {
    host.ours.get(&Layer::Packets).is_some_and(|table| table.chains.contains_key(PUBLISH_CHAIN))
}

/// Adds the mesh rules to the `inet` table, which must already have the chains for published ports.
pub(super) fn render(mesh: &Mesh, table: &mut Table) {
    let mut add = |name: &str, first: bool, rules: Vec<Rule>| {
        if let Some(chain) = table.chains.get_mut(name) {
            let at = if first { 0 } else { chain.rules.len() };
            chain.rules.splice(at..at, rules);
        }
    };
    add("forward", true, vec![mesh.clamp_mss()]);
    add("forward", false, vec![mesh.drop_new_connections()]);
    add("guard", false, mesh.addresses.iter().map(|at| mesh.guard_address(*at)).collect());
    add("postrouting", false, mesh.masquerade_rules());
    let own = chain(Kind::Filter, Hook::Input, FILTER, mesh.reject_local().into());
    table.add_chain("mesh-own", own);
    let publish = [mesh.match_input(), jump_to_publish()].concat();
    let publish = chain(Kind::Nat, Hook::Prerouting, BEFORE_DSTNAT, vec![publish]);
    table.add_chain(PUBLISH_CHAIN, publish);
    // Treat the link like a bridge: only replies and connections to published ports are forwarded to it.
    if let Some(bridges) = table.sets.get_mut(BRIDGES_SET) {
        bridges.elements.insert(link(&mesh.link), Vec::new());
    }
    if mesh.nodes.is_empty() {
        return;
    }
    mesh.render_zones(table);
    for of in [Family::V4, Family::V6] {
        if let Some(postrouting) = table.chains.get_mut("postrouting") {
            postrouting.rules.push(mesh.masquerade_hairpin(of));
        }
        table.sets.insert(set_name(HOSTS_SET, of), mesh.hosts_set(of));
    }
    let comes = vec![mesh.mark_connection(), mark_replies(), mesh.mark_for_rp_filter()];
    table.add_chain("mesh-in", chain(Kind::Filter, Hook::Prerouting, MANGLE_PRIORITY, comes));
    let leaves = vec![mark_replies()];
    table.add_chain("mesh-out", chain(Kind::Route, Hook::Output, MANGLE_PRIORITY, leaves));
    let mut marks = Set::new(&[Field::Mac], &[Field::Mark]);
    for (mac, number) in &mesh.nodes {
        marks.elements.insert(mac.0.into(), mark::reply(*number).to_ne_bytes().into());
    }
    table.sets.insert(MARKS_MAP.into(), marks);
}

pub(super) fn match_direction(which: u8) -> [Expr; 2] {
    [Expr::Ct(Ct::Direction, FIRST), equals(vec![which])]
}

/// Builds the rule that copies a mesh connection's mark to its replies, so that they are routed back to the entry node:
/// `ct direction reply ct mark & KIND == BACK meta mark set ct mark`.
fn mark_replies() -> Rule {
    let mut rule: Rule = match_direction(1).into();
    let (kind, back) = (mark::KIND.to_ne_bytes(), mark::BACK.to_ne_bytes());
    rule.extend(match_masked(Expr::Ct(Ct::Mark, FIRST), &kind, &back));
    rule.extend([Expr::Ct(Ct::Mark, FIRST), Expr::Put(Target::Mark, FIRST)]);
    rule
}
