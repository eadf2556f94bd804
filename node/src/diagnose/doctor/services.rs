//! Reports services that have no ready backend.

use netnode_api::doctor::{Cause, Finding};
use netnode_plan::{
    host::lb::Idle,
    tables::backends::{NodeStatus, Serving},
};

use super::{fault, warning};
use crate::{diagnose::list, services::Services};

/// Maximum number of services reported individually.
const MAX_FINDINGS: usize = 16;

/// Returns a fault for each service whose backends are all unready, and one warning for the services without
/// backends.
pub(crate) async fn examine(services: &Services) -> Vec<Finding> {
    // An error means that the node is stopping.
    let Ok(known) = services.backends(None).await else { return Vec::new() };
    let (mut findings, mut empty) = (Vec::new(), Vec::new());
    for (_, listed) in services.all().iter() {
        let (network, name) = (listed.record.network, &listed.record.name);
        if known.tally(network, name).is_none_or(|tally| tally.ready > 0) {
            continue;
        }
        match known.of(network, name).unwrap_or_default() {
            [] => empty.push(name.to_string()),
            backends => {
                let reasons = list(backends.iter().map(describe));
                let what = format!("service {name} has no ready backend ({reasons})");
                findings.push(fault(Cause::Container, what));
            }
        }
    }
    findings.truncate(MAX_FINDINGS);
    if !empty.is_empty() {
        let subject = if empty.len() == 1 { "service" } else { "services" };
        let what = format!("no backends are attached to {subject} {}", list(empty));
        findings.push(warning(Cause::Container, what));
    }
    findings
}

fn describe(backend: &Serving) -> String {
    let reason = Idle::of(&backend.backend, backend.standing == NodeStatus::Failed);
    reason.map_or(backend.name.to_string(), |reason| format!("{}: {reason}", backend.name))
}
