//! State of the host apart from our own links: read when members, links, addresses or rules change, and periodically, since the
//! kernel sends no notice of a changed MTU on a route. Ports that services publish at an address of the host are tried
//! again then.

use std::{
    collections::{BTreeMap, BTreeSet},
    future,
    net::IpAddr,
    time::Duration,
};

use netdb::{EventsError, Member, NodeEvent, NodeId};
use netnode_plan::records::NetworkId;
use tokio::{
    sync::oneshot,
    task,
    time::{Instant, sleep, sleep_until},
};

use super::Endpoints;
use crate::{
    kernel::HostChanges,
    planning::{Command, Survey},
};

/// Members that join together cause one look, and so do changes of links and addresses.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// The shortest time between two looks because of links and addresses: containers of others bring some.
const SPACING: Duration = Duration::from_millis(500);

impl Endpoints {
    /// Looks until the node stops. After a change of address or MTU, this host's rows are published again.
    pub(super) async fn keep_surveyed(self, mut before: Option<Survey>) {
        let Ok(mut events) = self.db.events().await else { return };
        let changes = HostChanges::new();
        if let Err(error) = &changes {
            tracing::warn!(
                "failed to watch this host's addresses, so changes will be detected with a delay: {error}"
            );
        }
        let mut looked = Instant::now();
        let mut further = self.further.clone();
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
                () = sleep_until(looked + self.timings.survey_period) => {}
            }
            if self.commands.is_closed() {
                return;
            }
            looked = Instant::now();
            let now = self.survey().await;
            if let (Some(before), Some(now)) = (&before, &now)
                && (before.underlay, &before.further) != (now.underlay, &now.further)
            {
                self.say_again().await;
            }
            before = now.or(before);
        }
    }

    /// Looks, and tells the planner. Returns when the new plan is shown.
    pub(super) async fn survey(&self) -> Option<Survey> {
        let members = self.db.members().await.ok()?;
        let me = self.db.id();
        let own = members.iter().find(|info| info.member.id == me)?.member.addr.ip();
        let others = members.iter().filter(|info| info.member.id != me);
        let routes = self.db.routes().await.ok()?;
        let routes: BTreeMap<NodeId, IpAddr> =
            routes.into_iter().map(|(node, at)| (node, at.ip())).collect();
        let answers = |member: &Member| routes.get(&member.id).copied();
        let others: Vec<IpAddr> =
            others.map(|info| answers(&info.member).unwrap_or(info.member.addr.ip())).collect();
        let looked = task::spawn_blocking(move || Survey::read(own, &others)).await.ok()?;
        let survey = match looked {
            Ok(survey) => Survey { routes, further: self.further_addresses(), ..survey },
            Err(error) => {
                tracing::debug!("failed to read the host's network configuration: {error}");
                return None;
            }
        };
        let (shown, told) = oneshot::channel();
        self.commands.send(Command::Survey { survey: survey.clone(), shown }).await.ok()?;
        told.await.ok()?;
        Some(survey)
    }

    /// Publishes the rows of this host again: they have its tunnel address and MTU.
    pub(super) async fn say_again(&self) {
        let _changing = self.changing.write().await;
        let locals = self.locals();
        let networks: BTreeSet<NetworkId> = locals.values().map(|local| local.network).collect();
        for network in networks.into_iter().filter(|network| !self.is_own(*network)) {
            if let Err(error) = self.publish_again(network, &locals).await {
                tracing::warn!(%network, "failed to advertise the network's endpoints again: {error}");
            }
        }
    }
}

/// Waits for a change of links or addresses; for ever if the kernel doesn't tell.
async fn changed(changes: Option<&HostChanges>) {
    match changes {
        Some(changes) if changes.next().await.is_ok() => {}
        _ => future::pending().await,
    }
}
