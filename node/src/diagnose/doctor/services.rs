//! Reports services that have no ready backend.

use netnode_api::{
    doctor::{Cause, Finding},
    values::HealthDetail,
};
use netnode_plan::{
    host::lb::Idle,
    records::ServiceRecord,
    tables::backends::{NodeStatus, Serving},
};

use super::{fault, warning};
use crate::{diagnose::list, services::Services};

/// Maximum number of services reported individually.
const MAX_FINDINGS: usize = 16;

/// Returns a fault for each service whose backends are all unready, and one warning for the services without
/// backends. A paused service gets only a warning, like a stopped service.
pub(crate) async fn examine(services: &Services) -> Vec<Finding> {
    // An error means that the node is stopping.
    let Ok(known) = services.backends(None).await else { return Vec::new() };
    let (mut findings, mut empty) = (Vec::new(), Vec::new());
    for (_, listed) in services.all().iter() {
        let (network, name) = (listed.record.network, &listed.record.name);
        let Some(tally) = known.tally(network, name).filter(|it| it.ready == 0) else { continue };
        match known.of(network, name).unwrap_or_default() {
            [] => empty.push(name.to_string()),
            [only] if tally.uses_last_resort() => {
                findings.push(fault(Cause::Container, describe_last_resort(&listed.record, only)));
            }
            backends => {
                let reasons = list(backends.iter().map(describe));
                let what = format!("service {name} has no ready backend ({reasons})");
                let is_fault = !backends.iter().all(is_paused);
                findings.push(Finding { is_fault, ..fault(Cause::Container, what) });
            }
        }
    }
    findings.sort_by_key(|it| !it.is_fault);
    findings.truncate(MAX_FINDINGS);
    if !empty.is_empty() {
        let subject = if empty.len() == 1 { "service" } else { "services" };
        let what = format!("no backends are attached to {subject} {}", list(empty));
        findings.push(warning(Cause::Container, what));
    }
    findings
}

fn is_paused(it: &Serving) -> bool {
    it.standing != NodeStatus::Failed && it.backend.health_detail() == Some(HealthDetail::Paused)
}

fn describe_last_resort(service: &ServiceRecord, only: &Serving) -> String {
    let ports = if service.ports.is_empty() {
        ""
    } else {
        ", but the service's published ports are closed"
    };
    format!(
        "{}, the only container of service {}, is unhealthy. Other containers can still connect to it{ports}. Run \
         `docker inspect` on its host to see the output of its health check",
        only.name, service.name
    )
}

fn describe(backend: &Serving) -> String {
    let reason = Idle::of(&backend.backend, backend.standing == NodeStatus::Failed);
    reason.map_or(backend.name.to_string(), |reason| format!("{}: {reason}", backend.name))
}
