//! Shows and changes the state of a service's ports on this host only.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
};
use netnode_api::{
    error::{Code, Problem},
    hosts::Action,
    services::{ClosedPort, LimitedPort, SelectPorts, Service},
};
use netnode_plan::{host::publish::Published, records::ServiceRecord};

use super::{
    Control,
    problem::{ApiError, JsonBody},
    services::respond_to_change,
};
use crate::{
    dataplane::planning::{Command, EndpointsSnapshot},
    diagnose::port_limits,
};

pub(super) async fn claim(
    State(control): State<Arc<Control>>,
    Path(text): Path<String>,
    JsonBody(wanted): JsonBody<SelectPorts>,
) -> Result<Json<Service>, ApiError> {
    let (id, listed) = control.services.find(&text)?;
    let (ports, planning) = (select(&listed.record, &wanted)?, &control.endpoints.planning);
    planning.request(|reply| Command::ClaimPorts { ports: ports.clone(), reply }).await?;
    let shown = planning.snapshot();
    if let Some(used) =
        shown.process_ports.iter().find(|own| ports.iter().any(|it| it.clashes(own)))
    {
        let message = format!("a process of this host still listens on port {}", used.front.port);
        return Err(Problem::new(Code::Conflict, message)
            .with_hint("stop that process first")
            .into());
    }
    respond_to_change(&control, Ok((id, listed)), Action::Changed, "ports claimed").await
}

pub(super) async fn restrict(
    State(control): State<Arc<Control>>,
    Path(text): Path<String>,
    JsonBody(wanted): JsonBody<SelectPorts>,
) -> Result<Json<Service>, ApiError> {
    let (id, listed) = control.services.find(&text)?;
    select(&listed.record, &wanted)?;
    let saved = control.endpoints.port_rules.restrict(&listed.record.name, wanted.port).await;
    saved.map_err(|error| {
        let message = format!("the ports are restricted only until netnode restarts: {error}");
        Problem::new(Code::Internal, message).with_hint("check the disk, and repeat the command")
    })?;
    control.endpoints.planning.request(Command::Plan).await?;
    respond_to_change(&control, Ok((id, listed)), Action::Changed, "ports restricted").await
}

/// The ports that are closed on this host without a conflict.
pub(super) fn closed_on_purpose(
    shown: &EndpointsSnapshot,
    record: &ServiceRecord,
) -> Vec<ClosedPort> {
    let mut closed = Vec::new();
    for port in &record.ports {
        let is_elsewhere = shown.mesh.elsewhere.contains(port);
        let why = match &record.publish_on {
            Some(hosts) if is_elsewhere => {
                format!("the service is published only on hosts with label {hosts}")
            }
            _ if is_elsewhere || shown.mesh.absent.contains(port) => {
                "the port is bound to an address that this host does not have".to_owned()
            }
            _ => continue,
        };
        closed.push(ClosedPort { port: port.to_string(), why });
    }
    closed
}

pub(super) fn limited(shown: &EndpointsSnapshot, record: &ServiceRecord) -> Vec<LimitedPort> {
    let limits = shown.mesh.limits.iter().filter(|it| it.service == record.name);
    let limited = limits.map(|it| LimitedPort {
        port: it.port.to_string(),
        why: format!("{}. {}", port_limits::describe(it), port_limits::remedy(it)),
        is_in_effect: port_limits::is_in_effect(it, shown),
    });
    limited.collect()
}

fn select(record: &ServiceRecord, wanted: &SelectPorts) -> Result<Vec<Published>, Problem> {
    let all = record.ports.iter().map(|it| Published::from(*it));
    let Some(port) = wanted.port else { return Ok(all.collect()) };
    let found: Vec<_> = all.filter_map(|it| it.single(port)).collect();
    if found.is_empty() {
        let message = format!("service {} doesn't publish port {port}", record.name);
        return Err(Problem::new(Code::NotFound, message).with_hint("specify the port on the host"));
    }
    Ok(found)
}
