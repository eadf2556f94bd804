//! Which packet filter of a host keeps packets of other hosts out, and the command that lets them in.
//!
//! Whether a chain drops a packet can't always be told: a rule may match by a set with ranges, or by a module of
//! `iptables`. When nothing arrives, a chain that may drop the packets is the likely cause, and one that certainly does
//! comes first.

use alloc::{format, string::String, vec::Vec};
use core::fmt;

use serde::{Deserialize, Serialize};

use super::{
    Family, Hook, Other, Scope, Table,
    judge::{Packet, TCP, UDP, drops, may_drop},
    state,
};
use crate::{host::links::LOOPBACK, records::LinkName, wireguard::LINK};

/// The most bytes of a name in a [`Barrier`] from another host.
const MAX_NAME: usize = 64;
/// The most filters of one host that are named.
pub const MAX_BARRIERS: usize = 8;
/// Number of the protocol that IPsec sends by.
const ESP: u8 = 50;

/// Packets that a host has to let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opening {
    /// To a UDP port.
    Udp(u16),
    /// To a TCP port.
    Tcp(u16),
    /// Protected by IPsec.
    Esp,
}

/// A packet filter that keeps them out, by the tool that manages it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Barrier {
    /// firewalld.
    Firewalld,
    /// ufw.
    Ufw,
    /// Rules of `iptables`, or else of `ip6tables`.
    Iptables {
        /// Whether they are for IPv4.
        v4: bool,
    },
    /// Rules of `nft`.
    Nft {
        /// The table, with its family.
        table: String,
        /// The chain.
        chain: String,
    },
}

impl fmt::Display for Opening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Udp(port) => write!(f, "UDP port {port}"),
            Self::Tcp(port) => write!(f, "TCP port {port}"),
            Self::Esp => f.write_str("IPsec (IP protocol 50)"),
        }
    }
}

impl Barrier {
    /// Finds what keeps packets out that come over these links: all filters that certainly do, or else the first that may.
    /// `others` are the tables with chains at the hook "input".
    pub fn find(
        others: &[Other],
        links: &[LinkName],
        family: Family,
        opening: Opening,
    ) -> Vec<Self> {
        let certain = Self::certain(others, links, family, opening);
        if !certain.is_empty() {
            return certain;
        }
        let packets = packets(links, family, opening);
        let mut likely = Self::of_chains(others, family, |table, chain| {
            packets.iter().any(|packet| may_drop(table, chain, packet))
        });
        likely.truncate(1);
        likely
    }

    /// The filters that certainly drop them. A packet has to pass each.
    pub fn certain(
        others: &[Other],
        links: &[LinkName],
        family: Family,
        opening: Opening,
    ) -> Vec<Self> {
        let packets = packets(links, family, opening);
        Self::of_chains(others, family, |table, chain| {
            !packets.is_empty() && packets.iter().all(|packet| drops(table, chain, packet))
        })
    }

    fn of_chains(
        others: &[Other],
        family: Family,
        is_one: impl Fn(&Table, &str) -> bool,
    ) -> Vec<Self> {
        let of_family = others.iter().filter(|other| other.scope.has(family));
        let chains =
            of_family.flat_map(|other| other.at(&Hook::Input).map(move |chain| (other, chain)));
        let chains = chains.filter(|(other, chain)| is_one(&other.table, chain));
        let mut all: Vec<Self> = chains.map(|(other, chain)| Self::of(other, chain)).collect();
        all.dedup();
        all.truncate(MAX_BARRIERS);
        all
    }

    fn of(other: &Other, chain: &str) -> Self {
        let has_ufw = other.table.chains.keys().any(|name| name.starts_with("ufw"));
        match (other.scope, &*other.name) {
            (_, "firewalld") => Self::Firewalld,
            (Scope::Ip | Scope::Ip6, "filter") if has_ufw => Self::Ufw,
            (Scope::Ip, "filter") if chain == "INPUT" => Self::Iptables { v4: true },
            (Scope::Ip6, "filter") if chain == "INPUT" => Self::Iptables { v4: false },
            (scope, table) => {
                Self::Nft { table: format!("{scope} {table}"), chain: String::from(chain) }
            }
        }
    }

