//! Anti-spoofing rules for VXLAN. An overlay's packets are accepted only from its hosts, and not from users
//! or containers on those hosts, or from other machines on the underlay.
//!
//! | set or chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `vnis-local` | – | the VNIs of this host's networks |
//! | `vnis-cluster` | – | all VNIs of the cluster |
//! | `vni-hosts-v4`, `vni-hosts-v6` | – | the hosts of each VNI |
//! | `frames-in` | prerouting, raw + 5 | accepts packets from a network's hosts, and drops those from containers and non-members |
//! | `frames-out` | output, raw + 5 | drops local packets that no tunnel sent |
//!
//! The destination is not checked, because a host may have addresses that its peers don't know.
//!
//! A genuine tunnel packet has either no user socket or a socket in a container, unless the host itself is
//! attached to the network. To cover that case, tunnels send from privileged ports, and packets from those
//! ports are accepted too. Tunnels created by earlier releases use other ports, and are kept. Tunnels of
//! other software, such as Docker swarm, use other VNIs.

use alloc::{borrow::Cow, collections::BTreeMap, string::String, vec, vec::Vec};

use super::{
    Expr, Family, Field, Firewall, Header, Hook, HostFirewall, Kind, Meta, Register, Rule, Set,
    Table, Verdict,
    render::{
        BRIDGES_SET, FIRST, RAW, address, address_field, as_number_field, chain, differs, equals,
        family, in_set, load_source, match_udp_port, meta_in_set, register_after, rule, set_name,
    },
};
use crate::host::links;

/// The source port range of tunnels, which unprivileged users can't bind. Some kernels treat the upper bound
/// as exclusive.
pub const SOURCE_PORTS: (u16, u16) = (768, 1023);
/// The mask of the bits that all [`SOURCE_PORTS`] share.
pub const SOURCE_MASK: u16 = 0xff00;

const LOCAL_VNIS_SET: &str = "vnis-local";
const CLUSTER_VNIS_SET: &str = "vnis-cluster";
const INBOUND_CHAIN: &str = "frames-in";
/// Name prefixes of container engine bridges. Unlike a list of names, a prefix covers a bridge as soon as it
/// is created.
const ENGINE_PREFIXES: [&str; 4] = ["br-", "docker", "podman", "cni"];
/// Offset of the VNI in a datagram: after the headers of UDP and the flags of VXLAN (RFC 7348, section 5).
const VNI_OFFSET: u32 = 12;
/// The modulus and seed of the `jhash` expression that hashes VNIs. Without a seed, the kernel would choose a random
/// seed.
const HASH_MODULUS: u32 = u32::MAX;
const HASH_SEED: u32 = 1;

/// Adds the sets and chains that reject spoofed VXLAN packets.
pub(super) fn render(firewall: &HostFirewall, table: &mut Table) {
    table.sets.insert(LOCAL_VNIS_SET.into(), vni_set(firewall.frames.keys()));
    let filter = |hook, rules| chain(Kind::Filter, hook, RAW, rules);
    let ports = || firewall.tunnels.iter().copied();
    let outbound = ports().map(drop_local_forgeries).collect();
    table.add_chain("frames-out", filter(Hook::Output, outbound));
    for family in Family::BOTH {
        let keys = firewall.frames.iter().flat_map(|(vni, hosts)| {
            let hosts = hosts.iter().filter(|host| family.has(host));
            hosts.map(|host| [address(*host), encode_vni(*vni)].concat())
        });
        let set = Set::of(&[address_field(family), Field::Number], keys);
        table.sets.insert(hosts_set_name(family), set);
    }
    let rules = ports().flat_map(inbound_rules).collect();
    table.add_chain(INBOUND_CHAIN, filter(Hook::Prerouting, rules));
}

/// Filters VXLAN packets from our own bridges, and applies a reverse path check to VXLAN packets from the
/// bridges of container engines.
pub(super) fn guard_containers(firewall: &HostFirewall, table: &mut Table) {
    if firewall.needs_guards() {
        guard_links(firewall, BRIDGES_SET, table);
    }
    let (Some(port), Some(chain)) = (firewall.vxlan_port, table.chains.get_mut(INBOUND_CHAIN))
    else {
        return;
    };
    let forged = ENGINE_PREFIXES.map(|prefix| {
        let is_engines = vec![Expr::Meta(Meta::InLink, FIRST), equals(prefix.into())];
        rule(&[is_engines, match_udp_port(port), match_forged_source().into()], Verdict::Drop)
    });
    chain.rules.splice(..0, forged);
}

