//! Converts an endpoint's policy between the API type and the record.

use netnode_api::{
    error::{Code, Problem},
    policies::EndpointPolicy,
};
use netnode_plan::{
    access::{entries, normalise},
    records::{PolicyLabels, Record},
};

/// Parses the policy of a new endpoint. With `validate`, invalid rules are rejected.
pub(super) fn parse_policy(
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
pub(super) fn fit_policy(policy: EndpointPolicy) -> PolicyLabels {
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

pub(super) fn policy_to_api(labels: &PolicyLabels) -> EndpointPolicy {
    let PolicyLabels { project, services, allow, egress, is_pending } = labels.clone();
    EndpointPolicy {
        project,
        services: services.into_iter().collect(),
        allow,
        egress,
        pending: is_pending,
    }
}
