//! Reports placed services that don't run, and other services that have no ready backend.

use std::collections::BTreeSet;

use netdb::Stopped;
use netnode_api::{
    compose::{PlacedServices, RunState, Severity},
    doctor::{Cause, Finding},
    values::HealthDetail,
};
use netnode_docker::listed_as;
use netnode_plan::{
    host::lb::Idle,
    records::ServiceRecord,
    tables::backends::{NodeStatus, Serving},
};

use super::{fault, limit, warning};
use crate::{
    diagnose::{Context, list, placed},
    services::Services,
};

/// Maximum number of services reported individually.
const MAX_FINDINGS: usize = 16;

pub(super) async fn examine(context: &Context) -> Result<Vec<Finding>, Stopped> {
    let placed = placed::read(context).await?.placed_services();
    let mut findings = of_placement(&placed);
    // A placed service is reported with its host, or has no reason to run.
    let explained = placed.services.iter().filter(|it| {
        it.state != RunState::Unknown && (it.running == 0 || it.severity != Severity::Ok)
    });
    let explained = explained.map(|it| placed::service_name(&it.project, &it.service)).collect();
    findings.extend(of_backends(&context.services, &explained).await);
    Ok(findings)
}

/// An orderly shutdown is only a note, so that it doesn't change the exit code of `doctor`.
fn of_placement(placed: &PlacedServices) -> Vec<Finding> {
    let all = placed.problems.iter().map(|it| Finding {
        is_fault: it.severity == Severity::Fault,
        ..fault(Cause::Container, it.told())
    });
    let mut findings = all.collect();
    limit(&mut findings, MAX_FINDINGS, |more| {
        let what = format!("placed services have {more} more problems; run `netdbctl compose ps`");
        warning(Cause::Container, what)
    });
    findings
}

/// Returns a fault for each service whose backends are all unready, and one warning for the services without
/// backends. A paused service gets only a warning, like a stopped service.
async fn of_backends(services: &Services, explained: &BTreeSet<String>) -> Vec<Finding> {
    // An error means that the node is stopping.
    let Ok(known) = services.backends(None).await else { return Vec::new() };
    let (mut findings, mut empty) = (Vec::new(), Vec::new());
    for (_, listed) in services.all().iter() {
        let (network, name) = (listed.record.network, &listed.record.name);
        if explained.contains(&listed_as(name.as_str(), &listed.record.labels).to_ascii_lowercase())
        {
            continue;
        }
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