pub(super) fn match_forged_source() -> [Expr; 2] {
    [Expr::ReversePath(FIRST), equals(vec![0; 4])]
}

/// Adds two rules that drop VXLAN packets from the container links in the set `links`. The first drops packets that
/// fail the reverse path check, and goes at the start of the chain. The second drops packets with one of the cluster's
/// VNIs. It goes after the rules that accept packets from cluster hosts, because a container engine's bridge may also
/// be the host's uplink.
pub(super) fn guard_links(firewall: &HostFirewall, links: &str, table: &mut Table) {
    let Some(port) = firewall.vxlan_port else { return };
    table.sets.insert(CLUSTER_VNIS_SET.into(), vni_set(&firewall.vnis));
    let drop = |matches: Vec<Expr>| {
        rule(&[match_udp_port(port), meta_in_set(Meta::InLink, links), matches], Verdict::Drop)
    };
    let empty = || chain(Kind::Filter, Hook::Prerouting, RAW, Vec::new());
    let rules = &mut table.chains.entry(INBOUND_CHAIN.into()).or_insert_with(empty).rules;
    rules.insert(0, drop(match_forged_source().into()));
    rules.push(drop(match_vni_in(CLUSTER_VNIS_SET)));
}

/// Copies the installed sets of hosts that may send VXLAN packets into the desired table. This keeps those hosts
/// allowed while their rows have not arrived yet.
pub(super) fn keep_hosts(there: &Table, wanted: &mut Table) {
    for name in Family::BOTH.map(hosts_set_name) {
        if let (Some(there), Some(wanted)) = (there.sets.get(&name), wanted.sets.get_mut(&name))
            && wanted.is_compatible(there)
        {
            wanted.elements.extend(there.elements.clone());
        }
    }
}

impl Firewall {
    /// If the list of hosts that may send VXLAN packets is still incomplete, returns a copy of this firewall that also
    /// allows the hosts in the VXLAN devices' forwarding entries. Those entries survive even if the nftables table that
    /// allowed the hosts was flushed.
    pub fn with_tunnel_hosts(&self, seen: &links::Seen) -> Cow<'_, Self> {
        let mut firewall = Cow::Borrowed(self);
        let lacks_hosts = self.host().is_some_and(|host| host.lacks_hosts);
        let all = seen.values().filter(|_| lacks_hosts).flat_map(BTreeMap::values);
        for link in all.filter(|link| link.mark.is_some()) {
            if let Some(links::Kind::Vxlan { vni, .. }) = &link.kind
                && let Self::Host(host) = firewall.to_mut()
                && let Some(hosts) = host.frames.get_mut(vni)
            {
                hosts.extend(link.fdb_remote.values().map(|(host, _)| *host));
            }
        }
        firewall
    }
}

/// Whether this is the name of one of this module's sets.
pub(super) fn has_set(name: &str) -> bool {
    [LOCAL_VNIS_SET, CLUSTER_VNIS_SET].contains(&name)
        || Family::BOTH.into_iter().any(|family| hosts_set_name(family) == name)
}

fn hosts_set_name(family: Family) -> String {
    set_name("vni-hosts", family)
}

/// Encodes a VNI for use in a set key. The result is the hash that [`load_vni`] computes from packets with this VNI.
fn encode_vni(vni: u32) -> Vec<u8> {
    let in_header = (vni << 8).to_be_bytes();
    let hash = u64::from(jhash(in_header)) * u64::from(HASH_MODULUS);
    u32::try_from(hash >> u32::BITS).unwrap_or_default().to_ne_bytes().into()
}

/// Loads a 32-bit hash of the packet's VNI and the reserved byte after it. The hash is used instead of the raw bytes so
/// that `nft` can load a saved ruleset. Older versions of `nft` don't allow raw bytes in a set key, and newer versions
/// reject the workaround of passing them through `meta priority` (see `as_number_field`).
fn load_vni(into: Register) -> Vec<Expr> {
    let mut rule = vec![
        Expr::Payload { base: Header::Transport, offset: VNI_OFFSET, length: 4, into },
        Expr::Hash { at: into, length: 4, modulus: HASH_MODULUS, seed: HASH_SEED },
    ];
    rule.extend(as_number_field(into));
    rule
}

