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
    /// Print a device's configuration again, add networks to it, or move it to this host
    #[command(after_help = help::UPDATE)]
    Update(Update),
    /// List the devices of all hosts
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
        /// Host of the device, if several hosts have a device with this name
        #[arg(long)]
        host: Option<String>,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Device name
    pub(crate) name: String,
    /// Network name, ID or ID prefix (repeatable; short names are looked up in this order)
    #[arg(long, short, required = true)]
    pub(crate) network: Vec<String>,
    /// Print a QR code for the WireGuard app on a phone
    #[arg(long, conflicts_with_all = ["public_key", "split_dns", "json"])]
    pub(crate) qr: bool,
    /// Use a key pair that you generated on the device
    #[arg(long, value_name = "KEY")]
    pub(crate) public_key: Option<Key>,
    #[command(flatten)]
    pub(crate) file: File,
    /// UDP port (default: that of this host's earlier devices, or the first free port from 7950)
    #[arg(long)]
    pub(crate) port: Option<NonZeroU16>,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Device name
    pub(crate) name: String,
    /// Network to add (repeatable)
    #[arg(long, short)]
    pub(crate) network: Vec<String>,
    /// Connect the device to this host instead of its current host
    #[arg(long)]
    pub(crate) move_here: bool,
    #[command(flatten)]
    pub(crate) file: File,
    #[command(flatten)]
    pub(crate) json: Json,
}

/// The options that affect a device's file.
#[derive(Debug, Args)]
pub(crate) struct File {
    /// Send only container names through the tunnel (wg-quick with systemd-resolved, as on Ubuntu)
    #[arg(long)]
    pub(crate) split_dns: bool,
    /// Leave the device's DNS alone, so that it keeps working without the tunnel; container names don't resolve
    #[arg(long, conflicts_with = "split_dns")]
    pub(crate) no_dns: bool,
    /// Public name or address of this host (remembered for later devices)
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) endpoint: Option<String>,
}
