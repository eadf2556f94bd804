//! Descriptions of the traffic that a host must accept and of the firewalls that block it. Hosts exchange
//! these for diagnostics.

use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::testing::Dropper;

/// Maximum length in bytes of a name in a suggested command.
const MAX_NAME_LEN: usize = 64;
/// Maximum number of firewalls in a message from another host.
pub const MAX_BARRIERS: usize = 8;

/// A port or protocol that a host's firewall must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opening {
    /// Packets to a UDP port.
    Udp(u16),
    /// Packets to a TCP port.
    Tcp(u16),
    /// IPsec packets.
    Esp,
}

/// A firewall that drops packets, identified by its management tool. [`Dropper`] is the more detailed local
/// form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Barrier {
    /// Rules managed by firewalld.
    Firewalld,
    /// Rules managed by ufw.
    Ufw,
    /// Rules of `iptables` or `ip6tables`.
    Iptables {
        /// True for `iptables`, false for `ip6tables`.
        v4: bool,
    },
    /// Rules of `nft`.
    Nft {
        /// The table, with its family.
        table: String,
        /// The chain that drops the packets.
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
    /// Whether the table and chain names are safe to include in a shell command.
    pub fn is_sound(&self) -> bool {
        let Self::Nft { table, chain } = self else { return true };
        let table = table.split_once(' ');
        is_shell_safe(chain)
            && table.is_some_and(|(family, name)| is_shell_safe(family) && is_shell_safe(name))
    }

    /// The firewall's name for display.
    pub fn name(&self) -> String {
        Dropper::from(self).name()
    }

    /// The command that accepts these packets: see [`Dropper::open_port`].
    pub fn command(&self, opening: Opening, is_inside: bool) -> String {
        Dropper::from(self).open_port(opening, is_inside).unwrap_or_default()
    }
}

/// Whether a shell and the firewall tools take a name as one ordinary word.
pub(super) fn is_shell_safe(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    name.len() <= MAX_NAME_LEN && !name.starts_with('-') && name.chars().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnelled_ports_are_opened_only_on_the_wireguard_interface() {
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
    fn remote_table_and_chain_names_cannot_inject_shell_commands() {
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
