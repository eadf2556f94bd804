//! Identifies the firewall that dropped a test packet, and builds commands for that firewall's tool to allow
//! the traffic.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use crate::{
    host::{
        firewall::{Barrier, DOCKER_GATEWAY_BRIDGE, Hook, Opening, barrier::is_shell_safe},
        links::{BRIDGE_PREFIX, ROUTED_PREFIX},
    },
    records::LinkName,
    wireguard::{CLUSTER_RANGE, LINK},
};

/// The name prefix of our bridges, the mesh link and the WireGuard link. Bridges created by earlier releases
/// lack it.
const LINK_PREFIX: &str = "nn-";

/// The firewall and netfilter hook that dropped a packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dropper {
    /// The tool that manages the dropping rule.
    pub tool: Tool,
    /// The netfilter hook at which the packet was dropped.
    pub hook: Hook,
}

/// The owner of a firewall rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tool {
    /// A rule managed by firewalld.
    Firewalld {
        /// The zone of an incoming packet.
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
        Self { tool, hook: Hook::Input }
    }
}

impl Dropper {
    /// Converts to the form that is sent to other hosts. Returns `None` for netnode's and the administrator's
    /// chains, and for names that are not shell-safe.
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
            Tool::Iptables { v4, is_legacy, .. } => {
                let version = if *v4 { "" } else { "6" };
                format!("ip{version}tables{}", if *is_legacy { "-legacy" } else { "" })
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

    /// Returns the command that allows inbound traffic, or outbound traffic if that was dropped. With `is_inside`, the
    /// rule is limited to the WireGuard link if the tool supports that.
    pub fn open_port(&self, opening: Opening, is_inside: bool) -> Option<String> {
        self.barrier()?;
        let (protocol, port) = match opening {
            Opening::Udp(port) => ("udp", Some(port)),
            Opening::Tcp(port) => ("tcp", Some(port)),
            Opening::Esp => ("esp", None),
        };
        let is_out = self.hook == Hook::Output;
        let [way, ufw_link, flag, key] = if is_out {
            ["out ", "out on", "-o", "oifname"]
        } else {
            ["", "in on", "-i", "iifname"]
        };
        let ufw_link = if is_inside { format!("{ufw_link} {LINK} ") } else { way.into() };
        let on = |word: &str| if is_inside { format!("{word} {LINK} ") } else { String::new() };
        let to = |words: &str| port.map(|port| format!("{words} {port} ")).unwrap_or_default();
        Some(match (&self.tool, port) {
            // Only a policy that the administrator has written filters the host's own packets.
            (Tool::Firewalld { .. }, _) if is_out => return None,
            (Tool::Firewalld { zone }, _) => {
                let zone = zone.as_deref().filter(|zone| is_shell_safe(zone));
                let zone = zone.map(|zone| format!("--zone={zone} ")).unwrap_or_default();
                let what =
                    port.map_or("protocol=esp".into(), |port| format!("port={port}/{protocol}"));
                format!(
                    "firewall-cmd {zone}--add-{what} && firewall-cmd --permanent {zone}--add-{what}"
                )
            }
            // Prepend the rule, so that it precedes any deny rules.
            (Tool::Ufw, Some(port)) if !is_inside => {
                format!("ufw prepend allow {way}{port}/{protocol}")
            }
            (Tool::Ufw, Some(port)) => {
                format!("ufw prepend allow {ufw_link}proto {protocol} to any port {port}")
            }
            (Tool::Ufw, None) => format!("ufw prepend allow {ufw_link}proto esp from any"),
            (Tool::Iptables { .. }, _) => {
                format!(
                    "{} {}-p {protocol} {}-j ACCEPT",
                    self.insert_command(),
                    on(flag),
                    to("--dport")
                )
            }
            _ => {
                let what = port
                    .map_or("meta l4proto esp".into(), |port| format!("{protocol} dport {port}"));
                format!("{} {}{what} accept", self.insert_command(), on(key))
            }
        })
    }

    /// Returns the command that allows forwarding on all our current and future links. Our own table still
    /// restricts that traffic. Any of the current `links` that an earlier release named gets separate rules.
    pub fn open_forwarding(&self, links: &BTreeSet<LinkName>) -> Option<String> {
        self.barrier().filter(|_| self.hook == Hook::Forward)?;
        let earlier = links.iter().map(LinkName::as_str);
        let earlier = earlier.filter(|name| !name.starts_with(LINK_PREFIX) && is_shell_safe(name));
        let names = |pattern: String| [pattern].into_iter().chain(earlier.clone().map(Into::into));
        let rules = |wildcard: char, rule: &dyn Fn(&str, bool) -> String| {
            let all = names(format!("{LINK_PREFIX}{wildcard}"));
            let all = all.flat_map(|name| [true, false].map(|is_from| rule(&name, is_from)));
            all.collect::<Vec<_>>().join(" && ")
        };
        Some(match &self.tool {
            Tool::Firewalld { .. } => firewalld_zone(
                names(format!("{BRIDGE_PREFIX}+")).chain([format!("{ROUTED_PREFIX}+")]),
            ),
            Tool::Ufw => rules('+', &|name, is_from| {
                let direction = if is_from { "in" } else { "out" };
                format!("ufw route allow {direction} on {name} comment netnode")
            }),
            Tool::Iptables { .. } => rules('+', &|name, is_from| {
                format!(
                    "{} {} {name} -j ACCEPT",
                    self.insert_command(),
                    if is_from { "-i" } else { "-o" }
                )
            }),
            _ => rules('*', &|name, is_from| {
                let direction = if is_from { "iifname" } else { "oifname" };
                format!("{} {direction} '\"{name}\"' accept", self.insert_command())
            }),
        })
    }

    /// Returns the command that allows outbound connections from Docker's gateway bridge, and their replies.
    /// Returns `None` for firewalld, in which Docker manages the bridge's zone.
    pub fn open_docker_gateway(&self) -> Option<String> {
        self.barrier().filter(|_| self.hook == Hook::Forward)?;
        let (insert, link) = (self.insert_command(), DOCKER_GATEWAY_BRIDGE);
        Some(match &self.tool {
            Tool::Firewalld { .. } => return None,
            // ufw accepts replies by default.
            Tool::Ufw => format!("ufw route allow in on {link} comment netnode"),
            Tool::Iptables { .. } => format!(
                "{insert} -i {link} -j ACCEPT && {insert} -o {link} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
            ),
            _ => format!(
                "{insert} iifname {link} accept && {insert} oifname {link} ct state established,related accept"
            ),
        })
    }

    /// The command that forwards packets between other hosts on the WireGuard link.
    pub fn open_relay(&self, links: &BTreeSet<LinkName>) -> Option<String> {
        if !matches!(self.tool, Tool::Firewalld { .. }) {
            return self.open_forwarding(links);
        }
        let range = CLUSTER_RANGE;
        let rule =
            format!("rule family=ipv4 source address={range} destination address={range} accept");
        Some(firewalld_policy("netnode-relay", "ANY", &format!("--add-rich-rule='{rule}'")))
    }

    /// The start of a command that inserts a rule before the one that dropped the packet.
    fn insert_command(&self) -> String {
        match &self.tool {
            Tool::Iptables { table, .. } => {
                let table = if table == "filter" { String::new() } else { format!(" -t {table}") };
                let chain = match self.hook {
                    Hook::Prerouting => "PREROUTING",
                    Hook::Forward => "FORWARD",
                    Hook::Output => "OUTPUT",
                    _ => "INPUT",
                };
                format!("{}{table} -I {chain}", self.name())
            }
            Tool::Nft { table, chain } => format!("nft insert rule {table} {chain}"),
            _ => String::new(),
        }
    }
}

/// Builds the command that puts the bridges in their own zone, because firewalld forwards only between zones.
/// The default zone's services and ports are copied, so containers reach the same host ports as before.
fn firewalld_zone(bridges: impl Iterator<Item = String>) -> String {
    let bridges: Vec<String> = bridges.map(|name| format!("--add-interface={name}")).collect();
    let set = "firewall-cmd --permanent --zone=netnode";
    let copy = |kind: &str| {
        format!("firewall-cmd --permanent --list-{kind}s | xargs -rn1 {set} --add-{kind}")
    };
    let steps = [
        firewalld_create("zone", "netnode"),
        format!("{set} {}", bridges.join(" ")),
        copy("service"),
        copy("port"),
        firewalld_policy("netnode-out", "netnode", "--set-target=ACCEPT"),
    ];
    steps.join(" && ")
}

fn firewalld_policy(name: &str, from: &str, setting: &str) -> String {
    // firewall-cmd takes one kind of change at a time.
    let changes = [&format!("--add-ingress-zone={from}"), "--add-egress-zone=ANY", setting];
    let changes =
        changes.map(|change| format!("firewall-cmd --permanent --policy={name} {change}"));
    let (create, changes) = (firewalld_create("policy", name), changes.join(" && "));
    format!("{create} && {changes} && firewall-cmd --reload")
}

/// Builds the command that creates a firewalld zone or policy if it does not exist.
fn firewalld_create(kind: &str, name: &str) -> String {
    let run = "firewall-cmd --permanent";
    format!("({run} --path-{kind}={name} >/dev/null 2>&1 || {run} --new-{kind}={name})")
}
