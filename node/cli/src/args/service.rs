//! Arguments of `netdbctl service`, modelled on `docker service`.

use clap::{Args, Subcommand};
use netnode_api::services::{PublishedPort, TargetPort};

use super::{Format, Json, network::option};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Create a service on a network
    #[command(after_help = help::SERVICE_CREATE)]
    Create(Create),
    /// List services
    #[command(alias = "list", after_help = help::SERVICE)]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// List the backends of a service with their host and state
    #[command(after_help = help::SERVICE_PS)]
    Ps {
        /// Service name, ID or ID prefix
        service: String,
        #[command(flatten)]
        format: Format,
    },
    /// Show details of a service and its backends
    #[command(after_help = help::SERVICE)]
    Inspect {
        /// Service name, ID or ID prefix
        service: String,
        /// Show all columns and do not truncate values
        #[arg(long, short, conflicts_with = "json")]
        wide: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Update a service's ports, virtual IP, load balancing or labels
    #[command(after_help = help::SERVICE_UPDATE)]
    Update(Update),
    /// Give a service the ports that stopped processes of this host have used
    #[command(after_help = help::SERVICE_CLAIM)]
    Claim(LocalPorts),
    /// Limit the ports that an upgrade has kept open on all addresses of this host
    #[command(after_help = help::SERVICE_RESTRICT)]
    Restrict(LocalPorts),
    /// Remove services without detaching their endpoints
    #[command(alias = "remove", after_help = help::SERVICE)]
    Rm {
        /// Services to remove (names, IDs or ID prefixes)
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LocalPorts {
    /// Service name, ID or ID prefix
    pub(crate) service: String,
    /// Port number on the host (default: all ports of the service)
    pub(crate) port: Option<u16>,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the new service, which must be unique in the cluster
    pub(crate) name: String,
    /// Network name, ID or ID prefix
    #[arg(long, short)]
    pub(crate) network: String,
    /// Resolve the service name to a virtual IP (`vip`) or to the backends' addresses (`dnsrr`)
    #[arg(long, value_name = "MODE", default_value = "vip")]
    pub(crate) endpoint_mode: String,
    /// Virtual IP to assign (at most one IPv4 and one IPv6 address)
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) vip: Vec<String>,
    /// Publish a port or a port range (TCP by default)
    #[arg(long, short, value_name = PublishedPort::FORM)]
    pub(crate) publish: Vec<PublishedPort>,
    /// Additional DNS name for the service on its network
    #[arg(long, value_name = "NAME")]
    pub(crate) alias: Vec<String>,
    /// Set a label (can be repeated)
    #[arg(long, short, value_name = "NAME[=VALUE]", value_parser = option)]
    pub(crate) label: Vec<(String, String)>,
    /// Prefer backends that run on the same host as the client
    #[arg(long)]
    pub(crate) prefer_local: bool,
    /// Forward published ports to backends on any host (`cluster`) or only on the receiving host (`local`)
    #[arg(long, value_name = "POLICY")]
    pub(crate) external_traffic: Option<String>,
    /// Publish ports only on these hosts, also on public addresses: host labels or `host=NAME`, separated by commas
    #[arg(long, value_name = "HOSTS")]
    pub(crate) publish_on: Option<String>,
    /// Port for HTTP health checks; each host returns 200 while it has ready backends
    #[arg(long, value_name = "PORT")]
    pub(crate) health_port: Option<u16>,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Service name, ID or ID prefix
    pub(crate) service: String,
    /// Resolve the service name to a virtual IP (`vip`) or to the backends' addresses (`dnsrr`)
    #[arg(long, value_name = "MODE")]
    pub(crate) endpoint_mode: Option<String>,
    /// Change the virtual IP
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) vip: Vec<String>,
    /// Publish an additional port or port range
    #[arg(long, value_name = PublishedPort::FORM)]
    pub(crate) publish_add: Vec<PublishedPort>,
    /// Stop publishing this target port, or the range that starts at this target port
    #[arg(long, value_name = "TARGET[/PROTOCOL]")]
    pub(crate) publish_rm: Vec<TargetPort>,
    /// Add or replace a label
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = option)]
    pub(crate) label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "NAME")]
    pub(crate) label_rm: Vec<String>,
    /// Prefer backends that run on the same host as the client
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) prefer_local: Option<bool>,
    /// Forward published ports to backends on any host (`cluster`) or only on the receiving host (`local`)
    #[arg(long, value_name = "POLICY")]
    pub(crate) external_traffic: Option<String>,
    /// Publish ports only on these hosts, as in `service create`; an empty value restores the default
    #[arg(long, value_name = "HOSTS")]
    pub(crate) publish_on: Option<String>,
    /// Port for HTTP health checks (0 to disable); each host returns 200 while it has ready backends
    #[arg(long, value_name = "PORT")]
    pub(crate) health_port: Option<u16>,
    #[command(flatten)]
    pub(crate) json: Json,
}