    /// Whether it may be shown as part of a command, though another host said it.
    pub fn is_sound(&self) -> bool {
        let is_name = |name: &str| {
            let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
            name.len() <= MAX_NAME && !name.starts_with('-') && name.chars().all(fits)
        };
        match self {
            Self::Nft { table, chain } => {
                let table = table.split_once(' ');
                is_name(chain)
                    && table.is_some_and(|(family, name)| is_name(family) && is_name(name))
            }
            _ => true,
        }
    }

    /// The name that people know it by.
    pub fn name(&self) -> String {
        match self {
            Self::Firewalld => "firewalld".into(),
            Self::Ufw => "ufw".into(),
            Self::Iptables { v4: true } => "iptables".into(),
            Self::Iptables { v4: false } => "ip6tables".into(),
            Self::Nft { table, chain } => format!("{table}/{chain}"),
        }
    }

    /// The command that lets these packets in: by the WireGuard link alone if they are `inside` of it, and the tool can say so.
    pub fn command(&self, opening: Opening, is_inside: bool) -> String {
        let (protocol, port) = match opening {
            Opening::Udp(port) => ("udp", Some(port)),
            Opening::Tcp(port) => ("tcp", Some(port)),
            Opening::Esp => ("esp", None),
        };
        let on = |word: &str| if is_inside { format!("{word} {LINK} ") } else { String::new() };
        let to = |words: &str| port.map(|port| format!("{words} {port} ")).unwrap_or_default();
        match (self, port) {
            (Self::Firewalld, _) => {
                let what =
                    port.map_or("protocol=esp".into(), |port| format!("port={port}/{protocol}"));
                format!("firewall-cmd --add-{what} && firewall-cmd --runtime-to-permanent")
            }
            // In front of rules that deny.
            (Self::Ufw, Some(port)) if !is_inside => format!("ufw prepend allow {port}/{protocol}"),
            (Self::Ufw, Some(port)) => {
                format!("ufw prepend allow {}proto {protocol} to any port {port}", on("in on"))
            }
            (Self::Ufw, None) => format!("ufw prepend allow {}proto esp from any", on("in on")),
            (Self::Iptables { .. }, _) => {
                format!(
                    "{} -I INPUT {}-p {protocol} {}-j ACCEPT",
                    self.name(),
                    on("-i"),
                    to("--dport")
                )
            }
            (Self::Nft { table, chain }, _) => {
                let what = port
                    .map_or("meta l4proto esp".into(), |port| format!("{protocol} dport {port}"));
                format!("nft insert rule {table} {chain} {}{what} accept", on("iifname"))
            }
        }
    }
}

/// A packet from each of these links that leads to other hosts.
fn packets(links: &[LinkName], family: Family, opening: Opening) -> Vec<Packet<'_>> {
    let (protocol, port, state) = match opening {
        // Tunnels have no connections: see the chain `guard`.
        Opening::Udp(port) => (UDP, Some(port), state::UNTRACKED),
        Opening::Tcp(port) => (TCP, Some(port), state::NEW),
        Opening::Esp => (ESP, None, state::NEW),
    };
    let carries = Some((protocol, port));
    let from = |link| Packet { family, from: Some(link), to: None, state, status: 0, carries };
    links.iter().filter(|link| link.as_str() != LOOPBACK).map(from).collect()
}

#[cfg(test)]
mod tests {
    use alloc::{string::ToString, vec};

    use super::*;
    use crate::host::firewall::{Base, Chain, Expr, Header, Kind, Meta, Register, Rule, Verdict};

    const ONE: Register = Register(0);

    fn compare(load: Expr, value: &[u8]) -> Vec<Expr> {
        vec![load, Expr::Compare { from: ONE, equal: true, value: value.into() }]
    }

    /// `udp dport PORT accept`.
    fn accept_udp(port: u16) -> Rule {
        let at = Expr::Payload { base: Header::Transport, offset: 2, length: 2, into: ONE };
        let protocol = compare(Expr::Meta(Meta::Protocol, ONE), &[UDP]);
        [protocol, compare(at, &port.to_be_bytes()), vec![Expr::Verdict(Verdict::Accept)]].concat()
    }

