//! `netdbctl service`: the options that people know from `docker service`.

use clap::{Args, Subcommand};
use netnode_api::services::{PublishedPort, TargetPort};

use super::{Format, Json, network::option};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Create a service on a network
    #[command(after_help = help::SERVICE_CREATE)]
    Create(Create),
    /// All services
    #[command(alias = "list", after_help = help::SERVICE)]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// A service with its backends
    #[command(after_help = help::SERVICE)]
    Inspect {
        /// The service: its name, its id, or the start of that
        service: String,
        /// Every column in full, however wide
        #[arg(long, short, conflicts_with = "json")]
        wide: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Change how a service is reached, and its labels
    #[command(after_help = help::SERVICE_UPDATE)]
    Update(Update),
    /// Remove services; their endpoints stay
    #[command(alias = "remove", after_help = help::SERVICE)]
    Rm {
        /// The services: names, ids, or starts of ids
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Its name, unique in the cluster
    pub(crate) name: String,
    /// The network: its name, its id, or the start of that
    #[arg(long, short)]
    pub(crate) network: String,
    /// How its name resolves: vip, to a virtual address, or dnsrr, to the addresses of its backends
    #[arg(long, value_name = "MODE", default_value = "vip")]
    pub(crate) endpoint_mode: String,
    /// Request a virtual address, at most one of each IP version
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) vip: Vec<String>,
    /// Publish a port or a range of ports; TCP by default
    #[arg(long, short, value_name = PublishedPort::FORM)]
    pub(crate) publish: Vec<PublishedPort>,
    /// A further name on its network
    #[arg(long, value_name = "NAME")]
    pub(crate) alias: Vec<String>,
    /// A label
    #[arg(long, short, value_name = "NAME[=VALUE]", value_parser = option)]
    pub(crate) label: Vec<(String, String)>,
    /// Clients use backends on their own host while there are any
    #[arg(long)]
    pub(crate) prefer_local: bool,
    /// Backends of published ports: `cluster` for all, `local` for those of the host that is asked
    #[arg(long, value_name = "WHICH")]
    pub(crate) external_traffic: Option<String>,
    /// Only hosts with this label open its ports: see `netnode --labels`
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) publish_on: Option<String>,
    /// A port at which each host answers HTTP with 200 while it has ready backends
    #[arg(long, value_name = "PORT")]
    pub(crate) health_port: Option<u16>,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// The service: its name, its id, or the start of that
    pub(crate) service: String,
    /// Change how its name resolves: vip or dnsrr
    #[arg(long, value_name = "MODE")]
    pub(crate) endpoint_mode: Option<String>,
    /// Change its virtual address
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) vip: Vec<String>,
    /// Publish a further port or range of ports
    #[arg(long, value_name = PublishedPort::FORM)]
    pub(crate) publish_add: Vec<PublishedPort>,
    /// No longer publish this port of the backends, or the range that begins with it
    #[arg(long, value_name = "TARGET[/PROTOCOL]")]
    pub(crate) publish_rm: Vec<TargetPort>,
    /// Add or replace a label
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = option)]
    pub(crate) label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "NAME")]
    pub(crate) label_rm: Vec<String>,
    /// Whether clients use backends on their own host while there are any
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) prefer_local: Option<bool>,
    /// Change the backends of published ports: cluster or local
    #[arg(long, value_name = "WHICH")]
    pub(crate) external_traffic: Option<String>,
    /// Only hosts with this label open its ports; empty: all
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) publish_on: Option<String>,
    /// A port at which each host answers HTTP with 200 while it has ready backends; 0: none
    #[arg(long, value_name = "PORT")]
    pub(crate) health_port: Option<u16>,
    #[command(flatten)]
    pub(crate) json: Json,
}
