//! `netdbctl endpoint`: sandboxes of this host plugged into networks.

use clap::{Args, Subcommand};

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Endpoint {
    /// Connect a container of this host to a network
    #[command(after_help = help::ENDPOINT)]
    Attach(Box<Attach>),
    /// Disconnect an endpoint of this host from its network
    #[command(after_help = help::ENDPOINT)]
    Detach {
        /// The network: its name, its id, or the start of that
        #[arg(long, short)]
        network: String,
        /// The endpoint's name
        #[arg(long)]
        name: String,
        #[command(flatten)]
        json: Json,
    },
    /// Stop new connections to a backend; existing ones continue
    #[command(after_help = help::ENDPOINT_SERVING)]
    Drain {
        /// The endpoint: its name, its id, or the start of that
        endpoint: String,
        /// Close existing connections as well
        #[arg(long)]
        now: bool,
        /// How long its connections may continue, in seconds
        #[arg(long, value_name = "SECONDS", default_value_t = 300, conflicts_with_all = ["now", "undo"])]
        grace: u64,
        /// Accept new connections again
        #[arg(long, conflicts_with = "now")]
        undo: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Set the health of a backend
    #[command(after_help = help::ENDPOINT_SERVING)]
    Health {
        /// The endpoint: its name, its id, or the start of that
        endpoint: String,
        /// healthy or unhealthy
        health: String,
        #[command(flatten)]
        json: Json,
    },
    /// One endpoint of this host, with all its aliases
    #[command(after_help = help::ENDPOINT)]
    Inspect {
        /// The endpoint: its name, its id, or the start of that
        endpoint: String,
        #[command(flatten)]
        json: Json,
    },
    /// The endpoints of this host
    #[command(alias = "list", after_help = help::ENDPOINT)]
    Ls {
        /// Those of all hosts
        #[arg(long, short)]
        all: bool,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Attach {
    /// The network: its name, its id, or the start of that
    #[arg(long, short)]
    pub(crate) network: String,
    /// Its name there
    #[arg(long)]
    pub(crate) name: String,
    /// Further name, of up to 253 characters; at most 1,024 of them
    #[arg(long)]
    pub(crate) alias: Vec<String>,
    /// Request an address, at most one in each subnet
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) ip: Vec<String>,
    /// Its hardware address; follows from the IP address by default
    #[arg(long)]
    pub(crate) mac: Option<String>,
    /// Name of its interface; the next free ethN by default
    #[arg(long)]
    pub(crate) interface: Option<String>,
    /// Publish a port of this host, or a range FIRST-LAST:FIRST-LAST; TCP by default
    #[arg(long, short, value_name = "[ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]")]
    pub(crate) publish: Vec<String>,
    /// The service that it is a backend of; can be created later
    #[arg(long)]
    pub(crate) service: Option<String>,
    /// Its name among the backends of that service; that of the endpoint by default
    #[arg(long, requires = "service")]
    pub(crate) task: Option<String>,
    /// Its weight among the backends, 0 to 256; 1 by default
    #[arg(long, value_name = "N", requires = "service")]
    pub(crate) weight: Option<u16>,
    /// The endpoint with the highest priority has the container's default route
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) gw_priority: i32,
    /// Take an endpoint over from another host, with its addresses
    #[arg(long = "move", conflicts_with_all = ["ip", "mac", "alias", "service"])]
    pub(crate) move_here: bool,
    /// The container's resolv.conf, which gets netnode's name server; restored by detach
    #[arg(long, value_name = "PATH")]
    pub(crate) resolv_conf: Option<String>,
    /// The container's network namespace, by path or its name in `ip netns`; `host` is the host itself
    #[arg(long, value_name = "PATH", required_unless_present = "pid", conflicts_with = "pid")]
    pub(crate) netns: Option<String>,
    /// The container's network namespace, by a process in it
    #[arg(long, value_name = "PID")]
    pub(crate) pid: Option<u32>,
    #[command(flatten)]
    pub(crate) json: Json,
}
