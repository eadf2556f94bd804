//! The clap definitions of all commands and options. The implementations are in `commands`.

pub(crate) mod compose;
pub(crate) mod device;
pub(crate) mod dns;
pub(crate) mod endpoint;
pub(crate) mod evict;
pub(crate) mod ipam;
pub(crate) mod keys;
pub(crate) mod lb;
pub(crate) mod network;
pub(crate) mod policy;
pub(crate) mod service;
pub(crate) mod table;
pub(crate) mod wireguard;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args as ClapArgs, Parser, Subcommand};
use clap_complete::Shell;

use crate::{help, terminal::ColorChoice};

/// The heading of options that all commands have.
const GLOBAL_HEADING: &str = "Global options";

/// Manage container networks, services and hosts through the netnode daemon.
#[derive(Debug, Parser)]
#[command(name = "netdbctl", version, after_help = help::ROOT, max_term_width = 100)]
#[command(propagate_version = true)]
pub struct Args {
    /// Path of netnode's control socket
    #[arg(
        long,
        help_heading = GLOBAL_HEADING,
        global = true,
        value_name = "PATH",
        env = netnode_api::SOCKET_VARIABLE,
        default_value = netnode_api::DEFAULT_SOCKET
    )]
    pub(crate) socket: PathBuf,
    /// When to use colour in the output
    #[arg(long, help_heading = GLOBAL_HEADING, global = true, value_enum, value_name = "WHEN", default_value = "auto")]
    pub(crate) color: ColorChoice,
    /// Maximum time to wait for a response from netnode
    #[arg(long, help_heading = GLOBAL_HEADING, global = true, value_name = "SECONDS", default_value = "30")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) timeout: u64,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the status of this host and its cluster
    #[command(after_help = help::STATUS)]
    Status {
        #[command(flatten)]
        json: Json,
    },
    /// List the hosts of the cluster
    #[command(visible_alias = "hosts", after_help = help::MEMBERS)]
    Members {
        #[command(flatten)]
        format: Format,
    },
    /// List attached containers (same as `endpoint ls`)
    #[command(after_help = help::ENDPOINT_LS)]
    Ps(endpoint::List),
    /// Show the versions of netdbctl and netnode
    #[command(after_help = help::VERSION)]
    Version {
        #[command(flatten)]
        json: Json,
    },
    /// Let an unedited Compose project span hosts
    #[command(after_help = help::compose::COMPOSE)]
    Compose(compose::Compose),
    /// Manage networks
    #[command(alias = "networks", after_help = help::NETWORK)]
    Network {
        #[command(subcommand)]
        command: network::Network,
    },
    /// Manage services and their published ports
    #[command(alias = "services", after_help = help::SERVICE)]
    Service {
        #[command(subcommand)]
        command: service::Service,
    },
    /// Connect laptops and phones to a network with WireGuard
    #[command(alias = "devices", after_help = help::device::DEVICE)]
    Device {
        #[command(subcommand)]
        command: device::Device,
    },
    /// Restrict the connections of containers
    #[command(alias = "policies", after_help = help::policy::POLICY)]
    Policy {
        #[command(subcommand)]
        command: policy::Policy,
    },
    /// Manage endpoints (containers' attachments to networks)
    #[command(alias = "endpoints", after_help = help::ENDPOINT)]
    Endpoint {
        #[command(subcommand)]
        command: endpoint::Endpoint,
    },
    /// Test name resolution from a container
    #[command(after_help = help::DNS_QUERY)]
    Dns {
        /// Network of the `--as` endpoint, if several containers use the same endpoint name
        #[arg(long, short, global = true)]
        network: Option<String>,
        #[command(subcommand)]
        command: dns::Dns,
    },
    /// Show how connections are load balanced
    #[command(after_help = help::LB_SHOW)]
    Lb {
        /// Network of the `--as` endpoint, if several containers use the same endpoint name
        #[arg(long, short, global = true)]
        network: Option<String>,
        #[command(subcommand)]
        command: lb::Lb,
    },
    /// Show address usage and reclaim addresses from lost hosts
    #[command(after_help = help::IPAM)]
    Ipam {
        #[command(subcommand)]
        command: ipam::Ipam,
    },
    /// Manage which networks' tables this host replicates
    #[command(alias = "scopes", after_help = help::SCOPE)]
    Scope {
        #[command(subcommand)]
        command: Option<Scope>,
        #[command(flatten)]
        format: Format,
    },
    /// Read and write the replicated tables
    #[command(alias = "tables", after_help = help::table::TABLE)]
    Table {
        #[command(subcommand)]
        command: table::Table,
    },
    /// List or evict hosts
    #[command(visible_alias = "host", alias = "nodes", after_help = help::HOST)]
    Node {
        #[command(subcommand)]
        command: evict::Host,
    },
    /// Manage the authority key, which is required to evict hosts
    #[command(after_help = help::AUTHORITY)]
    Authority {
        #[command(subcommand)]
        command: evict::Authority,
    },
    /// Manage the cluster keys, which encrypt control traffic
    #[command(after_help = help::KEYS)]
    Keys {
        #[command(subcommand)]
        command: keys::Keys,
    },
    /// Show or finish an upgrade of the cluster protocol
    #[command(after_help = help::UPGRADE)]
    Upgrade {
        #[command(subcommand)]
        command: Upgrade,
    },
    /// Manage WireGuard encryption between hosts
    #[command(name = "wireguard", after_help = help::WIREGUARD)]
    WireGuard {
        #[command(subcommand)]
        command: wireguard::WireGuard,
    },
    /// Manage the join token
    #[command(after_help = help::TOKEN)]
    Token {
        #[command(subcommand)]
        command: keys::Token,
    },
    /// Print the command that adds another host to this cluster
    #[command(after_help = help::JOIN)]
    Join {
        #[command(flatten)]
        json: Json,
    },
    /// Remove this host from the cluster permanently
    #[command(after_help = help::LEAVE)]
    Leave {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Leave despite running containers, the only authority key, or data that other hosts use
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Reload the configuration without restarting netnode
    #[command(after_help = help::RELOAD)]
    Reload {
        #[command(flatten)]
        json: Json,
    },
    /// Drop rows that this host has not rewritten since restarting
    #[command(after_help = help::COMPLETE)]
    Complete {
        /// Network name
        network: String,
        #[command(flatten)]
        json: Json,
    },
    /// Print metrics in Prometheus format
    #[command(after_help = help::METRICS)]
    Metrics {
        #[command(flatten)]
        json: Json,
    },
    /// Compare the replicated tables of two hosts
    #[command(after_help = help::DIFF)]
    Diff {
        /// First host (name, ID or ID prefix)
        #[arg(value_name = "HOST")]
        left: String,
        /// Second host (name, ID or ID prefix)
        #[arg(value_name = "HOST")]
        right: String,
        /// Limit the output to this network
        #[arg(long, short)]
        network: Option<String>,
        /// Show all columns and do not truncate values
        #[arg(long, short, conflicts_with = "json")]
        wide: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Search the cluster by name, address, ID or port
    #[command(after_help = help::FIND)]
    Find {
        /// Name, IP address, MAC address, ID prefix or published port to search for
        #[arg(value_name = "NAME|ADDRESS|PORT")]
        what: String,
        #[command(flatten)]
        format: Format,
    },
    /// Stream events from all hosts
    #[command(after_help = help::EVENTS)]
    Events {
        /// Include past events from this period, for example 90s, 30m, 24h or 7d
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<u64>,
        /// Exit after this number of events
        #[arg(long, value_name = "N")]
        count: Option<u64>,
        /// Exit after printing past events
        #[arg(long)]
        no_follow: bool,
        /// Keep streaming new events, even when the output is piped
        #[arg(long, short, conflicts_with = "no_follow")]
        follow: bool,
        #[command(flatten)]
        json: Lines,
    },
    /// Diagnose connectivity problems and suggest fixes
    #[command(after_help = help::DOCTOR)]
    Doctor {
        /// Configure this host's firewall to allow cluster and container traffic
        #[arg(long)]
        fix: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Explain why a container cannot reach a destination
    #[command(after_help = help::WHY)]
    Why {
        /// Source: a container on any host (NAME or NAME@HOST), or `outside` to test a published port
        from: String,
        /// Destination: a container, a service, an external host name or an IP address
        #[arg(value_name = "TO[:PORT]")]
        to: String,
        #[command(flatten)]
        json: Json,
    },
    /// Serve a read-only web dashboard
    #[command(after_help = help::DASHBOARD)]
    Dashboard {
        /// Loopback port to listen on (default: any free port)
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        port: u16,
        #[command(flatten)]
        json: Json,
    },
    /// Show netnode's internal queues, timers and peers
    #[command(after_help = help::DEBUG)]
    Debug {
        /// Show only this network, including every host that writes to it
        #[arg(long, short)]
        network: Option<String>,
        /// Show all columns and do not truncate values
        #[arg(long, short, conflicts_with = "json")]
        wide: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Show a live view of hosts, control traffic and queues
    #[command(after_help = help::TOP_VIEW)]
    Top {
        /// Refresh interval
        #[arg(long, short, value_name = "SECONDS", default_value = "2")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
        /// Measure for one interval, print the result and exit
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Show the settings of the running daemon
    #[command(after_help = help::CONFIG)]
    Config {
        #[command(subcommand)]
        command: Config,
    },
    /// Show counters accumulated since netnode started
    #[command(after_help = help::STATS)]
    Stats {
        #[command(flatten)]
        json: Json,
    },
    /// Generate a shell completion script
    #[command(after_help = help::COMPLETIONS)]
    Completions {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Generate a man page for each command
    #[command(after_help = help::MAN)]
    Man {
        /// Output directory (created if it does not exist)
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Show the current value and the source of each setting
    #[command(after_help = help::CONFIG)]
    Show {
        /// Show only settings that were set explicitly
        #[arg(long = "explicit", visible_alias = "said")]
        said: bool,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub(crate) struct Json {
    /// Print the output as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub(crate) struct Lines {
    /// Print one JSON object per line
    #[arg(long, alias = "jsonl")]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, Default, ClapArgs)]
pub(crate) struct Format {
    /// Print the output as JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// Print one JSON object per line
    #[arg(long, conflicts_with = "json")]
    pub(crate) jsonl: bool,
    /// Show all columns and do not truncate values
    #[arg(long, short, conflicts_with_all = ["json", "jsonl"])]
    pub(crate) wide: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Scope {
    /// List the scopes of the cluster and whether this host is attached to them
    #[command(after_help = help::SCOPE)]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// List the running hosts that replicate a network's tables
    #[command(after_help = help::SCOPE)]
    Peers {
        /// Network name
        network: String,
        #[command(flatten)]
        format: Format,
    },
    /// Start replicating a network's tables on this host
    #[command(after_help = help::SCOPE)]
    Attach {
        /// Network name
        network: String,
        /// Wait until the tables are in sync, and fail if only a host that is down may have the rows
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Stop replicating a network's tables and drop the rows that this host owns
    #[command(after_help = help::SCOPE)]
    Detach {
        /// Network name
        network: String,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Upgrade {
    /// Show the cluster's protocol version and which hosts are delaying an upgrade
    #[command(after_help = help::UPGRADE)]
    Status {
        #[command(flatten)]
        json: Json,
    },
    /// Switch to the new protocol version without waiting for hosts that are down
    #[command(after_help = help::UPGRADE)]
    Finish {
        #[command(flatten)]
        json: Json,
    },
}

fn parse_since(text: &str) -> Result<u64, String> {
    if matches!(text, "0s" | "0m" | "0h" | "0d") { Ok(0) } else { keys::parse_duration_secs(text) }
}

/// Rewrites `--prefer-local true` (or `false`) in `service update` as `--prefer-local=true` before clap parses the
/// arguments. The flag's value is optional, so any other word after it is the service name.
pub(crate) fn join_prefer_local_value(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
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
    fn the_clap_definitions_pass_claps_debug_assertions() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_command_has_examples() {
        fn check(command: &clap::Command, path: &str) {
            let help = command.get_after_help().map_or_default(ToString::to_string);
            assert!(help.contains("Examples:"), "{path} has no examples");
            // An example that wraps on an 80-column terminal would turn into two commands when copied, so look for
            // longer lines.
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
