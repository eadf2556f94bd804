//! Arguments of `netdbctl endpoint`.

use clap::{Args, Subcommand};

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Endpoint {
    /// Attach a container on this host to a network
    #[command(after_help = help::ENDPOINT_ATTACH)]
    Attach(Box<Attach>),
    /// Detach an endpoint on this host from its network
    #[command(after_help = help::ENDPOINT)]
    Detach(Detach),
    /// Stop sending new connections to a backend
    #[command(after_help = help::ENDPOINT_DRAIN)]
    Drain {
        #[command(flatten)]
        endpoint: Selector,
        /// Close existing connections immediately
        #[arg(long)]
        now: bool,
        /// Time to wait before closing existing connections
        #[arg(long, value_name = "SECONDS", default_value_t = 300, conflicts_with_all = ["now", "undo"])]
        grace: u64,
        /// Stop draining and accept new connections again
        #[arg(long, conflicts_with = "now")]
        undo: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Mark a backend as healthy or unhealthy
    #[command(after_help = help::ENDPOINT_HEALTH)]
    Health {
        #[command(flatten)]
        endpoint: Selector,
        /// New health status: `healthy` or `unhealthy`
        health: String,
        #[command(flatten)]
        json: Json,
    },
    /// Show details of an endpoint on this host
    #[command(after_help = help::ENDPOINT)]
    Inspect {
        #[command(flatten)]
        endpoint: Selector,
        #[command(flatten)]
        json: Json,
    },
    /// List the endpoints on this host
    #[command(alias = "list", after_help = help::ENDPOINT_LS)]
    Ls(List),
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// List the endpoints on all hosts
    #[arg(long, short)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) format: Format,
}

#[derive(Debug, Args)]
pub(crate) struct Selector {
    /// Endpoint name, ID or ID prefix
    pub(crate) endpoint: String,
    /// Network of the endpoint, if its name exists on several networks
    #[arg(long, short)]
    pub(crate) network: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Detach {
    /// Endpoint name, ID or ID prefix
    #[arg(required_unless_present = "name", conflicts_with = "name")]
    pub(crate) endpoint: Option<String>,
    /// Network of the endpoint, if its name exists on several networks
    #[arg(long, short)]
    pub(crate) network: Option<String>,
    /// Endpoint name (alternative to the positional argument)
    #[arg(long)]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Debug, Args)]
pub(crate) struct Attach {
    /// Name of the new endpoint
    #[arg(required_unless_present = "name", conflicts_with = "name")]
    pub(crate) endpoint: Option<String>,
    /// Network name, ID or ID prefix
    #[arg(long, short)]
    pub(crate) network: String,
    /// Name of the new endpoint (alternative to the positional argument)
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Additional DNS name of up to 253 characters (can be repeated up to 1,024 times)
    #[arg(long)]
    pub(crate) alias: Vec<String>,
    /// IP address to assign (at most one per subnet)
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) ip: Vec<String>,
    /// MAC address (default: generated automatically)
    #[arg(long)]
    pub(crate) mac: Option<String>,
    /// Interface name in the container (default: the next free ethN)
    #[arg(long)]
    pub(crate) interface: Option<String>,
    /// Publish a container port on this host (TCP by default); write a range as FIRST-LAST:FIRST-LAST
    #[arg(long, short, value_name = "[ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]")]
    pub(crate) publish: Vec<String>,
    /// Add the endpoint as a backend of this service, which does not have to exist yet
    #[arg(long)]
    pub(crate) service: Option<String>,
    /// Backend name within the service (default: the endpoint name)
    #[arg(long, requires = "service")]
    pub(crate) task: Option<String>,
    /// Load balancing weight, from 0 to 256 (default: 1)
    #[arg(long, value_name = "N", requires = "service")]
    pub(crate) weight: Option<u16>,
    /// Accept connections only from these clients, such as `web:5432` or `none` (can be repeated)
    #[arg(long, value_name = "CLIENT[:PORTS]")]
    pub(crate) allow: Vec<String>,
    /// Allow only these external destinations, such as `internet:443` or `none` (can be repeated)
    #[arg(long, value_name = "DEST[:PORTS]")]
    pub(crate) egress: Vec<String>,
    /// Gateway priority; the endpoint with the highest priority provides the container's default route
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) gw_priority: i32,
    /// Move an existing endpoint from another host, keeping its addresses and policy rules
    #[arg(long = "move", conflicts_with_all = ["ip", "mac", "alias", "service", "allow", "egress"])]
    pub(crate) move_here: bool,
    /// Point this resolv.conf file at netnode's DNS server until the endpoint is detached
    #[arg(long, value_name = "PATH")]
    pub(crate) resolv_conf: Option<String>,
    /// Network namespace of the container: a path, a name from `ip netns`, or `host` for the host's namespace
    #[arg(long, value_name = "PATH", required_unless_present = "pid", conflicts_with = "pid")]
    pub(crate) netns: Option<String>,
    /// Use the network namespace of this process
    #[arg(long, value_name = "PID")]
    pub(crate) pid: Option<u32>,
    #[command(flatten)]
    pub(crate) json: Json,
}
