//! The command line: its commands, options and help, and nothing that acts on them.

pub(crate) mod dns;
pub(crate) mod endpoint;
pub(crate) mod evict;
pub(crate) mod ipam;
pub(crate) mod keys;
pub(crate) mod lb;
pub(crate) mod network;
pub(crate) mod service;
pub(crate) mod table;
pub(crate) mod wireguard;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args as ClapArgs, Parser, Subcommand};
use clap_complete::Shell;

use crate::{help, terminal::ColorChoice};

/// The heading of options that all commands have.
const GLOBAL: &str = "Global options";

/// Shows and changes a running netnode.
#[derive(Debug, Parser)]
#[command(name = "netdbctl", version, after_help = help::TOP, max_term_width = 100)]
#[command(propagate_version = true)]
pub struct Args {
    /// The control socket of the netnode to talk to
    #[arg(
        long,
        help_heading = GLOBAL,
        global = true,
        value_name = "PATH",
        env = netnode_api::SOCKET_VARIABLE,
        default_value = netnode_api::DEFAULT_SOCKET
    )]
    pub(crate) socket: PathBuf,
    /// When to colour (`NO_COLOR` is heeded)
    #[arg(long, help_heading = GLOBAL, global = true, value_enum, value_name = "WHEN", default_value = "auto")]
    pub(crate) color: ColorChoice,
    /// Seconds to wait for an answer
    #[arg(long, help_heading = GLOBAL, global = true, value_name = "SECONDS", default_value = "30")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) timeout: u64,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// The node and its cluster in short
    #[command(after_help = help::STATUS)]
    Status {
        #[command(flatten)]
        json: Json,
    },
    /// Every member and how it is doing
    #[command(after_help = help::MEMBERS)]
    Members {
        #[command(flatten)]
        format: Format,
    },
    /// Networks for containers: create, list, inspect, remove
    #[command(alias = "networks", after_help = help::NETWORK)]
    Network {
        #[command(subcommand)]
        command: network::Network,
    },
    /// Services: create, list, inspect, update, remove
    #[command(alias = "services", after_help = help::SERVICE)]
    Service {
        #[command(subcommand)]
        command: service::Service,
    },
    /// Endpoints of this host: attach, detach, list, drain, health
    #[command(alias = "endpoints", after_help = help::ENDPOINT)]
    Endpoint {
        #[command(subcommand)]
        command: endpoint::Endpoint,
    },
    /// Names: resolve one as a container would
    #[command(after_help = help::DNS_QUERY)]
    Dns {
        #[command(subcommand)]
        command: dns::Dns,
    },
    /// Load balancing: backends of virtual addresses, and their shares
    #[command(after_help = help::LB_SHOW)]
    Lb {
        #[command(subcommand)]
        command: lb::Lb,
    },
    /// Addresses, subnets and VNIs: usage, and taking over those of lost nodes
    #[command(after_help = help::IPAM)]
    Ipam {
        #[command(subcommand)]
        command: ipam::Ipam,
    },
    /// Gossip scopes: the networks whose tables this node replicates
    #[command(alias = "scopes", after_help = help::SCOPE)]
    Scope {
        #[command(subcommand)]
        command: Option<Scope>,
        #[command(flatten)]
        format: Format,
    },
    /// Tables: list, dump, watch, read and write
    #[command(alias = "tables", after_help = help::TABLE)]
    Table {
        #[command(subcommand)]
        command: table::Table,
    },
    /// Nodes: evict them from the cluster
    #[command(alias = "nodes", after_help = help::EVICT)]
    Node {
        #[command(subcommand)]
        command: evict::Node,
    },
    /// The key that can evict nodes: show, export, import
    #[command(after_help = help::AUTHORITY)]
    Authority {
        #[command(subcommand)]
        command: evict::Authority,
    },
    /// The keys that protect the cluster's packets
    #[command(after_help = help::KEYS)]
    Keys {
        #[command(subcommand)]
        command: keys::Keys,
    },
    /// The upgrade of the cluster to a new version of its protocol
    #[command(after_help = help::UPGRADE)]
    Upgrade {
        #[command(subcommand)]
        command: Upgrade,
    },
    /// WireGuard between the hosts
    #[command(name = "wireguard", after_help = help::WIREGUARD)]
    WireGuard {
        #[command(subcommand)]
        command: wireguard::WireGuard,
    },
    /// The token with which new nodes join
    #[command(after_help = help::TOKEN)]
    Token {
        #[command(subcommand)]
        command: keys::Token,
    },
    /// Print the command that joins another host to this cluster
    #[command(after_help = help::JOIN)]
    Join {
        #[command(flatten)]
        json: Json,
    },
    /// Leave the cluster for good
    #[command(after_help = help::LEAVE)]
    Leave {
        /// Don't ask
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Apply changed settings that need no restart
    #[command(after_help = help::RELOAD)]
    Reload {
        #[command(flatten)]
        json: Json,
    },
    /// Declare that this node has published all its rows in a network
    #[command(after_help = help::COMPLETE)]
    Complete {
        /// The network
        network: String,
        #[command(flatten)]
        json: Json,
    },
    /// Metrics in the format of Prometheus
    #[command(after_help = help::METRICS)]
    Metrics {
        #[command(flatten)]
        json: Json,
    },
    /// Differences between two members
    #[command(after_help = help::DIFF)]
    Diff {
        /// One member: its name, its id, or the start of that
        #[arg(value_name = "NODE")]
        left: String,
        /// The other
        #[arg(value_name = "NODE")]
        right: String,
        /// Only this network
        #[arg(long, short)]
        network: Option<String>,
        /// Every column in full, however wide
        #[arg(long, short, conflicts_with = "json")]
        wide: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Find hosts, networks, services and endpoints by name or address
    #[command(after_help = help::FIND)]
    Find {
        /// A name, an IP address, a hardware address, or the start of an id
        #[arg(value_name = "NAME|ADDRESS")]
        what: String,
        #[command(flatten)]
        format: Format,
    },
    /// Changes on all hosts as they happen, and who made them
    #[command(after_help = help::EVENTS)]
    Events {
        /// Begin with changes of this long ago: 90s, 30m, 24h, 7d. As text in a pipe, it ends after them
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<u64>,
        /// End after this many
        #[arg(long, value_name = "N")]
        count: Option<u64>,
        /// End after what `--since` shows
        #[arg(long)]
        no_follow: bool,
        /// Go on after what `--since` shows, also in a pipe
        #[arg(long, short, conflicts_with = "no_follow")]
        follow: bool,
        #[command(flatten)]
        json: Lines,
    },
    /// Diagnose why this host or its containers can't reach others
    #[command(after_help = help::DOCTOR)]
    Doctor {
        /// Open this host's firewall for the cluster's ports and for the traffic of containers
        #[arg(long)]
        fix: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Explain why a container can't reach another one, a service or an address
    #[command(after_help = help::WHY)]
    Why {
        /// A container on any host, as NAME or NAME@HOST, or `outside` for a published port
        from: String,
        /// A container, a service, an outside name or an address
        #[arg(value_name = "TO[:PORT]")]
        to: String,
        #[command(flatten)]
        json: Json,
    },
    /// A page in the browser: hosts, paths, networks, services, events
    #[command(after_help = help::DASHBOARD)]
    Dashboard {
        /// The loopback port of the page; any free one by default
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        port: u16,
        #[command(flatten)]
        json: Json,
    },
    /// Queues, timers and peers inside the node
    #[command(after_help = help::DEBUG)]
    Debug {
        /// Only this network, with all of its writers
        #[arg(long, short)]
        network: Option<String>,
        /// Every column in full, however wide
        #[arg(long, short, conflicts_with = "json")]
        wide: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Members, rates, peers, networks and queues, live
    #[command(after_help = help::TOP_VIEW)]
    Top {
        /// Seconds between two frames
        #[arg(long, short, value_name = "SECONDS", default_value = "2")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
        /// One frame, after one interval
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        json: Json,
    },
    /// The settings of the node
    #[command(after_help = help::CONFIG)]
    Config {
        #[command(subcommand)]
        command: Config,
    },
    /// Counters since start
    #[command(after_help = help::STATS)]
    Stats {
        #[command(flatten)]
        json: Json,
    },
    /// Completions for a shell
    #[command(after_help = help::COMPLETIONS)]
    Completions {
        /// The shell
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Manual pages, one for each command
    #[command(after_help = help::MAN)]
    Man {
        /// The directory, created if need be
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Every setting in effect, and its source
    #[command(after_help = help::CONFIG)]
    Show {
        /// Only explicitly set ones
        #[arg(long)]
        said: bool,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub(crate) struct Json {
    /// As one JSON document
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub(crate) struct Lines {
    /// As one JSON object per line
    #[arg(long, alias = "jsonl")]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub(crate) struct Format {
    /// As one JSON document
    #[arg(long)]
    pub(crate) json: bool,
    /// As one JSON object per line
    #[arg(long, conflicts_with = "json")]
    pub(crate) jsonl: bool,
    /// Every column in full, however wide
    #[arg(long, short, conflicts_with_all = ["json", "jsonl"])]
    pub(crate) wide: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Scope {
    /// The attached networks, and the others in the cluster
    #[command(after_help = help::SCOPE)]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// The live members attached to a network
    #[command(after_help = help::SCOPE)]
    Peers {
        /// The network
        network: String,
        #[command(flatten)]
        format: Format,
    },
    /// Attach this node to a network
    #[command(after_help = help::SCOPE)]
    Attach {
        /// The network
        network: String,
        /// Wait until its tables are in sync
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Detach this node from a network and drop its rows there
    #[command(after_help = help::SCOPE)]
    Detach {
        /// The network
        network: String,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Upgrade {
    /// The version that the cluster follows, and the hosts that the next one waits for
    #[command(after_help = help::UPGRADE)]
    Status {
        #[command(flatten)]
        json: Json,
    },
    /// Follow the next version now, without the hosts that are absent
    #[command(after_help = help::UPGRADE)]
    Finish {
        #[command(flatten)]
        json: Json,
    },
}

fn parse_since(text: &str) -> Result<u64, String> {
    if matches!(text, "0s" | "0m" | "0h" | "0d") { Ok(0) } else { keys::parse_span(text) }
}

/// Joins `--prefer-local` with a `true` or `false` behind it. Any other word there is the service.
pub(crate) fn joined(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut all: Vec<OsString> = Vec::new();
    for word in words {
        let is_value =
            (word == "true" || word == "false") && all.iter().any(|earlier| earlier == "update");
        match all.last_mut().filter(|last| is_value && **last == "--prefer-local") {
            Some(flag) => flag.extend(["=".into(), word]),
            None => all.push(word),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_command_has_examples() {
        fn check(command: &clap::Command, path: &str) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Examples:"), "{path} has no examples");
            // A command that a terminal wraps is two to whoever copies it.
            let wide = help.lines().find(|line| line.chars().count() > 80);
            assert_eq!(wide, None, "{path} has a line that a terminal wraps");
            for sub in command.get_subcommands() {
                check(sub, &format!("{path} {}", sub.get_name()));
            }
        }
        check(&Args::command(), "netdbctl");
        assert!(Args::command().render_help().to_string().contains("Exit codes:"));
    }
}