/// Hashes four bytes with Bob Jenkins' `lookup3`, like the kernel's `jhash` expression.
fn jhash(bytes: [u8; 4]) -> u32 {
    let start = (0xdead_beef + 4_u32).wrapping_add(HASH_SEED);
    let (mut next, mut after, mut last) =
        (start, start.wrapping_add(u32::from_le_bytes(bytes)), start);
    for bits in [14, 11, 25, 16, 4, 14, 24] {
        (next, after, last) = (after, last, (next ^ last).wrapping_sub(last.rotate_left(bits)));
    }
    last
}

fn vni_set<'a>(vnis: impl IntoIterator<Item = &'a u32>) -> Set {
    Set::of(&[Field::Number], vnis.into_iter().copied().map(encode_vni))
}

fn match_vni_in(set: &str) -> Vec<Expr> {
    [load_vni(FIRST), vec![Expr::Lookup { set: set.into(), key: FIRST, into: None }]].concat()
}

/// Drops VXLAN packets forged by a local process.
fn drop_local_forgeries(port: u16) -> Rule {
    let (first, _) = SOURCE_PORTS;
    let is_forged = vec![
        Expr::Meta(Meta::SocketUser, FIRST),
        differs(vec![u8::MAX; 4]),
        Expr::Payload { base: Header::Transport, offset: 0, length: 2, into: FIRST },
        Expr::Mask(FIRST, SOURCE_MASK.to_be_bytes().into()),
        differs(first.to_be_bytes().into()),
    ];
    rule(&[match_udp_port(port), is_forged, match_vni_in(LOCAL_VNIS_SET)], Verdict::Drop)
}

/// Accepts a network's VXLAN packets from its hosts, and drops them from any other source.
fn inbound_rules(port: u16) -> Vec<Rule> {
    let from_host = |of: Family| {
        let vni = load_vni(register_after(FIRST, address_field(of)));
        let is_known = in_set(load_source(of), &hosts_set_name(of));
        rule(&[family(of), match_udp_port(port), vni, is_known], Verdict::Accept)
    };
    let others = rule(&[match_udp_port(port), match_vni_in(LOCAL_VNIS_SET)], Verdict::Drop);
    vec![from_host(Family::V4), from_host(Family::V6), others]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::firewall::{Layer, SeenFirewall, edits};

    fn firewall(hosts: &[&str]) -> HostFirewall {
        let frames = [(4096, hosts.iter().map(|host| host.parse().unwrap()).collect())].into();
        HostFirewall { tunnels: [4789].into(), frames, ..HostFirewall::default() }
    }

    #[test]
    fn vni_sets_list_the_hosts_of_each_network() {
        let table = firewall(&["192.0.2.2", "2001:db8::2"]).table().unwrap();
        let elements = |set: &str| table.sets[set].elements.keys().cloned().collect::<Vec<_>>();
        assert_eq!(elements("vnis-local"), [encode_vni(4096)]);
        assert_eq!(elements("vni-hosts-v4"), [[vec![192, 0, 2, 2], encode_vni(4096)].concat()]);
        assert_eq!(elements("vni-hosts-v6").len(), 1);
    }

    #[test]
    fn vxlan_from_previously_allowed_hosts_is_accepted_until_the_host_list_is_complete() {
        let mut kernel = SeenFirewall::default();
        let mut apply = |hosts, lacks_hosts| {
            let edits = edits(
                &HostFirewall { lacks_hosts, ..firewall(hosts) }.into(),
                &kernel,
                &BTreeMap::new(),
            );
            kernel = kernel.edited(kernel.generation, &edits).unwrap();
            let table = &kernel.ours[&Layer::Packets];
            assert!(table.chains.contains_key(INBOUND_CHAIN));
            table.sets["vni-hosts-v4"].elements.keys().map(|key| key[3]).collect::<Vec<_>>()
        };
        assert!(apply(&[], true).is_empty());
        assert_eq!(apply(&["192.0.2.2"], false), [2]);
        assert_eq!(apply(&["192.0.2.3"], true), [2, 3]);
        assert_eq!(apply(&["192.0.2.3"], false), [3]);
    }

    #[test]
    fn the_vxlan_source_port_bitmask_matches_exactly_the_ports_that_tunnels_use() {
        let (first, end) = SOURCE_PORTS;
        assert!((first..=end).all(|port| port & SOURCE_MASK == first));
        assert!([first - 1, end + 1].iter().all(|port| port & SOURCE_MASK != first));
    }
}
