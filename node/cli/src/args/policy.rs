//! Arguments of `netdbctl policy`.

use clap::{Args, Subcommand};

use super::{Format, Json};
use crate::help::policy as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Policy {
    /// Allow a client to connect to a server, and deny clients that have no rule
    #[command(after_help = help::ALLOW)]
    Allow {
        /// Network name, ID or ID prefix
        network: String,
        /// Service, endpoint, address block, `project`, `any` or `none`
        client: String,
        /// Service, endpoint or `any`, with an optional port such as 80, 53/udp or 8000-8099
        #[arg(value_name = "SERVER[:PORTS]")]
        server: String,
        #[command(flatten)]
        json: Json,
    },
    /// Allow external destinations, and deny destinations that have no rule
    #[command(after_help = help::EGRESS)]
    Egress {
        #[command(flatten)]
        of: Subject,
        /// `none`, `internet`, `lan`, `host`, `any`, an address block or a domain, with an optional port
        #[arg(required = true, value_name = "DEST[:PORTS]")]
        destinations: Vec<String>,
        #[command(flatten)]
        json: Json,
    },
    /// Close all containers of a network to clients that have no rule
    #[command(after_help = help::ISOLATE)]
    Isolate {
        /// Network name, ID or ID prefix
        network: String,
        /// Open the containers that have no rules again
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        json: Json,
    },
    /// List the connections and DNS queries that were recently denied on any host
    #[command(after_help = help::DENIED)]
    Denied {
        /// List only the denials of this network
        #[arg(long, short)]
        network: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Record the connections of a network's containers, without blocking any
    #[command(after_help = help::LEARN)]
    Learn {
        /// Network name, ID or ID prefix
        network: String,
        /// Stop recording after this time, for example 30m, 24h or 7d
        #[arg(long = "for", value_name = "TIME", default_value = "24h", value_parser = super::keys::parse_duration_secs)]
        duration: u64,
        /// Stop recording now, and keep the records
        #[arg(long, conflicts_with = "duration")]
        stop: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Print the Compose labels that allow exactly the recorded connections
    #[command(after_help = help::SUGGEST)]
    Suggest {
        /// Network name, ID or ID prefix
        network: String,
        #[command(flatten)]
        json: Json,
    },
    /// List the rules from labels and commands, and whether they are enforced
    #[command(alias = "list", after_help = help::LS)]
    Ls {
        /// List only the rules of this network
        #[arg(long, short)]
        network: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Remove rules that were added with `policy allow` or `policy egress`
    #[command(alias = "remove", after_help = help::RM)]
    Rm {
        #[command(flatten)]
        of: Subject,
        #[command(flatten)]
        rules: Selection,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Subject {
    /// Network name, ID or ID prefix
    pub(crate) network: String,
    /// Service or endpoint that the rules apply to, or `any`
    pub(crate) subject: String,
}

#[derive(Debug, Args)]
#[group(required = true)]
pub(crate) struct Selection {
    /// Ingress rule to remove, as `policy ls` shows it (can be repeated)
    #[arg(long, value_name = "CLIENT[:PORTS]")]
    pub(crate) allow: Vec<String>,
    /// Egress rule to remove (can be repeated)
    #[arg(long, value_name = "DEST[:PORTS]")]
    pub(crate) egress: Vec<String>,
    /// Remove all rules of the subject
    #[arg(long, conflicts_with_all = ["allow", "egress"])]
    pub(crate) all: bool,
}
