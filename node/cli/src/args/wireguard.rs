//! Arguments of `netdbctl wireguard`.

use clap::{Args, Subcommand};

use super::Json;
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum WireGuard {
    /// Show whether WireGuard is enabled, and the path to each host
    #[command(after_help = help::WIREGUARD)]
    Status {
        #[command(flatten)]
        json: Json,
    },
    /// Enable WireGuard on all hosts without restarting them
    #[command(after_help = help::WIREGUARD)]
    On(Switch),
    /// Disable WireGuard on all hosts
    #[command(after_help = help::WIREGUARD)]
    Off(Switch),
}

#[derive(Debug, Args)]
pub(crate) struct Switch {
    /// Proceed even if some hosts do not respond or can only be reached through WireGuard
    #[arg(long)]
    pub(crate) force: bool,
    /// Do not wait for all hosts to switch
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) json: Json,
}
