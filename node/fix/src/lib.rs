//! The firewall rules that `netdbctl doctor --fix` can add, and the commands that add them.
//!
//! The daemon sends a [`Fix`], and `netdbctl` builds the argument lists itself. Whoever serves the control socket
//! therefore can't choose a program or its options.
#![no_std]
#![cfg_attr(test, allow(clippy::unwrap_used))]

extern crate alloc;

mod change;
mod commands;
mod step;

use alloc::{
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::{fmt, net::Ipv4Addr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    change::{FirewallChange, IptablesRule, UfwRule},
    step::{Arguments, Step},
};

/// The only table that is edited with `nft`. Any other table may belong to a program such as a VPN client.
pub const ADMIN_TABLE: &str = "filter";
/// Maximum length in bytes of a name in a command.
const MAX_NAME_LEN: usize = 64;

/// The rules that make one firewall accept one kind of traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Fix {
    /// The firewall that drops the traffic.
    pub firewall: Firewall,
    /// The traffic to accept.
    pub allow: Allow,
}

/// A firewall, and the place for new rules in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "tool", rename_all = "snake_case")]
#[schemars(rename = "FixFirewall")]
pub enum Firewall {
    /// firewalld.
    Firewalld {
        /// The zone of incoming packets, if known.
        zone: Option<String>,
    },
    /// ufw.
    Ufw,
    /// `iptables` or `ip6tables`.
    Iptables {
        /// Whether the table is for IPv4.
        v4: bool,
        /// Whether the table belongs to `iptables-legacy`.
        is_legacy: bool,
        /// The table that drops the packets.
        table: String,
        /// The chain that the rules are appended to. With `CHAIN@N`, they are inserted before the rule with number N.
        chain: String,
    },
    /// `nft`.
    Nft {
        /// The table's family.
        family: String,
        /// The table that drops the packets.
        table: String,
        /// The chain that the rules are appended to. With `CHAIN@N`, they are inserted before the rule with handle N.
        chain: String,
    },
}

/// The traffic that a fix accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "traffic", rename_all = "snake_case")]
#[schemars(rename = "FixTraffic")]
pub enum Allow {
    /// Packets between hosts.
    Port {
        /// Their protocol and destination port.
        opening: Opening,
        /// Whether this host sends them.
        is_outgoing: bool,
        /// The only interface on which to accept them, if the firewall supports that.
        interface: Option<String>,
    },
    /// Forwarded packets from and to netnode's interfaces.
    Forwarding {
        /// The common prefixes of the interfaces' names.
        prefixes: Vec<String>,
        /// The names of further interfaces.
        interfaces: Vec<String>,
    },
    /// Connections from another program's bridge, and their replies.
    Egress {
        /// The bridge's name.
        bridge: String,
    },
    /// Packets that this host relays between other hosts, with source and destination in one IPv4 range. This applies
    /// only to firewalld.
    Relay {
        /// The first address of the range.
        network: Ipv4Addr,
        /// The prefix length of the range.
        prefix_len: u8,
    },
}

/// A port or protocol that a host's firewall must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Opening {
    /// Packets to a UDP port.
    Udp(u16),
    /// Packets to a TCP port.
    Tcp(u16),
    /// IPsec packets.
    Esp,
}

impl Fix {
    /// The commands that add the rules. Returns `None` if the firewall has no such rules, or if a name is not a plain
    /// word.
    pub fn steps(&self) -> Option<Vec<Step>> {
        Some(self.changes()?.into_iter().map(FirewallChange::into_step).collect())
    }

