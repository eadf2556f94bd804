//! The packets that a host has to accept, and the firewalls that can block them, as hosts describe both to each other.

use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::testing::Dropper;

/// The most bytes of a name in a command.
const MAX_NAME: usize = 64;
/// The most firewalls in a message of another host.
pub const MAX_BARRIERS: usize = 8;

/// Packets that a host has to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opening {
    /// To a UDP port.
    Udp(u16),
    /// To a TCP port.
    Tcp(u16),
    /// Protected by IPsec.
    Esp,
}

/// A firewall that drops packets, by the tool that manages it. The host with the firewall knows more: see [`Dropper`].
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
    /// Whether its names can be part of a shell command.
    pub fn is_sound(&self) -> bool {
        let Self::Nft { table, chain } = self else { return true };
        let table = table.split_once(' ');
        is_plain(chain) && table.is_some_and(|(family, name)| is_plain(family) && is_plain(name))
    }

    /// The name that people know it by.
    pub fn name(&self) -> String {
        Dropper::from(self).name()
    }

    /// The command that accepts these packets: see [`Dropper::open_port`].
    pub fn command(&self, opening: Opening, is_inside: bool) -> String {
        Dropper::from(self).open_port(opening, is_inside).unwrap_or_default()
    }
}

/// Whether a shell and the firewall tools take a name as one ordinary word.
pub(super) fn is_plain(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    name.len() <= MAX_NAME && !name.starts_with('-') && name.chars().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(nft(table, chain).command(Opening::Esp, false), "");
        }
    }
}
