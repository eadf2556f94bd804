//! Identifies the firewall that dropped a test packet, and the rules that would allow the traffic.

use alloc::{collections::BTreeSet, format, string::String};

use netnode_fix::{ADMIN_TABLE, Allow, Firewall, Fix, is_plain_word};

use super::Placement;
use crate::{
    host::{
        firewall::{Barrier, DOCKER_GATEWAY_BRIDGE, Hook, Opening},
        links::{BRIDGE_PREFIX, ROUTED_PREFIX},
    },
    records::LinkName,
    wireguard::{CLUSTER_RANGE, LINK},
};

/// The name prefix of our bridges, the mesh link and the WireGuard link. Bridges created by earlier releases
/// lack it.
pub const LINK_PREFIX: &str = "nn-";

/// The firewall and netfilter hook that dropped a packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dropper {
    /// The tool that manages the dropping rule.
    pub tool: Tool,
    /// The netfilter hook at which the packet was dropped.
    pub hook: Hook,
    /// The place for an accept rule, or `None` if a rule for particular traffic dropped the packet.
    pub placement: Option<Placement>,
    /// Whether a firewall also blocks the host's own connections to the internet, at least outside of a VPN.
    pub is_host_blocked: bool,
}

/// The owner of a firewall rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tool {
    /// A rule managed by firewalld.
    Firewalld {
        /// The zone that the packet came from.
        zone: Option<String>,
    },
    /// A rule managed by ufw.
    Ufw,
    /// `iptables` or `ip6tables`.
    Iptables {
        /// Whether the table is for IPv4.
        v4: bool,
        /// Whether the table belongs to `iptables-legacy`.
        is_legacy: bool,
        /// The table that dropped the packet.
        table: String,
    },
    /// A plain nftables rule.
    Nft {
        /// The table, with its family.
        table: String,
        /// The chain that dropped the packet.
        chain: String,
    },
    /// An administrator's rule in a chain meant for restricting containers. Such a drop is intentional.
    User {
        /// The chain that dropped the packet.
        chain: String,
    },
    /// A rule in netnode's own table.
    Netnode {
        /// The chain that dropped the packet.
        chain: String,
    },
}

impl From<&Barrier> for Dropper {
    fn from(barrier: &Barrier) -> Self {
        let tool = match barrier.clone() {
            Barrier::Firewalld => Tool::Firewalld { zone: None },
            Barrier::Ufw => Tool::Ufw,
            Barrier::Iptables { v4 } => {
                Tool::Iptables { v4, is_legacy: false, table: "filter".into() }
            }
            Barrier::Nft { table, chain } => Tool::Nft { table, chain },
        };
        Self { tool, hook: Hook::Input, placement: None, is_host_blocked: false }
    }
}

impl Dropper {
    /// Converts this to the summary that is sent to other hosts for diagnostics. Returns `None` if the packet was
    /// dropped by netnode's own rules or by an administrator's deliberate restriction, or if the table or chain name is
    /// unsafe in a shell command.
    pub fn barrier(&self) -> Option<Barrier> {
        let barrier = match self.tool.clone() {
            Tool::Firewalld { .. } => Barrier::Firewalld,
            Tool::Ufw => Barrier::Ufw,
            Tool::Iptables { v4, .. } => Barrier::Iptables { v4 },
            Tool::Nft { table, chain } => Barrier::Nft { table, chain },
            Tool::User { .. } | Tool::Netnode { .. } => return None,
        };
        barrier.is_sound().then_some(barrier)
    }

    /// The firewall's name for display.
    pub fn name(&self) -> String {
        match &self.tool {
            Tool::Firewalld { .. } => "firewalld".into(),
            Tool::Ufw => "ufw".into(),
            Tool::Iptables { v4, is_legacy, table } => {
                let version = if *v4 { "" } else { "6" };
                let table =
                    if table == "filter" { String::new() } else { format!(" (table {table})") };
                format!("ip{version}tables{}{table}", if *is_legacy { "-legacy" } else { "" })
            }
            Tool::Nft { table, chain } => format!("{table}/{chain}"),
            Tool::User { chain } => format!("a rule in the chain {chain}"),
            Tool::Netnode { chain } => format!("netnode's chain {chain}"),
        }
    }

    /// Whether the rules belong to firewalld or ufw, which persist new rules across reboots.
    pub fn is_managed(&self) -> bool {
        matches!(self.tool, Tool::Firewalld { .. } | Tool::Ufw)
    }

