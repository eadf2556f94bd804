//! Keeps the planner informed of the host's own network configuration.
//!
//! The configuration is read when members, links, addresses or rules change. It is also read periodically,
//! because the kernel sends no notification when a route's MTU changes. Each survey retries the ports that
//! services publish on a specific host address.

use std::{iter, net::IpAddr, sync::Arc, time::Duration};

use netdb::{NetDb, diagnostics::Member};
use netnode_api::doctor::Cause;
use netnode_kernel::HostChanges;
use netnode_plan::{host::tunnels::TunnelPolicy, wireguard::neighbour_inside};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use super::rows::RowPublisher;
use crate::{
    cluster::bursts::MemberChanges,
    dataplane::planning::{Command, PlanningClient, Survey},
    runtime::fallbacks::Fallback,
};

const READ: Fallback = Fallback::retried(Cause::Kernel, "read the host's network configuration");

/// Delay that combines a burst of membership, link or address changes into one survey.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Minimum interval between surveys for link and address changes, which unrelated containers also cause.
const MIN_SURVEY_INTERVAL: Duration = Duration::from_millis(500);

/// Surveys the host until the node stops, and republishes this host's rows when its addresses or MTU change.
pub(super) async fn watch_host(
    db: NetDb,
    planning: PlanningClient,
    rows: Arc<RowPublisher>,
    mut policy: watch::Receiver<TunnelPolicy>,
    interval: Duration,
    mut before: Option<Survey>,
) {
    let Ok(mut members) = MemberChanges::follow(&db).await else { return };
    let changes = HostChanges::new();
    if let Err(error) = &changes {
        tracing::warn!(
            "failed to watch this host's addresses, so changes will be detected with a delay: {error}"
        );
    }
    let mut last_survey = Instant::now();
    loop {
        tokio::select! {
            result = members.next() => match result {
                Ok(()) => sleep(DEBOUNCE).await,
                Err(_) => return,
            },
            () = HostChanges::next_if_available(changes.as_ref().ok()) => {
                sleep(DEBOUNCE).await;
                sleep_until(last_survey + MIN_SURVEY_INTERVAL).await;
            }
            Ok(()) = policy.changed() => {}
            () = sleep_until(last_survey + interval) => {}
        }
        if planning.is_stopped() {
            return;
        }
        last_survey = Instant::now();
        let now = survey(&db, &planning, &rows).await;
        if let (Some(before), Some(now)) = (&before, &now)
            && (before.underlay, &before.policy.further) != (now.underlay, &now.policy.further)
        {
            rows.republish_all().await;
        }
        before = now.or(before);
    }
}

/// Reads the host's configuration and sends it to the planner. Returns once the snapshot reflects the new
/// plan.
pub(super) async fn survey(
    db: &NetDb,
    planning: &PlanningClient,
    rows: &RowPublisher,
) -> Option<Survey> {
    let members = db.members().await.ok()?;
    let me = db.id();
    let own = members.iter().find(|info| info.member.id == me)?.member.addr.ip();
    let others = members.iter().filter(|info| info.member.id != me);
    let (policy, gossip) = (rows.policy(), db.routes().await.ok()?.into_iter());
    let routes = policy.routes(gossip.map(|(node, at)| (node, at.ip())).collect());
    let route_to = |member: &Member| routes.get(&member.id).copied();
    let others = others.map(|info| route_to(&info.member).unwrap_or(info.member.addr.ip()));
    // Include the route into WireGuard, so that containers have the final MTU before another host joins or moves there.
    let inside = iter::once(&own).chain(&policy.further).find_map(|at| neighbour_inside(*at));
    let others: Vec<IpAddr> = others.chain(inside).collect();
    let result = spawn_blocking(move || Survey::read(own, &others)).await.ok()?;
    let survey = Survey { policy, routes, ..READ.check(result)? };
    planning
        .request(|reply| Command::Survey { survey: Box::new(survey.clone()), reply })
        .await
        .ok()?;
    Some(survey)
}
