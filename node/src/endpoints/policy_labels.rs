//! Converts an endpoint's policy between the API type and the record, and describes the endpoints of any host as
//! subjects of policies.

use netdb::Name;
use netnode_api::{
    endpoints::Endpoint,
    error::{Code, Problem},
    policies::EndpointPolicy,
};
use netnode_plan::{
    access::{Identity, Workload, entries, normalise},
    records::{Backend, EndpointId, NetworkId, PolicyLabels, Record},
    tables::catalog::Catalog,
};
use serde::{Deserialize, Serialize};

use super::Denied;

/// The properties of an endpoint, on any host, that matter to policies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: EndpointId,
    pub(crate) network: NetworkId,
    pub(crate) name: Name,
    pub(crate) service: Option<Name>,
    pub(crate) labels: PolicyLabels,
    pub(crate) denied: Denied,
}

impl Member {
    /// Returns `None` if another host has sent a malformed endpoint.
    pub(crate) fn new(endpoint: &Endpoint) -> Option<Self> {
        Some(Self {
            id: endpoint.id.parse().ok()?,
            network: endpoint.network.parse().ok()?,
            name: Name::new(&endpoint.name).ok()?,
            service: endpoint.backend.as_ref().and_then(|it| Name::new(&it.service).ok()),
            labels: fit_policy(endpoint.policy.clone()),
            denied: Denied::default(),
        })
    }

    pub(crate) fn workload(&self, catalog: &Catalog) -> Workload {
        let backend = self.service.clone().map(|service| Backend::new(service, self.name.clone()));
        let identity = Identity::new(&self.name, backend.as_ref(), Some(&self.labels));
        Workload::new(identity, Some(&self.labels), self.network, catalog)
    }

    /// The best name for the endpoint in a rule. A service outlasts its containers.
    pub(crate) fn subject(&self) -> String {
        let declared = || self.labels.services.iter().find_map(|it| Name::new(it).ok());
        let service = self.service.clone().or_else(declared);
        service.as_ref().unwrap_or(&self.name).as_str().to_ascii_lowercase()
    }
}

/// Parses the policy of a new endpoint. With `validate`, invalid rules are rejected.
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

/// Converts the policy of a running container. This never fails, because an error would leave the container open.
pub(crate) fn fit_policy(policy: EndpointPolicy) -> PolicyLabels {
    let mut labels = to_labels(policy);
    labels.truncate();
    labels
}

/// Describes the first invalid rule of a policy.
pub(crate) fn check_rules(policy: &EndpointPolicy) -> Option<String> {
    to_labels(policy.clone()).lists().find_map(|(direction, list)| {
        let error = entries(list).find_map(|entry| normalise(direction, entry).err())?;
        Some(format!("the label netnode.{direction} has an {error}. That rule allows nothing"))
    })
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
