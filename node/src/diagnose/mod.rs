//! Finds the causes of connectivity problems. `doctor` examines this host, and `why` examines one connection.

mod advice;
mod connection;
pub(crate) mod differences;
pub(crate) mod doctor;
pub(crate) mod duplicates;
mod endpoint_state;
mod fault;
mod inside;
mod namesakes;
pub(crate) mod placed;
pub(crate) mod port_limits;
mod ports;
mod probe;
mod shared_names;
pub(crate) mod survivors;
mod uplink;
mod way_out;
pub(crate) mod why;

use std::sync::{Arc, atomic::AtomicBool};

use netdb::{MemberInfo, NetDb, NodeId};
use netnode_api::{naming::HostNames, node::Who};
use netnode_docker::{BoundRange, FoundContainer};

pub(crate) use self::doctor::{plugin_warnings::WarningStore, sync::Unsynced};
use self::fault::{Fault, Reason};
use crate::{
    cluster::{contacts::Contacts, machine::Machine},
    devices::Devices,
    discovery::Discovery,
    dns::Dns,
    endpoints::Endpoints,
    networks::Networks,
    policies::Policies,
    runtime::config_file::ConfigFile,
    services::Services,
    wireguard::WireGuard,
};

/// Handles to the daemon's components, which diagnoses examine and API handlers use.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) db: NetDb,
    pub(crate) networks: Networks,
    pub(crate) services: Services,
    pub(crate) endpoints: Endpoints,
    pub(crate) dns: Dns,
    pub(crate) policies: Policies,
    pub(crate) devices: Arc<Devices>,
    pub(crate) wireguard: WireGuard,
    pub(crate) contacts: Contacts,
    pub(crate) machine: Machine,
    pub(crate) config_file: ConfigFile,
    pub(crate) unsynced: Unsynced,
    /// Whether this host has had a default route since the daemon started.
    pub(crate) has_had_default_route: Arc<AtomicBool>,
    /// The Docker plugin's configuration, if the plugin is enabled.
    pub(crate) docker: Option<netnode_docker::Config>,
    /// Present if the Docker plugin is enabled.
    pub(crate) discovery: Option<Discovery>,
    pub(crate) plugin_warnings: WarningStore,
}

impl Context {
    /// The number of a host's endpoints that still answer probes although the host's daemon doesn't respond.
    pub(crate) fn count_survivors(&self, node: NodeId) -> usize {
        let answering = self.networks.tables().answering.borrow();
        answering.iter().filter(|(_, (owner, _))| *owner == node).count()
    }

    /// The ports that Docker publishes for the container of the endpoint with this key.
    pub(crate) fn docker_ports(&self, key: Option<&str>) -> Vec<BoundRange> {
        let (Some(docker), Some(key)) = (&self.docker, key) else { return Vec::new() };
        docker.inventory.read().other_paths(key).0.to_vec()
    }

    /// This host's running Docker containers, with the ports that Docker publishes for them.
    async fn running_containers(&self) -> Vec<FoundContainer> {
        let Some(docker) = &self.docker else { return Vec::new() };
        netnode_docker::running_containers(docker).await
    }
}

/// Joins the first few items into an English list.
fn list(items: impl IntoIterator<Item: ToString>) -> String {
    let names: Vec<_> = items.into_iter().map(|it| it.to_string()).collect();
    crate::cluster::members::short_list(names.into_iter())
}

/// Translates the stored names of the hosts' own endpoints to `@HOST`.
fn host_names(members: &[MemberInfo]) -> HostNames {
    let name = |it: &MemberInfo| it.name.as_ref().map(ToString::to_string);
    HostNames(
        members.iter().map(|it| Who { id: it.member.id.to_string(), name: name(it) }).collect(),
    )
}
