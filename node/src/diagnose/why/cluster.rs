//! A snapshot of the cluster's hosts, networks, containers and services, taken at the start of the checks, and the
//! handles with which the checks probe them.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use netdb::{MemberInfo, MemberState, Name, NodeId, Stopped};
use netnode_api::{
    compose::{PlacedServices, Projects},
    endpoints::{Endpoint, EndpointState},
    hosts::{AllEndpoints, HostEndpoint},
    values::{CONTAINER_NAMES_LABEL, OTHER_NAMES_LABEL},
};
use netnode_docker::{FoundContainer, Usages};
use netnode_plan::{
    records::{Backend, BackendState, Health, INGRESS, NetworkId, NetworkRecord, ServiceRecord},
    tables::catalog::Catalog,
};
use serde::de::DeserializeOwned;

use super::{
    remote::{self, RemoteCheck},
    run_probe,
};
use crate::{
    cluster::members::{host_list, host_name, host_name_in},
    diagnose::{
        Context,
        doctor::docker::usages,
        host_names,
        namesakes::{self, Namesakes},
        placed,
        survivors::hosts::{self, Absence, Absences, RESTART_COMMAND},
    },
};

pub(super) struct Cluster {
    pub(super) context: Context,
    pub(super) own: NodeId,
    pub(super) members: Vec<MemberInfo>,
    pub(super) absences: Absences,
    pub(super) catalog: Arc<Catalog>,
    pub(super) namesakes: Vec<Namesakes>,
    pub(super) containers: Vec<Container>,
    pub(super) services: Vec<ServiceRecord>,
    /// The hosts that have running or stopped Docker containers of each service.
    pub(super) usages: Usages,
    pub(super) projects: Projects,
    pub(super) placed: PlacedServices,
}

/// One endpoint of a container, and the node that hosts it.
pub(super) struct Container {
    pub(super) node: NodeId,
    pub(super) endpoint: Endpoint,
}

impl Cluster {
    pub(super) async fn read(context: &Context, all: AllEndpoints) -> Result<Self, Stopped> {
        let all = all.endpoints.into_iter();
        let all = all.filter(|it| it.endpoint.network_name.as_deref() != Some(INGRESS));
        let container = |HostEndpoint { host, endpoint }| {
            Some(Container { node: host.id.parse().ok()?, endpoint })
        };
        let mut members = context.db.members().await?;
        let absences = hosts::absences(context, &members).await?;
        // After a restart of this host, the list of members lacks the names of the hosts that are down.
        let mut names: BTreeMap<_, _> = context.db.admitted().await?.into_iter().collect();
        names.extend(absences.iter().map(|(node, (name, _))| (*node, name.clone())));
        for info in members.iter_mut().filter(|it| it.name.is_none()) {
            info.name = names.remove(&info.member.id);
        }
        let projects = placed::read(context).await?;
        Ok(Self {
            placed: projects.placed_services(),
            projects,
            context: context.clone(),
            own: context.db.id(),
            absences,
            members,
            namesakes: namesakes::list(context).await?,
            catalog: context.networks.catalog(),
            containers: all.filter_map(container).collect(),
            services: context.services.all().iter().map(|(_, it)| it.record.clone()).collect(),
            usages: usages(&context.db, None).await?,
        })
    }

    /// Runs a probe on any host, including this host. Returns `None` if the host has no result or doesn't respond.
    pub(super) async fn probe_on<T: DeserializeOwned>(
        &self,
        node: NodeId,
        probe: RemoteCheck,
    ) -> Option<T> {
        if node == self.own {
            return serde_json::from_value(run_probe(&self.context, node, probe).await?).ok();
        }
        remote::ask(&self.context.db, node, probe).await.ok()
    }

    pub(super) fn network(&self, id: NetworkId) -> Option<&NetworkRecord> {
        self.catalog.get(id).map(|it| &it.record)
    }

    pub(super) fn member(&self, node: NodeId) -> Option<&MemberInfo> {
        self.members.iter().find(|info| info.member.id == node)
    }

    /// Formats a node as "host NAME".
    pub(super) fn host(&self, node: NodeId) -> String {
        format!("host {}", host_name_in(&self.members, node))
    }

    /// Formats this host as "host NAME".
    pub(super) fn here(&self) -> String {
        self.host(self.own)
    }

