//! Frames of overlays come from hosts that are on them, and from nobody else: neither from users and containers of these
//! hosts, nor from others on the underlay.
//!
//! | set or chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `frames` | – | the networks of this host, by VNI |
//! | `frames-v4`, `frames-v6` | – | the hosts of each |
//! | `frames-in` | prerouting, raw + 5 | drops what comes from elsewhere, for this host or for another one of them |
//! | `frames-out` | output, raw + 5 | drops what this host sends and no tunnel does |
//!
//! Packets of tunnels have no socket of a user, or one in a container. Only where the host itself is on a network its own
//! sockets show. So tunnels send from ports that users can't have, and what comes from these passes as well. Tunnels of earlier
//! releases have other ports, and stay. Those of others, such as Docker swarm's, have other VNIs.

use alloc::{collections::BTreeSet, format, string::String, vec, vec::Vec};
use core::net::IpAddr;

use super::{
    Expr, Family, Field, Firewall, Header, Hook, Kind, Meta, Register, Rule, Set, Table, Verdict,
    render::{
        FIRST, RAW, address, address_field, after, chain, family, for_port, for_this_host, load,
        sender,
    },
};

/// The source ports of tunnels, which users can't bind. Some kernels use the last one, others stop before it.
pub const SOURCE_PORTS: (u16, u16) = (768, 1023);
/// The bits that these ports have in common.
pub const SOURCE_MASK: u16 = 0xff00;

const FRAMES: &str = "frames";
/// Offset of the VNI in a datagram: after the headers of UDP and the flags of VXLAN (RFC 7348, section 5).
const VNI: u32 = 12;

/// Adds sets and chains to a table.
pub(super) fn render(firewall: &Firewall, table: &mut Table) {
    let mut networks = Set::new(&[Field::Mark], &[]);
    networks.elements.extend(firewall.frames.keys().map(|vni| (key(*vni), Vec::new())));
    table.sets.insert(FRAMES.into(), networks);
    let filter = |hook, rules| chain(Kind::Filter, hook, RAW, rules);
    let ports = || firewall.tunnels.iter().copied();
    table.chains.insert("frames-out".into(), filter(Hook::Output, ports().map(sent).collect()));
    // Until all hosts are known, none can be told from a stranger.
    let hosts: Option<Vec<(u32, &BTreeSet<IpAddr>)>> =
        firewall.frames.iter().map(|(vni, hosts)| Some((*vni, hosts.as_ref()?))).collect();
    let Some(hosts) = hosts else { return };
    for family in Family::BOTH {
        let mut set = Set::new(&[address_field(family), Field::Mark], &[]);
        for (vni, hosts) in &hosts {
            let hosts = hosts.iter().filter(|host| Family::of(**host) == family);
            set.elements.extend(hosts.map(|host| ([address(*host), key(*vni)].concat(), vec![])));
        }
        table.sets.insert(of_hosts(family), set);
    }
    let rules = ports().flat_map(arriving).collect();
    table.chains.insert("frames-in".into(), filter(Hook::Prerouting, rules));
}

fn of_hosts(family: Family) -> String {
    match family {
        Family::V4 => format!("{FRAMES}-v4"),
        Family::V6 => format!("{FRAMES}-v6"),
    }
}

/// A VNI as it is in a datagram, with the reserved byte behind it.
fn key(vni: u32) -> Vec<u8> {
    (vni << 8).to_be_bytes().into()
}

fn vni(into: Register) -> Expr {
    Expr::Payload { base: Header::Transport, offset: VNI, length: 4, into }
}

fn of_ours() -> [Expr; 2] {
    [vni(FIRST), Expr::Lookup { set: FRAMES.into(), key: FIRST, into: None }]
}

/// Drops frames that a program of this host has made.
fn sent(port: u16) -> Rule {
    let (first, _) = SOURCE_PORTS;
    let mut rule = for_port(port);
    rule.extend([
        Expr::Meta(Meta::SocketUser, FIRST),
        Expr::Compare { from: FIRST, equal: false, value: vec![u8::MAX; 4] },
        Expr::Payload { base: Header::Transport, offset: 0, length: 2, into: FIRST },
        Expr::Mask(FIRST, SOURCE_MASK.to_be_bytes().into()),
        Expr::Compare { from: FIRST, equal: false, value: first.to_be_bytes().into() },
    ]);
    rule.extend(of_ours());
    rule.push(Expr::Verdict(Verdict::Drop));
    rule
}

/// Lets frames of hosts pass, and drops all others that are for a host.
fn arriving(port: u16) -> Vec<Rule> {
    let of_host = |of: Family, address, verdict| {
        let vni = vni(after(FIRST, address_field(of)));
        let known = Expr::Lookup { set: of_hosts(of), key: FIRST, into: None };
        let matches = vec![address, vni, known, Expr::Verdict(verdict)];
        [family(of), for_port(port), matches].concat()
    };
    let from = |of| of_host(of, sender(of), Verdict::Accept);
    let to = |of| of_host(of, load(address_field(of), FIRST), Verdict::Drop);
    let for_us = [for_port(port), of_ours().into(), for_this_host()].concat();
    let for_us = [for_us, vec![Expr::Verdict(Verdict::Drop)]].concat();
    vec![from(Family::V4), from(Family::V6), to(Family::V4), to(Family::V6), for_us]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firewall(hosts: Option<&[&str]>) -> Firewall {
        let hosts = hosts.map(|hosts| hosts.iter().map(|host| host.parse().unwrap()).collect());
        let frames = [(4096, hosts)].into();
        Firewall { tunnels: [4789].into(), frames, ..Firewall::default() }
    }

    #[test]
    fn each_network_has_its_hosts() {
        let table = firewall(Some(&["192.0.2.2", "2001:db8::2"])).table().unwrap();
        let elements = |set: &str| table.sets[set].elements.keys().cloned().collect::<Vec<_>>();
        assert_eq!(elements("frames"), [[0, 16, 0, 0]]);
        assert_eq!(elements("frames-v4"), [[192, 0, 2, 2, 0, 16, 0, 0]]);
        assert_eq!(elements("frames-v6").len(), 1);
    }

    #[test]
    fn nobody_is_a_stranger_before_all_are_known() {
        let table = firewall(None).table().unwrap();
        assert_eq!(table.chains.keys().collect::<Vec<_>>(), ["frames-out"]);
    }

    #[test]
    fn source_ports_have_their_bits_in_common() {
        let (first, end) = SOURCE_PORTS;
        assert!((first..=end).all(|port| port & SOURCE_MASK == first));
        assert!([first - 1, end + 1].iter().all(|port| port & SOURCE_MASK != first));
    }
}
