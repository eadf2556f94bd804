//! API handler for `netnode join` on an existing member, which supplies the current addresses of other hosts.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Json, extract::State};
use netdb::{JoinError, NetDb, NodeId, RejoinError, Stopped};
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    node::{Rejoin, Rejoined},
};
use netnode_plan::wireguard::is_inside;

use super::{
    Control,
    problem::{ApiError, JsonBody},
};
use crate::{
    Failure, cluster::contacts, diagnose::doctor::reach::unresponsive_members,
    runtime::timers::Retry,
};

/// How long to wait for the contacted member to respond over gossip.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between attempts to reach the member.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) async fn rejoin(
    State(control): State<Arc<Control>>,
    JsonBody(Rejoin { token, peers, .. }): JsonBody<Rejoin>,
) -> Result<Json<Rejoined>, ApiError> {
    control.refuse_while_held()?;
    let rejoiner = control.db.rejoiner(&token).map_err(|error| rejoin_error(error.into()))?;
    let resolved = contacts::resolve_all(&peers).await;
    let (given, warnings) =
        resolved.map_err(|failure| failure_to_problem(Code::Invalid, failure))?;
    let addresses: Vec<SocketAddr> = given.iter().flat_map(|(_, of)| of).copied().collect();
    let member = rejoiner.join(&addresses).await.map_err(rejoin_error)?;
    let mut answer = Rejoined::default();
    answer.warnings = warnings;
    control.wireguard.rejoin(&rejoiner, &given).await;
    if let Err(error) = control.contacts.remember(peers).await {
        answer.warnings.push(format!("failed to save the addresses of the other hosts: {error}"));
    }
    answer.is_connected = is_connected(&control.db, member).await?;
    let name = control.db.name_of(member).await?;
    answer.member = name.map_or_else(|| member.to_string(), |name| name.to_string());
    let subject = (Kind::Host, answer.member.as_str(), None);
    control.record_event(subject, Action::Other, "contacted by netnode join").await;
    Ok(Json(answer))
}

/// Waits until `member` responds to requests and its name is known. Returns false on timeout.
async fn is_connected(db: &NetDb, member: NodeId) -> Result<bool, Stopped> {
    let mut retry = Retry::every(CONNECT_RETRY_DELAY).within(CONNECT_TIMEOUT);
    while retry.next().await {
        if unresponsive_members(db, [member].into_iter()).await.is_empty()
            && db.name_of(member).await?.is_some()
        {
            return Ok(true);
        }
        // If the member is reached through WireGuard, contact it explicitly. The tunnel comes up only after the join,
        // and gossip would take a long time to retry a member that it considers failed.
        let known = db.members().await?.into_iter().find(|info| info.member.id == member);
        if let Some(info) = known.filter(|info| is_inside(info.member.addr.ip())) {
            db.search(info.member.addr).await?;
        }
    }
    Ok(false)
}

fn rejoin_error(error: RejoinError) -> ApiError {
    let problem = match error {
        RejoinError::Join(error @ JoinError::AlreadyMember(_)) => {
            Problem::new(Code::Conflict, error)
                .with_hint("run `netdbctl leave` on this host, then run this command again")
        }
        RejoinError::Join(error @ JoinError::NotAdmitted(_)) => {
            failure_to_problem(Code::Unreachable, error.into())
        }
        RejoinError::Join(error) => failure_to_problem(Code::Invalid, error.into()),
        RejoinError::Stopped(stopped) => return stopped.into(),
        error => Problem::new(Code::Invalid, error),
    };
    problem.into()
}

fn failure_to_problem(code: Code, Failure { message, hint, .. }: Failure) -> Problem {
    Problem { hint, ..Problem::new(code, message) }
}
