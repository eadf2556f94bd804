//! Reports and logs the cluster's protocol version, and handles requests to finish an upgrade.

use std::{sync::Arc, time::Duration};

use axum::{Json, extract::State};
use netdb::{MemberInfo, MemberState, NetDb, Stopped};
use netnode_api::upgrade::{BehindHost, Upgrade};
use tokio::time::sleep;

use super::{Control, convert, problem::ApiError};
use crate::diagnose::doctor::settings::version_warnings;

/// Interval between checks of the protocol version.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Logs when the cluster switches protocol version, and when a host's release is too old for that version.
pub(crate) async fn watch(db: NetDb) {
    let (mut followed, mut logged) = (None, Vec::new());
    while let Ok(versions) = db.versions().await {
        let agreed = versions.agreed;
        if followed.replace(agreed).is_some_and(|version| version < agreed) {
            tracing::info!(version = agreed, "the cluster switched to a new protocol version");
        }
        let members = if versions.behind.is_empty() {
            Vec::new()
        } else {
            db.members().await.unwrap_or_default()
        };
        let warnings = version_warnings(&versions, &members);
        for warning in warnings.iter().filter(|it| !logged.contains(*it)) {
            tracing::error!("{warning}");
        }
        logged = warnings;
        sleep(CHECK_INTERVAL).await;
    }
}

pub(super) async fn show(State(control): State<Arc<Control>>) -> Result<Json<Upgrade>, ApiError> {
    let members = control.db.members().await?;
    Ok(Json(status(&control.db, &members).await?))
}

pub(super) async fn finish(State(control): State<Arc<Control>>) -> Result<Json<Upgrade>, ApiError> {
    let version = control.db.finish_upgrade().await?;
    tracing::info!(version, "requested a switch to the next protocol version");
    show(State(control)).await
}

pub(super) async fn status(db: &NetDb, members: &[MemberInfo]) -> Result<Upgrade, Stopped> {
    let versions = db.versions().await?;
    let behind = versions.behind.into_iter().map(|(node, speaks)| {
        let info = members.iter().find(|info| info.member.id == node);
        let state = info.map_or(MemberState::Failed, |info| info.state);
        let name = info.and_then(|info| info.name.as_ref()).map(ToString::to_string);
        BehindHost { id: node.to_string(), name, state: convert::member_state(state), speaks }
    });
    Ok(Upgrade {
        protocol: versions.agreed,
        speaks: versions.speaks,
        behind: behind.collect(),
        moves_in_ms: versions.moves_in.map(convert::millis),
    })
}
