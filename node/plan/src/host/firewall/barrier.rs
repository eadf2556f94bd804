//! Descriptions of the traffic that a host must accept and of the firewalls that block it. Hosts exchange
//! these for diagnostics.

use alloc::string::{String, ToString};

pub use netnode_fix::Opening;
use netnode_fix::is_plain_word;
use serde::{Deserialize, Serialize};

use super::testing::Dropper;

/// Maximum number of firewalls in a message from another host.
pub const MAX_BARRIERS: usize = 8;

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

impl Barrier {
    /// Whether the table and chain names are safe to include in a shell command.
    pub fn is_sound(&self) -> bool {
        let Self::Nft { table, chain } = self else { return true };
        let table = table.split_once(' ');
        is_plain_word(chain)
            && table.is_some_and(|(family, name)| is_plain_word(family) && is_plain_word(name))
    }

    /// The firewall's name for display.
    pub fn name(&self) -> String {
        Dropper::from(self).name()
    }

    /// Returns the shell command that makes this firewall accept the traffic in `opening`; see [`Dropper::open_port`].
    pub fn command(&self, opening: Opening, is_inside: bool) -> String {
        Dropper::from(self)
            .open_port(opening, is_inside)
            .map(|fix| fix.to_string())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_firewall_commands_for_traffic_inside_wireguard_open_only_that_interface() {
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