    /// Whether a host has failed, and none of its containers answers.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.member(node)
            .is_none_or(|it| matches!(it.state, MemberState::Failed | MemberState::Left))
            && self.context.count_survivors(node) == 0
    }

    /// Advice for a container that is not found, if a host is down or runs without netnode, and so can't announce its
    /// containers.
    pub(super) fn absent_host_advice(&self) -> Option<String> {
        let mut absences = self.absences.values();
        if let Some((name, _)) = absences.find(|(_, it)| matches!(it, Absence::NoDaemon)) {
            return Some(format!(
                "The container may be on host {name}, where netnode is not running. Run `{RESTART_COMMAND}` there."
            ));
        }
        let is_absent = |node| self.is_down(node) || self.absences.contains_key(&node);
        let down: Vec<_> = self.members.iter().filter(|it| is_absent(it.member.id)).collect();
        let hosts = host_list(down.iter().copied().map(host_name));
        (!down.is_empty()).then(|| format!("The container may be on a host that is down: {hosts}."))
    }

    /// Returns the other live members.
    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> {
        let alive = self.members.iter().filter(|info| info.state == MemberState::Alive);
        alive.map(|info| info.member.id).filter(|node| *node != self.own)
    }

    /// The member with this name or address, preferably one that is up.
    pub(super) fn find_host(&self, text: &str) -> Option<NodeId> {
        let named = self.members.iter().filter(|info| {
            info.name.as_ref().is_some_and(|name| name.as_str().eq_ignore_ascii_case(text))
                || text.parse() == Ok(self.context.wireguard.shown_address(&info.member).ip())
        });
        named.map(|info| info.member.id).min_by_key(|node| self.is_down(*node))
    }

    pub(super) fn backends(&self, service: &ServiceRecord) -> Vec<&Container> {
        let network = service.network.to_string();
        let serves = |it: &&Container| it.service() == Some(service.name.as_str());
        self.containers.iter().filter(|it| it.endpoint.network == network).filter(serves).collect()
    }

    /// Shows a host's stored name as `@HOST`, in an endpoint's name or in a rule.
    pub(super) fn show(&self, text: &str) -> String {
        host_names(&self.members).show(text)
    }

    /// Returns the container's name, qualified by its host if the name is ambiguous.
    pub(super) fn label(&self, container: &Container) -> String {
        let name = &container.endpoint.name;
        let has_twin =
            self.containers.iter().any(|it| it.endpoint.name == *name && it.node != container.node);
        if has_twin { self.describe(container) } else { self.show(name) }
    }

    /// Formats a container as "CONTAINER on host NAME".
    pub(super) fn describe(&self, container: &Container) -> String {
        format!("{} on {}", self.show(&container.endpoint.name), self.host(container.node))
    }
}

impl Container {
    /// Whether this is an endpoint of the Docker container. Their names can differ, so only the key links them.
    pub(super) fn belongs_to(&self, found: &FoundContainer) -> bool {
        found.endpoints.values().any(|key| self.endpoint.key.as_ref() == Some(key))
    }

    /// The reason why the endpoint doesn't work.
    pub(super) fn fault(&self) -> Option<&str> {
        let (EndpointState::Error(why) | EndpointState::Conflict(why)) = &self.endpoint.state
        else {
            return None;
        };
        (!self.endpoint.works).then_some(why)
    }

    pub(super) fn service(&self) -> Option<&str> {
        self.endpoint.backend.as_ref().map(|backend| backend.service.as_str())
    }

    /// Returns the backend as the load balancer sees it. An unknown health or state counts as not ready.
    pub(super) fn backend(&self) -> Option<Backend> {
        let backend = self.endpoint.backend.as_ref()?;
        Some(Backend {
            service: Name::new(&backend.service).ok()?,
            task: Name::new(&backend.task).ok()?,
            weight: backend.weight,
            health: backend.health().unwrap_or(Health::Unhealthy),
            state: backend.state().unwrap_or(BackendState::Disabled),
        })
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.endpoint.names().any(|own| own.eq_ignore_ascii_case(name))
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.endpoint.addresses().map(|net| net.addr())
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses().any(|own| own == address)
    }

    pub(super) fn network(&self) -> &str {
        self.endpoint.network_name.as_deref().unwrap_or(&self.endpoint.network)
    }
}

/// The names of a service in DNS.
pub(super) fn service_names(service: &ServiceRecord) -> impl Iterator<Item = &str> {
    let lists = [CONTAINER_NAMES_LABEL, OTHER_NAMES_LABEL].map(|it| service.labels.get(it));
    let of_containers = lists.into_iter().flatten().flat_map(|it| it.split_terminator(','));
    [service.name.as_str()].into_iter().chain(service.aliases()).chain(of_containers)
}

pub(super) fn service_has_name(service: &ServiceRecord, name: &str) -> bool {
    service_names(service).any(|own| own.eq_ignore_ascii_case(name))
}