    fn table(scope: Scope, name: &str, chain: &str, rules: Vec<Rule>) -> Other {
        let base = Base { kind: Kind::Filter, hook: Hook::Input, priority: 0, drops: true };
        let chains = [(chain.to_string(), Chain { base: Some(base), rules })].into();
        Other { scope, name: name.into(), table: Table { chains, ..Table::default() }, user: None }
    }

    fn find(other: &Other, opening: Opening) -> Option<String> {
        let (links, others) = ([LinkName::new("eth0").unwrap()], [other.clone()]);
        let found = Barrier::find(&others, &links, Family::V4, opening).pop()?;
        assert!(found.is_sound());
        Some(found.command(opening, false))
    }

    #[test]
    fn a_firewall_that_drops_by_default_is_opened_by_its_own_tool() {
        let (vxlan, gossip) = (Opening::Udp(4789), Opening::Udp(7940));
        let told = |scope, name, chain, opening| {
            let other = table(scope, name, chain, vec![accept_udp(7940)]);
            assert_eq!(find(&other, gossip), None);
            find(&other, opening).unwrap()
        };
        let mine = |opening| told(Scope::Inet, "fw", "input", opening);
        assert_eq!(mine(vxlan), "nft insert rule inet fw input udp dport 4789 accept");
        assert_eq!(mine(Opening::Esp), "nft insert rule inet fw input meta l4proto esp accept");
        let by = |name, chain| told(Scope::Ip, name, chain, vxlan);
        assert_eq!(by("filter", "INPUT"), "iptables -I INPUT -p udp --dport 4789 -j ACCEPT");
        assert!(
            told(Scope::Inet, "firewalld", "filter_INPUT", vxlan).contains("--add-port=4789/udp")
        );
        let mut ufw = table(Scope::Ip, "filter", "INPUT", vec![]);
        ufw.table.chains.insert("ufw-user-input".into(), Chain::default());
        assert_eq!(find(&ufw, vxlan).unwrap(), "ufw prepend allow 4789/udp");
    }

    #[test]
    fn ports_inside_of_wireguard_are_opened_on_its_link_alone() {
        let nft = Barrier::Nft { table: "inet fw".into(), chain: "input".into() };
        let commands = [Barrier::Ufw, Barrier::Iptables { v4: true }, nft]
            .map(|by| by.command(Opening::Udp(4789), true));
        assert_eq!(
            commands,
            [
                "ufw prepend allow in on nn-wg proto udp to any port 4789",
                "iptables -I INPUT -i nn-wg -p udp --dport 4789 -j ACCEPT",
                "nft insert rule inet fw input iifname nn-wg udp dport 4789 accept",
            ]
        );
    }

    #[test]
    fn a_rule_that_may_drop_is_suspected_and_not_certain() {
        let unknown = vec![Expr::Other("limit".into()), Expr::Verdict(Verdict::Accept)];
        let other = [table(Scope::Inet, "fw", "input", vec![unknown])];
        let links = [LinkName::new("eth0").unwrap()];
        let opening = Opening::Tcp(7940);
        assert_eq!(Barrier::certain(&other, &links, Family::V4, opening), []);
        assert_eq!(Barrier::find(&other, &links, Family::V4, opening).len(), 1);
    }

    #[test]
    fn names_of_other_hosts_can_add_nothing_to_a_command() {
        let nft =
            |table: &str, chain: &str| Barrier::Nft { table: table.into(), chain: chain.into() };
        assert!(nft("inet my-fw", "input_1").is_sound());
        for (table, chain) in [
            ("inet fw", "input accept; reboot"),
            ("inet $(reboot)", "input"),
            ("inet `x`", "input"),
            ("-f x", "input"),
            ("inet fw", "a b"),
            ("inet fw input drop", "input"),
            ("inet \u{1b}[2J", "input"),
            (&"x".repeat(99), "input"),
        ] {
            assert!(!nft(table, chain).is_sound(), "{table} {chain}");
        }
    }
}
