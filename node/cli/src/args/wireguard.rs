//! The command line of `wireguard`.

use clap::{Args, Subcommand};

use super::Json;
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum WireGuard {
    /// Whether the cluster runs over WireGuard, and the way to each host
    #[command(after_help = help::WIREGUARD)]
    Status {
        #[command(flatten)]
        json: Json,
    },
    /// Move all hosts into WireGuard, while they run
    #[command(after_help = help::WIREGUARD)]
    On(Switch),
    /// Move all hosts back to their own addresses
    #[command(after_help = help::WIREGUARD)]
    Off(Switch),
}

#[derive(Debug, Args)]
pub(crate) struct Switch {
    /// Also without the hosts that don't answer, and though some need WireGuard
    #[arg(long)]
    pub(crate) force: bool,
    /// Return at once, not when all hosts have followed
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) json: Json,
}
