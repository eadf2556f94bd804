//! The command line of `netnode kubernetes`. The manifest sets the options through environment variables.

use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;

#[derive(Args, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "flags of the command line")]
pub(crate) struct Options {
    /// Name of this node in Kubernetes
    #[arg(long, env = "NODE_NAME", value_name = "NAME")]
    pub(super) node_name: String,
    /// Name of the pod network
    #[arg(long, env = "POD_NETWORK", value_name = "NAME", default_value = "pods")]
    pub(super) pod_network: String,
    /// Subnets of the pod network, separated by commas
    #[arg(long, env = "POD_SUBNETS", value_name = "SUBNETS")]
    #[arg(value_delimiter = ',', default_value = "10.244.0.0/16")]
    pub(super) pod_subnets: Vec<IpNet>,
    /// Additional driver options of the pod network, separated by commas
    #[arg(long = "pod-network-options", env = "POD_NETWORK_OPTIONS", value_name = "KEY=VALUE")]
    #[arg(value_delimiter = ',', value_parser = key_value)]
    pub(super) driver_settings: Vec<(String, String)>,
    /// Never create a cluster, because these hosts already have one
    #[arg(long, env = "EXISTING_HOSTS", value_name = "HOSTS")]
    pub(super) existing_hosts: Option<String>,
    /// Create the cluster without encryption
    #[arg(long, env = "NO_ENCRYPTION")]
    pub(super) no_encryption: bool,
    /// Remove netnode's network configuration, plugin, keys and tables from this node
    #[arg(long, env = "UNINSTALL")]
    pub(super) uninstall: bool,
    /// Only check whether this pod is ready
    #[arg(long)]
    pub(crate) check: bool,
    /// Only check that the daemon responds, if it is running
    #[arg(long, conflicts_with = "check")]
    pub(crate) check_daemon: bool,
    /// Root directory of the container, for running the command outside a container
    #[arg(long, hide = true, default_value = "/")]
    pub(crate) root: PathBuf,
}

fn key_value(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, for example mtu=1400")?;
    Ok((key.to_owned(), value.to_owned()))
}
