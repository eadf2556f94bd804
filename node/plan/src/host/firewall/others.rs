//! Foreign tables that filter forwarded packets.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec,
    vec::Vec,
};
use core::{fmt, net::IpAddr};

use super::{
    Backs, Bridge, Egress, Family, Firewall, Hook, Seen, Table, UserChain, Wanted, engine,
    judge::{Packet, TCP, UDP, drops, reached},
    state, status,
};
use crate::{
    collect::CollectSmall,
    host::links::{self, LOOPBACK, Netns, SeenLink},
    records::LinkName,
    wireguard,
};

/// A foreign table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Other {
    /// Its family.
    pub scope: Scope,
    /// Its name.
    pub name: String,
    /// Its contents, as far as they matter.
    pub table: Table,
    /// Its chain for rules of others, if it is that of Docker's engine.
    pub user: Option<UserChain>,
}

/// The family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Both IP versions.
    Inet,
    /// IPv4.
    Ip,
    /// IPv6.
    Ip6,
}

impl Scope {
    pub(super) fn has(self, family: Family) -> bool {
        match self {
            Self::Inet => true,
            Self::Ip => family == Family::V4,
            Self::Ip6 => family == Family::V6,
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
        })
    }
}

impl Other {
    /// Its chains at a hook.
    pub(super) fn at(&self, hook: &Hook) -> impl Iterator<Item = &str> {
        let chains = self.table.chains.iter();
        let there = chains
            .filter(move |(_, chain)| chain.base.as_ref().is_some_and(|base| base.hook == *hook));
        there.map(|(name, _)| name.as_str())
    }

    /// The sets that have to be read to evaluate the chains at a hook.
    pub fn sets(&self, hook: &Hook) -> BTreeSet<String> {
        self.at(hook).flat_map(|chain| reached(&self.table, chain)).collect_small()
    }
}

/// A foreign chain drops traffic that a network needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocked {
    /// The namespace.
    pub at: Netns,
    /// The network's bridge, or the link of the routing mesh.
    pub link: LinkName,
    /// The table, with its family.
    pub table: String,
    /// The chain.
    pub chain: String,
    /// The command that would let the traffic pass.
    pub command: String,
}

/// A rule that lets forwarded packets of a link pass.
#[derive(Clone, Copy)]
enum Pass {
    /// All that come from it.
    From,
    /// Answers that go to it.
    Answers,
    /// Connections through published ports that come from it.
    PublishedFrom,
    /// The same, going to it.
    PublishedTo,
}

impl Pass {
    /// The command that adds it to a chain. After a rule of `nft` in its own table, `iptables` refuses to list that table.
    fn command(self, link: &LinkName, other: &Other, chain: &str) -> String {
        let (way, flag) = match self {
            Self::From | Self::PublishedFrom => ("iifname", "-i"),
            Self::Answers | Self::PublishedTo => ("oifname", "-o"),
        };
        let (matches, options) = match self {
            Self::From => ("", ""),
            Self::Answers => {
                (" ct state established,related", " -m conntrack --ctstate ESTABLISHED,RELATED")
            }
            Self::PublishedFrom | Self::PublishedTo => {
                (" ct status dnat", " -m conntrack --ctstate DNAT")
            }
        };
        let Other { scope, name, .. } = other;
        match (scope, name.as_str(), chain) {
            (Scope::Ip | Scope::Ip6, "filter", "FORWARD") => {
                format!("{scope}tables -I FORWARD {flag} {link}{options} -j ACCEPT")
            }
            _ => format!("nft insert rule {scope} {name} {chain} {way} \"{link}\"{matches} accept"),
        }
    }
}

impl Blocked {
    /// The chains, and one command line with all rules that are missing; `None` if nothing is blocked.
    pub fn describe<'a>(all: impl Iterator<Item = &'a Self>) -> Option<String> {
        let (mut chains, mut commands) = (BTreeSet::new(), BTreeSet::new());
        for Self { table, chain, command, .. } in all {
            chains.insert(format!("{table}/{chain}"));
            commands.insert(command.clone());
        }
        let [chains, commands] = [chains, commands].map(Vec::from_iter);
        let told = || {
            format!(
                "blocked by {}; to let it pass: {}",
                chains.join(" and "),
                commands.join(" && ")
            )
        };
        (!chains.is_empty()).then(told)
    }
}

/// Finds wanted traffic that foreign chains certainly drop. A chain that lets it pass for some of the present links
/// does not block it.
pub fn blocked(wanted: &Wanted, seen: &Seen, links: &links::Seen) -> Vec<Blocked> {
    let mut found = BTreeSet::new();
    for (at, firewall) in wanted {
        let others = seen.get(at).map(|there| there.others.as_slice()).unwrap_or_default();
        if others.is_empty() {
            continue;
        }
        let elsewhere = elsewhere(links.get(at), &engine::links(others));
        let of_bridges = firewall.bridges.iter();
        let of_bridges =
            of_bridges.map(|(name, bridge)| (name, needs(firewall, name, bridge, &elsewhere)));
        let of_mesh = firewall.mesh.iter();
        let of_mesh =
            of_mesh.map(|mesh| (&mesh.link, needs_of_mesh(firewall, &mesh.link, &elsewhere)));
        for (link, needs) in of_bridges.chain(of_mesh) {
            for Need { family, packets, rule } in needs {
                for other in others.iter().filter(|other| other.scope.has(family)) {
                    let drops = |chain: &&str| {
                        packets.iter().all(|packet| drops_traffic(&other.table, chain, packet))
                    };
                    found.extend(other.at(&Hook::Forward).filter(drops).map(|chain| Blocked {
                        at: at.clone(),
                        link: link.clone(),
                        table: format!("{} {}", other.scope, other.name),
                        chain: chain.into(),
                        command: rule.command(link, other, chain),
                    }));
                }
            }
        }
    }
    // A chain that blocks both IP versions is reported once.
    found.into_iter().collect()
}

