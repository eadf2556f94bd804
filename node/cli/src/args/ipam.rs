//! Commands about numbers that are given without a quorum.

use clap::Subcommand;

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Ipam {
    /// Usage of subnets and pools
    #[command(after_help = help::IPAM_USAGE)]
    Usage {
        /// Only this network: its name, its id, or the start of that
        network: Option<String>,
        /// Also by node
        #[arg(long, conflicts_with_all = ["json", "jsonl"])]
        nodes: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Take over addresses, subnets and VNIs of hosts that are lost for good
    #[command(after_help = help::IPAM_RECLAIM)]
    Reclaim {
        /// All lost nodes: names, ids, or starts of ids
        #[arg(required_unless_present = "failed", value_name = "NODE")]
        nodes: Vec<String>,
        /// Every host that `netdbctl members` shows as failed
        #[arg(long, conflicts_with = "nodes")]
        failed: bool,
        /// Don't ask
        #[arg(long, short)]
        yes: bool,
        /// Don't wait until others have taken them over
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        json: Json,
    },
}
