//! Converts an endpoint's policy between the API type and the record, and describes the endpoints of any host as
//! subjects of policies.

use std::net::IpAddr;

use netdb::{Name, OwnerState};
use netnode_api::{
    endpoints::Endpoint,
    error::{Code, Problem},
    hosts::Kind,
    policies::EndpointPolicy,
};
use netnode_plan::{
    access::{Identity, Workload, entries, normalise},
    exposure::{OtherNetwork, label_mistake},
    host::{planner::Local, publish::Published},
    learned::Subject,
    records::{Backend, EndpointId, EndpointRecord, NetworkId, PolicyLabels, Record},
    tables::{Holder, Rows, catalog::Catalog},
};
use serde::{Deserialize, Serialize};

use super::Denied;
use crate::observe::journal::is_provisional;

/// The properties of an endpoint, on any host, that matter to policies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: EndpointId,
    pub(crate) network: NetworkId,
    pub(crate) name: Name,
    pub(crate) service: Option<Name>,
    pub(crate) labels: PolicyLabels,
    pub(crate) denied: Denied,
    /// Details of the endpoint's container. `None` if the endpoint belongs to a host instead of a container, or if its
    /// host has not responded.
    #[serde(default)]
    pub(crate) details: Option<Details>,
}

/// The properties of an endpoint's container that only its host knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Details {
    /// Identifies the container on its host.
    pub(crate) sandbox: String,
    pub(crate) is_docker: bool,
    pub(crate) published: Vec<Published>,
    pub(crate) docker_ports: Vec<Published>,
    /// The number of ranges that `docker_ports` leaves out, so that it fits a response to another host.
    pub(crate) omitted_ports: usize,
    /// Whether the host applies ingress rules to all published ports, which release 0.5.0 doesn't.
    pub(crate) covers_ports: bool,
    /// The container's networks that Docker manages.
    pub(crate) other_networks: Vec<OtherNetwork>,
    /// The reason why the host can't enforce the endpoint's rules.
    pub(crate) obstacle: Option<String>,
    /// The error with which the kernel has rejected the endpoint's rules.
    pub(crate) rejection: Option<String>,
}

impl Member {
    /// Returns `None` if another host has sent a malformed endpoint.
    pub(crate) fn new(endpoint: &Endpoint) -> Option<Self> {
        Some(Self {
            id: endpoint.id.parse().ok()?,
            network: endpoint.network.parse().ok()?,
            name: Name::new(&endpoint.name).ok()?,
            service: endpoint.backend.as_ref().and_then(|it| Name::new(&it.service).ok()),
            labels: to_labels(endpoint.policy.clone()),
            denied: Denied::default(),
            details: None,
        })
    }

    pub(crate) fn of_local(id: EndpointId, local: &Local) -> Self {
        Self::of_record(id, &local.record(&[], 0), local.policy.clone())
    }

    pub(crate) fn of_row(rows: &Rows, holder: Holder) -> Option<Self> {
        let labels = rows.labels(holder).cloned().unwrap_or_default();
        Some(Self::of_record(holder.1, rows.endpoint(holder)?.0, labels))
    }

    /// The endpoint that has an address, preferably on a host that is up.
    pub(crate) fn at(rows: &Rows, address: IpAddr) -> Option<Self> {
        let all = rows
            .with_states()
            .filter(|(_, it, _)| it.addresses.iter().any(|it| it.addr() == address));
        Self::of_row(rows, all.min_by_key(|(.., state)| *state == OwnerState::Failed)?.0)
    }

    fn of_record(id: EndpointId, record: &EndpointRecord, labels: PolicyLabels) -> Self {
        let (network, name) = (record.network, record.name.clone());
        let service = record.backend.as_ref().map(|it| it.service.clone());
        Self { id, network, name, service, labels, denied: Denied::default(), details: None }
    }

