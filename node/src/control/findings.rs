//! API handlers for diagnosing this host, and for the warnings that plugins contribute to the diagnosis.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
};
use netnode_api::{
    compose::{CheckNetwork, DockerSetup},
    doctor::{Diagnosis, Finding, PluginWarnings},
};

use super::{
    Control,
    problem::{ApiError, JsonBody},
};
use crate::diagnose::{differences::lost_restrictions, doctor};

pub(super) async fn doctor(
    State(control): State<Arc<Control>>,
) -> Result<Json<Diagnosis>, ApiError> {
    let policies = async { Ok(control.policy_overview().await?.0) };
    Ok(Json(doctor::examine(&control.components, policies).await?))
}

pub(super) async fn list(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Finding>>, ApiError> {
    Ok(Json(doctor::passive_findings(&control.components).await?))
}

pub(super) async fn outages(
    State(control): State<Arc<Control>>,
    Path(network): Path<String>,
) -> Result<Json<Vec<Finding>>, ApiError> {
    Ok(Json(doctor::outages(&control.components, &network).await?))
}

pub(super) async fn docker_setup(State(control): State<Arc<Control>>) -> Json<DockerSetup> {
    Json(doctor::docker::setup(&control.components).await)
}

pub(super) async fn check_network(
    State(control): State<Arc<Control>>,
    JsonBody(network): JsonBody<CheckNetwork>,
) -> Json<Vec<String>> {
    let found = lost_restrictions(&control.components, &[network]).await;
    // `doctor` reports this once a container uses the network.
    if let Some(what) = found.unchecked {
        tracing::warn!("{what}");
    }
    Json(found.lost)
}

pub(super) async fn set_plugin_warnings(
    State(control): State<Arc<Control>>,
    JsonBody(warnings): JsonBody<PluginWarnings>,
) -> Json<PluginWarnings> {
    Json(control.plugin_warnings.set(&warnings))
}
