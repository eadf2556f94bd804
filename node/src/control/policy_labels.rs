//! Converts an endpoint's policy between the API type and the record.

use netnode_api::{
    error::{Code, Problem},
    policies::EndpointPolicy,
};
use netnode_plan::records::{PolicyLabels, Record};

pub(super) fn parse_policy(policy: EndpointPolicy) -> Result<PolicyLabels, Problem> {
    let EndpointPolicy { project, services, allow, egress, pending } = policy;
    let services = services.into_iter().collect();
    let labels = PolicyLabels { project, services, allow, egress, is_pending: pending };
    labels.check().map_err(|error| Problem::new(Code::Invalid, error))?;
    Ok(labels)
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
