//! Descriptions of the traffic that a host must accept and of the firewalls that block it. Hosts exchange
//! these for diagnostics.

use alloc::string::String;

pub use netnode_fix::Opening;
use netnode_fix::is_plain_word;
use serde::{Deserialize, Serialize};

use super::probes::Dropper;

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
}

#[cfg(test)]
mod tests {
    use super::*;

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
        }
    }
}