    pub(crate) fn identity(&self) -> Identity {
        let backend = self.service.clone().map(|service| Backend::new(service, self.name.clone()));
        Identity::new(&self.name, backend.as_ref(), Some(&self.labels))
    }

    pub(crate) fn workload(&self, catalog: &Catalog) -> Workload {
        Workload::new(self.identity(), Some(&self.labels), self.network, catalog)
    }

    /// Returns the name under which policy learning records this endpoint's connections. Replicas with the same labels
    /// share one name. Returns `None` until Docker has reported the container's name.
    pub(crate) fn learned_subject(&self) -> Option<Subject> {
        let PolicyLabels { project, services, .. } = &self.labels;
        let in_project = services
            .iter()
            .filter_map(|it| it.strip_prefix(project.as_deref()?)?.strip_prefix('_'));
        // Use the shortest name, which is the Compose service. The list may also contain the container's own, longer
        // name.
        if let Some(name) = in_project.min_by_key(|it| it.len()) {
            return Some(Subject { project: project.clone(), name: name.to_owned() });
        }
        let service =
            services.first().cloned().or_else(|| Some(self.service.as_ref()?.to_string()));
        let name = service.unwrap_or_else(|| self.name.to_string());
        (!is_provisional(Kind::Endpoint, &name)).then_some(Subject { project: None, name })
    }

    /// Returns the name for this endpoint in policy rules, like [`Self::subject`], but without a network-specific
    /// suffix, so that all endpoints of one container get the same name.
    pub(crate) fn plain_subject(&self) -> String {
        let subject = self.subject();
        let mut declared = self.labels.services.iter().map(|it| it.to_ascii_lowercase());
        declared.find(|it| subject.starts_with(&format!("{it}."))).unwrap_or(subject)
    }

    /// The best name for the endpoint in a rule. The service's name is preferred, because it stays valid when
    /// containers are replaced.
    pub(crate) fn subject(&self) -> String {
        let declared = || self.labels.services.iter().find_map(|it| Name::new(it).ok());
        let service = self.service.clone().or_else(declared);
        service.as_ref().unwrap_or(&self.name).as_str().to_ascii_lowercase()
    }
}

/// Parses the policy of an endpoint, and refuses one that exceeds a limit. With `validate`, invalid rules are rejected.
pub(crate) fn parse_policy(
    policy: EndpointPolicy,
    validate: bool,
) -> Result<PolicyLabels, Problem> {
    let labels = to_labels(policy);
    labels.check().map_err(|error| Problem::new(Code::Invalid, error))?;
    for (direction, list) in labels.lists().filter(|_| validate) {
        for entry in entries(list) {
            normalise(direction, entry).map_err(|error| Problem::new(Code::Invalid, error))?;
        }
    }
    Ok(labels)
}

/// Describes the first invalid rule of a policy.
pub(crate) fn check_rules(policy: &EndpointPolicy) -> Option<String> {
    to_labels(policy.clone()).lists().find_map(|(direction, list)| {
        let error = entries(list).find_map(|entry| normalise(direction, entry).err())?;
        Some(format!("the label netnode.{direction} has an {error}. That rule allows nothing"))
    })
}

/// Describes the first rule that doesn't mean what its author intended, for a container with these published ports.
pub(crate) fn check_intent(policy: &EndpointPolicy, published: &[Published]) -> Option<String> {
    label_mistake(&to_labels(policy.clone()), published)
}

fn to_labels(policy: EndpointPolicy) -> PolicyLabels {
    let EndpointPolicy { project, services, allow, egress, pending } = policy;
    let services = services.into_iter().collect();
    PolicyLabels { project, services, allow, egress, is_pending: pending }
}

pub(crate) fn policy_to_api(labels: &PolicyLabels) -> EndpointPolicy {
    let PolicyLabels { project, services, allow, egress, is_pending } = labels.clone();
    EndpointPolicy {
        project,
        services: services.into_iter().collect(),
        allow,
        egress,
        pending: is_pending,
    }
}
