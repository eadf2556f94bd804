//! API handlers that collect metrics from the daemon's components.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use netnode_api::{endpoints::EndpointState, metrics::Metric};
use netnode_plan::numbers::usage::Level;

use super::{Control, endpoints, problem::ApiError};
use crate::{
    networks::SpaceName,
    observe::metrics::{self, DataPlaneStats, Snapshot},
};

const LEVELS: [Level; 3] = [Level::Enough, Level::Filling, Level::Scarce];
const KINDS: [&str; 3] = ["subnet", "pool", "vni"];

pub(super) async fn metrics(State(control): State<Arc<Control>>) -> Result<Response, ApiError> {
    let text = metrics::text(&snapshot(&control).await?);
    Ok(([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response())
}

pub(super) async fn metrics_json(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Metric>>, ApiError> {
    Ok(Json(metrics::json(&snapshot(&control).await?)))
}

async fn snapshot(control: &Control) -> Result<Snapshot, ApiError> {
    let mut fill: BTreeMap<(&str, Level), usize> = BTreeMap::new();
    for (what, percent) in control.networks.utilisation().await? {
        let kind = match what {
            SpaceName::Subnet { .. } => "subnet",
            SpaceName::Pool(_) => "pool",
            SpaceName::Vni => "vni",
        };
        *fill.entry((kind, Level::of(percent))).or_default() += 1;
    }
    let count = |kind, level| fill.get(&(kind, level)).copied().unwrap_or_default();
    let ranges =
        KINDS.into_iter().flat_map(|kind| LEVELS.map(|level| (kind, level, count(kind, level))));
    let plane = DataPlaneStats {
        dns: control.dns.stats(),
        path_faults: control.endpoints.path_faults(),
        endpoints: count_by_state(control),
        unserved: control.services.count_unavailable().await?,
        ranges: ranges.collect(),
    };
    Ok(Snapshot::ask(&control.db, plane, control.started.elapsed()).await?)
}

/// Counts endpoints by state. Every state is included, so that its gauge returns to 0 when empty.
fn count_by_state(control: &Control) -> [(&'static str, usize); 5] {
    let mut counts = ["ready", "degraded", "pending", "conflict", "error"].map(|name| (name, 0));
    for endpoint in endpoints::all(control) {
        let name = match endpoint.state {
            EndpointState::Ready if endpoint.degraded.is_empty() => "ready",
            EndpointState::Ready => "degraded",
            EndpointState::Pending(_) => "pending",
            EndpointState::Conflict(_) => "conflict",
            EndpointState::Error(_) => "error",
        };
        counts.iter_mut().filter(|(of, _)| *of == name).for_each(|(_, count)| *count += 1);
    }
    counts
}
