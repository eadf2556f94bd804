//! Follows the pins of other hosts, and publishes those whose host is [away](netnode_plan::tables::away).

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use netdb::{Lifetime, MemberState, NetDb, Stopped, Watch};
use netnode_api::compose::{HostRow, Instance, Participation, Pin, PinUse};
use netnode_plan::tables::{
    Tables,
    away::{AwayPins, AwayTracker, Pinned, Presence},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::tables::next_event;
use crate::{
    cluster::{StartError, bursts::MemberChanges, projects, tables::cluster_filter},
    runtime::tasks,
};

/// The interval for checking whether the containers of a host that has returned are running.
const START_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for checking whether a host that is away has expired or was removed.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(10);

struct Follower {
    db: NetDb,
    rows: watch::Receiver<Arc<Tables>>,
    /// The pins and their uses, and the tables that decide which host has a service's names.
    watches: Vec<Watch>,
    tracker: AwayTracker,
    started: Instant,
    published: watch::Sender<Arc<AwayPins>>,
}

/// Spawns the task. The first snapshot is ready on return, so that the first container after a boot finds its names.
pub(super) async fn start(
    db: &NetDb,
    rows: watch::Receiver<Arc<Tables>>,
) -> Result<watch::Receiver<Arc<AwayPins>>, StartError> {
    let mut watches = Vec::new();
    for table in [Pin::TABLE, PinUse::TABLE, Instance::TABLE, Participation::TABLE] {
        watches.push(db.watch(cluster_filter(table, Lifetime::Cluster, "")).await?);
    }
    let (published, snapshots) = watch::channel(Arc::default());
    let (db, tracker, started) = (db.clone(), AwayTracker::new(db.id()), Instant::now());
    let mut follower = Follower { db, rows, watches, tracker, started, published };
    follower.update().await?;
    tasks::restartable("the reader of other hosts' pins", follower, |it| Box::pin(it.run()));
    Ok(snapshots)
}

impl Follower {
    /// Runs until the node stops.
    async fn run(&mut self) -> Result<(), Stopped> {
        let mut members = MemberChanges::follow(&self.db).await?;
        loop {
            while next_event(&mut self.watches).now_or_never().flatten().is_some() {}
            let has_pins = self.update().await?;
            let away = self.published.borrow().clone();
            let is_starting = away.values().any(|it| *it == Presence::Returning);
            let interval = if is_starting { START_POLL_INTERVAL } else { EXPIRY_POLL_INTERVAL };
            tokio::select! {
                event = next_event(&mut self.watches) => drop(event.ok_or(Stopped)?),
                changed = members.next(), if has_pins => changed?,
                () = sleep(interval), if !away.is_empty() => {}
            }
        }
    }

    /// Publishes a snapshot if it has changed, and returns whether any other host has pins.
    async fn update(&mut self) -> Result<bool, Stopped> {
        let has_pins = projects::records::<Pin>(&self.db).await?.iter().any(|it| !it.is_self);
        let pins = if has_pins { read_pins(&self.db).await? } else { Vec::new() };
        let rows = self.rows.borrow().clone();
        let now = self.tracker.update(pins, &rows, self.started.elapsed().as_secs());
        if now != **self.published.borrow() {
            self.published.send_replace(Arc::new(now));
        }
        Ok(has_pins)
    }
}

/// The pins that may answer for their names, each with the state of its host.
async fn read_pins(db: &NetDb) -> Result<Vec<(Pinned, MemberState)>, Stopped> {
    let (projects, members) = (projects::read(db).await?, db.members().await?);
    let pins = projects.reliable_pins().filter_map(|row| {
        let Pin { project, service, network, names, .. } = row.record.clone();
        let (node, network) = (row.host_id.parse().ok()?, network.parse().ok()?);
        let member = members.iter().find(|it| it.member.id == node);
        let state = member.map_or(MemberState::Failed, |it| it.state);
        let addresses = row.record.addresses();
        Some((Pinned { network, node, project, service, addresses, names }, state))
    });
    Ok(pins.collect())
}