/// Finds the foreign chains that certainly drop what a relay forwards between other hosts.
pub fn blocked_relay(others: &[Other]) -> Vec<Blocked> {
    let Ok(link) = LinkName::new(wireguard::LINK) else { return Vec::new() };
    let (family, on) = (Family::V4, Some(&link));
    let packet = Packet { family, from: on, to: on, state: state::NEW, status: 0, carries: None };
    let mut found = Vec::new();
    for other in others.iter().filter(|other| other.scope.has(family)) {
        let drops = |chain: &&str| drops_traffic(&other.table, chain, &packet);
        found.extend(other.at(&Hook::Forward).filter(drops).map(|chain| Blocked {
            at: Netns::Host,
            link: link.clone(),
            table: format!("{} {}", other.scope, other.name),
            chain: chain.into(),
            command: Pass::From.command(&link, other, chain),
        }));
    }
    found
}

/// Whether a chain drops such a packet of both TCP and UDP. It may let pings pass, as ufw does.
fn drops_traffic(table: &Table, chain: &str, packet: &Packet<'_>) -> bool {
    let of = |protocol| Packet { carries: Some((protocol, None)), ..packet.clone() };
    [TCP, UDP].into_iter().all(|protocol| drops(table, chain, &of(protocol)))
}

/// Links that lead out of the host, and not to containers of an engine; an unknown one if there is none yet.
fn elsewhere<'a>(
    links: Option<&'a BTreeMap<LinkName, SeenLink>>,
    of_engine: &BTreeSet<LinkName>,
) -> Vec<Option<&'a LinkName>> {
    let leads_away = |(name, link): &(&LinkName, &SeenLink)| {
        let is_own = link.mark.is_none() && link.port_of.is_none();
        is_own && name.as_str() != LOOPBACK && !of_engine.contains(*name)
    };
    let links = links.into_iter().flatten().filter(leads_away);
    let found: Vec<_> = links.map(|(name, _)| Some(name)).collect();
    if found.is_empty() { vec![None] } else { found }
}

/// Packets of which some have to pass, and the rule that lets them.
struct Need<'a> {
    family: Family,
    packets: Vec<Packet<'a>>,
    rule: Pass,
}

/// The first packets of connections, and the answers to those that leave.
fn needs<'a>(
    firewall: &Firewall,
    name: &'a LinkName,
    bridge: &Bridge,
    elsewhere: &[Option<&'a LinkName>],
) -> Vec<Need<'a>> {
    if bridge.egress == Egress::Closed {
        return Vec::new();
    }
    let families: BTreeSet<Family> =
        bridge.subnets.iter().map(|s| Family::of(s.addr())).collect_small();
    let behind = |address: IpAddr| bridge.subnets.iter().any(|subnet| subnet.contains(&address));
    let is_published = |family| {
        let mut to = firewall.published.values().flat_map(Backs::iter).map(|to| to.ip());
        to.any(|to| Family::of(to) == family && behind(to))
    };
    let (state, bridge) = (state::NEW, Some(name));
    let out = |family| {
        let packet =
            |to: &_| Packet { family, from: bridge, to: *to, state, status: 0, carries: None };
        let rule = Pass::From;
        let packets = elsewhere.iter().map(packet).collect();
        Need { family, packets, rule }
    };
    let answers = |family| {
        let state = state::ESTABLISHED;
        let packet =
            |from: &_| Packet { family, from: *from, to: bridge, state, status: 0, carries: None };
        let rule = Pass::Answers;
        let packets = elsewhere.iter().map(packet).collect();
        Need { family, packets, rule }
    };
    let into = |family| {
        let status = status::DNAT;
        let packet =
            |from: &_| Packet { family, from: *from, to: bridge, state, status, carries: None };
        let rule = Pass::PublishedTo;
        let packets = elsewhere.iter().map(packet).collect();
        Need { family, packets, rule }
    };
    let ways_out = families.iter().map(|family| out(*family));
    let back = families.iter().map(|family| answers(*family));
    let published = families.iter().filter(|family| is_published(**family));
    ways_out.chain(published.map(|family| into(*family))).chain(back).collect()
}

/// Connections from other nodes to bridges here, and from outside to other nodes.
fn needs_of_mesh<'a>(
    firewall: &'a Firewall,
    link: &'a LinkName,
    elsewhere: &[Option<&'a LinkName>],
) -> Vec<Need<'a>> {
    let families = firewall.backend_families();
    let (state, status) = (state::NEW, status::DNAT);
    let need = |family, ways: Vec<(Option<&'a LinkName>, Option<&'a LinkName>)>, rule| {
        let packet = |(from, to)| Packet { family, from, to, state, status, carries: None };
        let packets = ways.into_iter().map(packet).collect();
        Need { family, packets, rule }
    };
    let of_family = |family| {
        let out = elsewhere.iter().map(|from| (*from, Some(link))).collect();
        let behind = firewall.bridges.iter().filter(|(_, b)| b.egress == Egress::Masqueraded);
        let into: Vec<_> = behind.map(|(bridge, _)| (Some(link), Some(bridge))).collect();
        let into = (!into.is_empty()).then(|| need(family, into, Pass::PublishedFrom));
        into.into_iter().chain([need(family, out, Pass::PublishedTo)])
    };
    families.into_iter().flat_map(of_family).collect()
}