    /// Like [`Self::steps`], for a caller that compares the new rules with the existing rules first.
    pub fn changes(&self) -> Option<Vec<FirewallChange>> {
        let of_firewall = match &self.firewall {
            Firewall::Firewalld { zone } => zone.as_deref().into_iter().collect(),
            Firewall::Ufw => Vec::new(),
            Firewall::Iptables { table, chain, .. } => vec![table.as_str(), place(chain).0],
            Firewall::Nft { family, table, chain } => vec![family.as_str(), table, place(chain).0],
        };
        let of_traffic: Vec<_> = match &self.allow {
            Allow::Port { interface, .. } => interface.iter().collect(),
            Allow::Forwarding { prefixes, interfaces } => {
                prefixes.iter().chain(interfaces).collect()
            }
            Allow::Egress { bridge } => vec![bridge],
            Allow::Relay { .. } => Vec::new(),
        };
        of_traffic
            .into_iter()
            .map(String::as_str)
            .chain(of_firewall)
            .all(is_plain_word)
            .then_some(())?;
        commands::build(self)
    }

    /// Whether the rules are lost on reboot.
    pub fn is_temporary(&self) -> bool {
        matches!(self.firewall, Firewall::Iptables { .. } | Firewall::Nft { .. })
    }
}

/// Splits the `chain` field of a [`Firewall`] into the chain and the rule to precede. The released variants can't gain a
/// field, and an older client rejects this form instead of inserting the rules above a ban.
fn place(chain: &str) -> (&str, Option<u64>) {
    let parts =
        chain.split_once('@').and_then(|(name, rule)| Some((name, Some(rule.parse().ok()?))));
    parts.unwrap_or((chain, None))
}

/// Formats the commands as one shell line.
impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: Vec<_> = self.steps().iter().flatten().map(Step::to_string).collect();
        f.write_str(&steps.join(" && "))
    }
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

/// Whether a shell and the firewall tools take a name as one ordinary word.
pub fn is_plain_word(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    (1..=MAX_NAME_LEN).contains(&name.len()) && !name.starts_with('-') && name.chars().all(fits)
}

#[cfg(test)]
mod tests {
    use alloc::{borrow::ToOwned, format};

    use super::*;

    #[test]
    fn names_cannot_inject_options_or_commands_into_a_firewall_fix() {
        for name in ["a b", "a;flush", "--modprobe=x", "$(id)", "a\"", "", &"x".repeat(65)] {
            let (bad, good) = (|| name.to_owned(), || ADMIN_TABLE.to_owned());
            let port =
                |interface| Allow::Port { opening: Opening::Esp, is_outgoing: false, interface };
            let firewalls = [
                Firewall::Firewalld { zone: Some(bad()) },
                Firewall::Iptables { v4: true, is_legacy: false, table: bad(), chain: good() },
                Firewall::Iptables { v4: true, is_legacy: false, table: good(), chain: bad() },
                Firewall::Nft { family: bad(), table: good(), chain: good() },
                Firewall::Nft { family: good(), table: bad(), chain: good() },
                Firewall::Nft { family: good(), table: good(), chain: bad() },
            ];
            for firewall in firewalls {
                assert_eq!(Fix { firewall, allow: port(None) }.steps(), None, "{name}");
            }
            for allow in [
                port(Some(bad())),
                Allow::Forwarding { prefixes: vec![bad()], interfaces: Vec::new() },
                Allow::Forwarding { prefixes: Vec::new(), interfaces: vec![bad()] },
                Allow::Egress { bridge: bad() },
            ] {
                assert_eq!(Fix { firewall: Firewall::Ufw, allow }.steps(), None, "{name}");
            }
        }
    }

    #[test]
    fn an_argument_with_spaces_is_quoted_only_for_display() {
        let allow = Allow::Relay { network: [244, 0, 0, 0].into(), prefix_len: 7 };
        let fix = Fix { firewall: Firewall::Firewalld { zone: None }, allow };
        let rule = "--add-rich-rule=rule family=ipv4 source address=244.0.0.0/7 destination address=244.0.0.0/7 accept";
        assert!(fix.to_string().contains(&format!(" '{rule}' && ")));
        let has_rule =
            |it: &Step| matches!(it, Step::Run(it) if it.words().last().unwrap() == rule);
        assert!(fix.steps().unwrap().iter().any(has_rule));
    }
}
