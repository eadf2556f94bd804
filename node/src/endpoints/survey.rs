//! State of the host apart from our own links: read when members, links, addresses or rules change, and periodically, since the
//! kernel sends no notice of a changed MTU on a route. Ports that services publish at an address of the host are tried
//! again then.

use std::{collections::BTreeMap, future, net::IpAddr, sync::Arc, time::Duration};

use netdb::{EventsError, Member, NetDb, NodeEvent, NodeId};
use tokio::{
    sync::watch,
    task,
    time::{Instant, sleep, sleep_until},
};

use super::rows::RowPublisher;
use crate::{
    kernel::HostChanges,
    planning::{Command, PlanningClient, Survey},
};

/// Members that join together cause one look, and so do changes of links and addresses.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// The shortest time between two looks because of links and addresses: containers of others bring some.
const SPACING: Duration = Duration::from_millis(500);

/// Looks until the node stops. After a change of address or MTU, this host's rows are published again.
pub(super) async fn keep_surveyed(
    db: NetDb,
    planning: PlanningClient,
    rows: Arc<RowPublisher>,
    mut further: watch::Receiver<Vec<IpAddr>>,
    interval: Duration,
    mut before: Option<Survey>,
) {
    let Ok(mut events) = db.events().await else { return };
    let changes = HostChanges::new();
    if let Err(error) = &changes {
        tracing::warn!(
            "failed to watch this host's addresses, so changes will be detected with a delay: {error}"
        );
    }
    let mut looked = Instant::now();
    loop {
        tokio::select! {
            event = events.next() => match event {
                Err(EventsError::Stopped(_)) => return,
                Ok(NodeEvent::Member { .. }) | Err(EventsError::Missed(_)) => {
                    sleep(DEBOUNCE).await;
                }
                Ok(_) => continue,
            },
            () = changed(changes.as_ref().ok()) => {
                sleep(DEBOUNCE).await;
                sleep_until(looked + SPACING).await;
            }
            Ok(()) = further.changed() => {}
            () = sleep_until(looked + interval) => {}
        }
        if planning.is_stopped() {
            return;
        }
        looked = Instant::now();
        let now = survey(&db, &planning, &rows).await;
        if let (Some(before), Some(now)) = (&before, &now)
            && (before.underlay, &before.further) != (now.underlay, &now.further)
        {
            rows.say_again().await;
        }
        before = now.or(before);
    }
}

/// Looks, and tells the planner. Returns when the new plan is shown.
pub(super) async fn survey(
    db: &NetDb,
    planning: &PlanningClient,
    rows: &RowPublisher,
) -> Option<Survey> {
    let members = db.members().await.ok()?;
    let me = db.id();
    let own = members.iter().find(|info| info.member.id == me)?.member.addr.ip();
    let others = members.iter().filter(|info| info.member.id != me);
    let routes = db.routes().await.ok()?;
    let routes: BTreeMap<NodeId, IpAddr> =
        routes.into_iter().map(|(node, at)| (node, at.ip())).collect();
    let answers = |member: &Member| routes.get(&member.id).copied();
    let others: Vec<IpAddr> =
        others.map(|info| answers(&info.member).unwrap_or(info.member.addr.ip())).collect();
    let looked = task::spawn_blocking(move || Survey::read(own, &others)).await.ok()?;
    let survey = match looked {
        Ok(survey) => Survey { routes, further: rows.further_addresses(), ..survey },
        Err(error) => {
            tracing::debug!("failed to read the host's network configuration: {error}");
            return None;
        }
    };
    planning.request(|shown| Command::Survey { survey: survey.clone(), shown }).await.ok()?;
    Some(survey)
}

/// Waits for a change of links or addresses; for ever if the kernel doesn't tell.
async fn changed(changes: Option<&HostChanges>) {
    match changes {
        Some(changes) if changes.next().await.is_ok() => {}
        _ => future::pending().await,
    }
}
