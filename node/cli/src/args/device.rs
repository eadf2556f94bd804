//! Arguments of `netdbctl device`.

use std::num::NonZeroU16;

use clap::{Args, Subcommand};
use netnode_api::devices::Key;

use super::{Format, Json};
use crate::help::device as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Device {
    /// Add a device, and print its WireGuard configuration
    #[command(alias = "create", after_help = help::ADD)]
    Add(Add),
    /// List the devices that were added on this host
    #[command(alias = "list", after_help = help::LS)]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Disconnect and remove a device
    #[command(alias = "remove", after_help = help::RM)]
    Rm {
        /// Device name
        name: String,
        /// Remove the device only from this network
        #[arg(long, short)]
        network: Option<String>,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Device name
    pub(crate) name: String,
    /// Network name, ID or ID prefix
    #[arg(long, short)]
    pub(crate) network: String,
    /// Print a QR code for the WireGuard app on a phone
    #[arg(long, conflicts_with_all = ["public_key", "split_dns", "json"])]
    pub(crate) qr: bool,
    /// Use a key pair that you generated on the device
    #[arg(long, value_name = "KEY")]
    pub(crate) public_key: Option<Key>,
    /// Send only container names through the tunnel (wg-quick with systemd-resolved, as on Ubuntu)
    #[arg(long)]
    pub(crate) split_dns: bool,
    /// Public name or address of this host (remembered for the network's later devices)
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) endpoint: Option<String>,
    /// UDP port for the network's devices (default: the first free port from 7950)
    #[arg(long)]
    pub(crate) port: Option<NonZeroU16>,
    #[command(flatten)]
    pub(crate) json: Json,
}
