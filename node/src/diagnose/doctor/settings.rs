//! Reports an invalid configuration file, unsafe settings, an exhausted cluster key, and hosts whose release is too old.

use netdb::{KeysInfo, MemberInfo, NodeId, Stopped, VersionsInfo};
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::unprivileged_ports;
use netnode_plan::host::firewall::SOURCE_PORTS;

use super::{Inputs, fault, warning};
use crate::{
    cluster::members::host_name_in, diagnose::Context, endpoints::Endpoint, runtime::tasks,
};

pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let db = &inputs.context.db;
    let mut all = Vec::from_iter(max_epoch_warning(&db.keys().await?));
    all.extend(tunnel_spoofing_warning(inputs.context));
    all.extend(version_warnings(&db.versions().await?, &inputs.members));
    Ok(all.into_iter().map(|what| warning(Cause::Setting, what)).collect())
}

/// Reports a configuration file that wouldn't load, or that the daemon had to replace with its copy.
pub(super) async fn check_file(context: &Context) -> Option<Finding> {
    let file = context.config_file.clone();
    Some(fault(Cause::Setting, tasks::blocking(move || file.fault()).await?))
}

/// Warns if unprivileged users can bind the tunnels' source ports, which would let them inject frames.
fn tunnel_spoofing_warning(context: &Context) -> Option<String> {
    let first = unprivileged_ports().filter(|first| *first <= u32::from(SOURCE_PORTS.1))?;
    let catalog = context.networks.catalog();
    let is_overlay = |endpoint: &Endpoint| {
        catalog.get(endpoint.local.network).is_some_and(|on| on.record.driver.is_tunnelled())
    };
    context.endpoints.list().iter().any(is_overlay).then(|| {
        format!(
            "unprivileged users on this host can inject packets into overlay networks, because \
             net.ipv4.ip_unprivileged_port_start is {first}; set it to 1024"
        )
    })
}

/// Warns if the cluster's primary key has the highest possible epoch (rotation counter). Only a forged key can have
/// that value, and current releases reject such keys.
fn max_epoch_warning(keys: &KeysInfo) -> Option<String> {
    let is_last = keys.keys.iter().any(|key| key.primary && key.epoch == u64::MAX);
    is_last.then(|| {
        "the cluster key can no longer be rotated, because a forged key with the highest possible \
         epoch is in use; to recover, create a new cluster"
            .to_owned()
    })
}

/// Returns a warning for each host that does not support the cluster's protocol version.
pub(crate) fn version_warnings(versions: &VersionsInfo, members: &[MemberInfo]) -> Vec<String> {
    let (protocol, speaks) = (versions.agreed, versions.speaks);
    if speaks < protocol {
        return vec![format!(
            "this host is cut off from the cluster: it supports protocol versions up to {speaks}, but the cluster \
             uses version {protocol}. Upgrade netnode on this host"
        )];
    }
    let cut_off = |(node, used): &(NodeId, u8)| {
        let name = host_name_in(members, *node);
        format!(
            "host {name} is cut off from the cluster: its release uses protocol version {used}, but the cluster \
             requires version {protocol}. Upgrade netnode on {name}"
        )
    };
    versions.behind.iter().filter(|(_, used)| *used < protocol).map(cut_off).collect()
}
