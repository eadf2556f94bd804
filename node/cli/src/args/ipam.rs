//! Arguments of `netdbctl ipam`.

use clap::Subcommand;

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Ipam {
    /// Show how much of each subnet and pool is in use
    #[command(after_help = help::IPAM_USAGE)]
    Usage {
        /// Show only this network (name, ID or ID prefix)
        network: Option<String>,
        /// Also show the usage of each host
        #[arg(long = "hosts", visible_alias = "nodes", conflicts_with_all = ["json", "jsonl"])]
        nodes: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Reclaim the addresses, subnets and VNIs of permanently lost hosts
    #[command(after_help = help::IPAM_RECLAIM)]
    Reclaim(Reclaim),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Reclaim {
    /// All of the lost hosts (names, IDs or ID prefixes)
    #[arg(required_unless_present = "failed", value_name = "HOST")]
    pub(crate) nodes: Vec<String>,
    /// Reclaim from every host that `netdbctl hosts` shows as failed
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) failed: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Do not wait for the remaining hosts to take over the addresses
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) json: Json,
}