    /// If the block may be deliberate, explains why netnode suggests no command, and what the user can do.
    pub fn deliberate_block(&self) -> Option<&'static str> {
        Some(match &self.tool {
            Tool::Nft { table, .. } if table.split(' ').nth(1) != Some(ADMIN_TABLE) => {
                "netnode doesn't edit that table, which may belong to a VPN or a ban list. To allow the traffic, \
                 change the program or file that creates the table"
            }
            Tool::Firewalld { .. } if self.placement.is_none() => {
                "A rule, a policy or a zone such as `drop` denies this traffic explicitly, so netnode doesn't override \
                 it. To allow the traffic, find that setting with `firewall-cmd --list-all-zones` or \
                 `--list-all-policies`, and change it"
            }
            _ if self.placement.is_none() => {
                "A rule denies this traffic explicitly, so netnode doesn't override it. To allow the traffic, change \
                 that rule"
            }
            _ if self.is_host_blocked && self.hook == Hook::Forward => {
                "The host's own direct connections to the internet are blocked too, as by a VPN's kill switch, so \
                 netnode adds no rule. Allow forwarding yourself, only to the interfaces that containers may use"
            }
            _ => return None,
        })
    }

    /// Suggests the firewall change that opens a port: for outbound traffic if an outbound test packet was dropped, and
    /// otherwise for inbound traffic. If `is_inside` is set, the change applies only to the WireGuard link.
    pub fn open_port(&self, opening: Opening, is_inside: bool) -> Option<Fix> {
        let (is_outgoing, interface) = (self.hook == Hook::Output, is_inside.then(|| LINK.into()));
        self.fix(Allow::Port { opening, is_outgoing, interface })
    }

    /// Suggests the firewall change that allows forwarding on all current and future netnode links, matched by name
    /// prefix. netnode's own table still restricts that traffic. Any of `links` that an earlier release created without
    /// the prefix gets separate rules.
    pub fn open_forwarding(&self, links: &BTreeSet<LinkName>) -> Option<Fix> {
        let earlier = links.iter().map(LinkName::as_str);
        let earlier = earlier.filter(|name| !name.starts_with(LINK_PREFIX) && is_plain_word(name));
        // With firewalld, cover only our bridges and the links of routed networks. An interface can be in only one
        // firewalld zone, and our links to other hosts must stay in their current zone.
        let prefixes: &[_] = match self.tool {
            Tool::Firewalld { .. } => &[BRIDGE_PREFIX, ROUTED_PREFIX],
            _ => &[LINK_PREFIX],
        };
        let prefixes = prefixes.iter().map(|it| (*it).into()).collect();
        self.fix(Allow::Forwarding { prefixes, interfaces: earlier.map(Into::into).collect() })
    }

    /// Allows outbound connections from Docker's gateway bridge, and their replies.
    pub fn open_docker_gateway(&self) -> Option<Fix> {
        self.fix(Allow::Egress { bridge: DOCKER_GATEWAY_BRIDGE.into() })
    }

    /// Allows forwarding between other hosts on the WireGuard link.
    pub fn open_relay(&self) -> Option<Fix> {
        let relay = Allow::Relay {
            network: CLUSTER_RANGE.network(),
            prefix_len: CLUSTER_RANGE.prefix_len(),
        };
        self.fix(relay).or_else(|| self.open_forwarding(&BTreeSet::new()))
    }

    /// Builds a fix that adds accept rules, unless the block may be deliberate or the firewall has no such rules.
    fn fix(&self, allow: Allow) -> Option<Fix> {
        let Placement { chain, before } =
            self.placement.clone().filter(|_| self.deliberate_block().is_none())?;
        let base = match (&self.hook, &allow) {
            (Hook::Forward, _) => "FORWARD",
            (_, Allow::Forwarding { .. } | Allow::Egress { .. }) => return None,
            (Hook::Prerouting, _) => "PREROUTING",
            (Hook::Output, _) => "OUTPUT",
            _ => "INPUT",
        };
        let (chain, (handle, number)) = (chain.unwrap_or(base.into()), before.unzip());
        let place = |rule: Option<u64>| rule.map_or(chain.clone(), |at| format!("{chain}@{at}"));
        let firewall = match self.tool.clone() {
            Tool::Firewalld { zone } => Firewall::Firewalld { zone },
            Tool::Ufw => Firewall::Ufw,
            Tool::Iptables { v4, is_legacy, table } => {
                Firewall::Iptables { v4, is_legacy, table, chain: place(number) }
            }
            Tool::Nft { table, .. } => {
                let (family, table) = table.split_once(' ')?;
                Firewall::Nft { family: family.into(), table: table.into(), chain: place(handle) }
            }
            Tool::User { .. } | Tool::Netnode { .. } => return None,
        };
        Some(Fix { firewall, allow }).filter(|it| it.steps().is_some())
    }
}
