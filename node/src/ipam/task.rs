//! The task that runs the [`Allocator`]. It feeds in rows, membership changes, requests and time, and
//! executes the outputs. The task must not make allocation decisions itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use netdb::{
    CLUSTER_NETWORK, Entry, Event, Events, EventsError, Lifetime, NetDb, Network, NodeEvent,
    NodeId, Request, Requests, Stopped, Table, Watch, WatchError,
};
use netnode_api::doctor::Cause;
use netnode_plan::{
    numbers::{
        allocator::{Allocator, BORROWED, INHERITED, Output, RANGES, ROSTER_PERIOD},
        ring::{Config, Time},
        spaces::SpaceId,
        usage::percent,
    },
    records::{ABSENT, DEPARTING, DEPARTING_KEY},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};

use super::{AllocateError, StartError, effects::Effects, lost::LostNodes};
use crate::{
    cluster::bursts::Burst,
    runtime::{fallbacks::Fallback, watchdog::Heartbeat},
};

const WATCH: Fallback = Fallback::note(
    Cause::Network,
    "follow the address ranges of other hosts",
    "netnode tries again after the next change. Close unused watches",
);

/// The reply channel of an allocation request.
pub(super) type AllocationReply = oneshot::Sender<Result<u128, AllocateError>>;
/// A closure that an `Ipam` handle sends to run on the allocator task.
pub(super) type Command = Box<dyn FnOnce(&mut Task) + Send>;

/// The allocator's status, which handles can watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AllocatorStatus {
    /// Whether this node is ready to allocate from its own ranges.
    pub(super) is_allocating: bool,
    /// Whether this node is sufficiently in sync to change the ownership of ranges.
    pub(super) is_trusted: bool,
    /// Whether this node has allocations in ranges that other nodes own.
    pub(super) borrows: bool,
}

pub(super) struct Task {
    pub(super) allocator: Allocator<Request, AllocationReply>,
    db: NetDb,
    /// The cluster-wide gossip scope, which contains the allocator's tables.
    network: Network,
    commands: mpsc::Receiver<Command>,
    /// Wakes the task when the set of permanently down nodes changes.
    lost: watch::Receiver<LostNodes>,
    status: watch::Sender<AllocatorStatus>,
    table: Table,
    ranges: Watch,
    borrowed: Table,
    borrowed_changes: Watch,
    inherited: Table,
    inherited_changes: Watch,
    /// Watches the table in which the hosts on the majority side of the cluster record which nodes they can't reach.
    absences: Watch,
    /// When the membership was last passed to the allocator.
    last_refresh: Instant,
    /// Watches the announcements of nodes that are about to leave the cluster.
    departing: Watch,
    events: Events,
    burst: Burst,
    requests: Requests,
    effects: Effects,
    started: Instant,
    /// Callers that wait until a new space is on disk.
    pub(super) pending_creations: BTreeMap<SpaceId, oneshot::Sender<()>>,
}

impl Task {
    pub(super) async fn open(
        db: NetDb,
        config: Config,
        commands: mpsc::Receiver<Command>,
        lost: watch::Receiver<LostNodes>,
        status: watch::Sender<AllocatorStatus>,
    ) -> Result<Self, StartError> {
        // Every node is attached to the cluster network for as long as it runs.
        let network = db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        let table = network.table(RANGES, Lifetime::Cluster)?;
        let events = db.events().await?;
        let requests = db.serve(RANGES).await?;
        let effects = Effects::new(db.clone(), table.clone());
        let (ranges, rows) = snapshot(&table).await?;
        let departing = network.table(DEPARTING, Lifetime::Owner)?.watch().await?;
        let borrowed = network.table(BORROWED, Lifetime::Cluster)?;
        let borrowed_changes = borrowed.watch().await?;
        let inherited = network.table(INHERITED, Lifetime::Cluster)?;
        let inherited_changes = inherited.watch().await?;
        let absences = network.table(ABSENT, Lifetime::Cluster)?.watch().await?;
        let mut allocator = Allocator::new(db.id(), config, Time::default());
        allocator.handle_ranges(Time::default(), rows);
        Ok(Self {
            allocator,
            db,
            network,
            commands,
            lost,
            status,
            table,
            ranges,
            borrowed,
            borrowed_changes,
            inherited,
            inherited_changes,
            absences,
            last_refresh: Instant::now(),
            departing,
            events,
            burst: Burst::default(),
            requests,
            effects,
            started: Instant::now(),
            pending_creations: BTreeMap::new(),
        })
    }

    /// Runs until the last handle is dropped or the node stops.
    pub(super) async fn run(mut self, heartbeat: Heartbeat) {
        let mut result = self.refresh_membership().await;
        while result.is_ok() && self.drain().await.is_ok() {
            result = self.step(&heartbeat).await;
        }
    }

    /// Waits for the next input and passes it to the allocator.
    async fn step(&mut self, heartbeat: &Heartbeat) -> Result<(), Stopped> {
        let due = self.started + Duration::from_micros(self.allocator.poll_timeout().0);
        tokio::select! {
            command = self.commands.recv() => command.ok_or(Stopped)?(self),
            never = heartbeat.respond() => match never {},
            event = self.ranges.next() => {
                let event: Event = event.ok_or(Stopped)?;
                self.allocator.handle_event(self.now(), &event);
            }
            event = self.departing.next() => {
                event.ok_or(Stopped)?;
                self.refresh_membership().await?;
            }
            result = wait_changed(&mut self.absences) => {
                result?;
                self.refresh_membership().await?;
            }
            result = wait_changed(&mut self.borrowed_changes) => {
                result?;
                self.read_borrowed().await?;
            }
            result = wait_changed(&mut self.inherited_changes) => {
                result?;
                self.read_inherited().await?;
            }
            () = sleep_until(self.last_refresh + ROSTER_PERIOD) => self.refresh_membership().await?,
            event = self.events.next() => self.handle_node_event(event).await?,
            () = self.burst.due() => self.refresh_membership().await?,
            changed = self.lost.changed() => {
                changed.map_err(|_| Stopped)?;
                self.refresh_membership().await?;
            }
            request = self.requests.next() => {
                let request = request.ok_or(Stopped)?;
                let (from, question) = (request.from(), request.body().to_vec());
                self.allocator.handle_question(self.now(), from, &question, request);
            }
            result = self.effects.next() => if let Some(result) = result { result(self) },
            () = sleep_until(due) => self.allocator.handle_timeout(self.now()),
        }
        Ok(())
    }

    /// Microseconds since the task was opened.
    pub(super) fn now(&self) -> Time {
        Time(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    async fn handle_node_event(
        &mut self,
        event: Result<NodeEvent, EventsError>,
    ) -> Result<(), Stopped> {
        match event {
            Ok(NodeEvent::Synced(network)) if network.as_str() != CLUSTER_NETWORK => Ok(()),
            Ok(NodeEvent::Member { node, .. }) => {
                self.burst.add(node);
                Ok(())
            }
            Ok(NodeEvent::Synced(_) | NodeEvent::Reborn(_)) | Err(EventsError::Missed(_)) => {
                self.refresh_membership().await
            }
            Ok(_) => Ok(()),
            Err(EventsError::Stopped(stopped)) => Err(stopped),
        }
    }

    /// Passes the current membership to the allocator. This state is at least as recent as the event that
    /// triggered the call.
    async fn refresh_membership(&mut self) -> Result<(), Stopped> {
        self.burst.mark_handled();
        let members = self.db.members().await?;
        let roster = Arc::new(self.db.roster().await?);
        let cluster = self.network.info().await?;
        self.last_refresh = Instant::now();
        let states = members.iter().map(|info| (info.member.id, info.state));
        self.allocator.handle_cluster(self.now(), cluster.as_ref(), states, roster);
        let departing = departing_nodes(&self.network).await?;
        self.allocator.handle_departing(self.now(), departing);
        Ok(())
    }

    async fn read_borrowed(&mut self) -> Result<(), Stopped> {
        let rows = self.borrowed.list(b"").await?;
        self.allocator.handle_borrowed(self.now(), rows.into_iter().map(|row| row.entry));
        Ok(())
    }

    async fn read_inherited(&mut self) -> Result<(), Stopped> {
        let rows = self.inherited.list(b"").await?;
        self.allocator.handle_inherited(rows.into_iter().map(|row| row.entry));
        Ok(())
    }

    /// Reloads all ranges and restarts the watch on their table.
    async fn read_ranges(&mut self) -> Result<(), Stopped> {
        self.read_borrowed().await?;
        self.read_inherited().await?;
        match snapshot(&self.table).await {
            Err(WatchError::Stopped(stopped)) => Err(stopped),
            watched => {
                if let Some((watch, rows)) = WATCH.check(watched) {
                    self.ranges = watch;
                    self.allocator.handle_ranges(self.now(), rows);
                }
                Ok(())
            }
        }
    }

    /// Executes all pending outputs of the allocator, and publishes its status.
    async fn drain(&mut self) -> Result<(), Stopped> {
        while let Some(output) = self.allocator.poll_output() {
            match output {
                Output::Write { write, key, value } => self.effects.write(write, key, value),
                Output::Annotate { table, key, value } => {
                    let table = if table == BORROWED { &self.borrowed } else { &self.inherited };
                    self.effects.annotate(table, key, value);
                }
                Output::Ask { ask, to, question } => self.effects.ask(ask, to, question),
                Output::Reply { to, answer } => self.effects.answer(to, answer),
                Output::Given { taker, space, number } => {
                    if taker.send(Ok(number)).is_err() {
                        self.allocator.release(self.now(), space, number);
                    }
                }
                // The caller may have been cancelled.
                Output::Refused { taker, why } => drop(taker.send(Err(why.into()))),
                Output::Founded(space) => {
                    if let Some(created) = self.pending_creations.remove(&space) {
                        let _ = created.send(());
                    }
                }
                Output::Warn { called, used, size } => {
                    let percent = percent(used, size);
                    tracing::warn!("{called} is {percent}% full ({used} of {size} in use)");
                }
                Output::ReadRanges => self.read_ranges().await?,
            }
        }
        let now = AllocatorStatus {
            is_allocating: self.allocator.is_allocating(),
            is_trusted: self.allocator.is_trusted(),
            borrows: self.allocator.borrows(),
        };
        self.status.send_if_modified(|current| mem::replace(current, now) != now);
        Ok(())
    }
}

/// Waits for an event and discards any queued events, because the caller rereads the whole table.
async fn wait_changed(watch: &mut Watch) -> Result<(), Stopped> {
    watch.next().await.ok_or(Stopped)?;
    while watch.next().now_or_never().flatten().is_some() {}
    Ok(())
}

/// The nodes that have announced that they are leaving the cluster.
pub(super) async fn departing_nodes(network: &Network) -> Result<BTreeSet<NodeId>, Stopped> {
    // The table name is a valid constant, so this error can't occur.
    let table = network.table(DEPARTING, Lifetime::Owner).map_err(|_| Stopped)?;
    let rows = table.list(DEPARTING_KEY).await?;
    Ok(rows.into_iter().map(|row| row.entry.row.owner).collect())
}

/// Returns a watch for future changes to a table, and the table's current rows.
async fn snapshot(
    table: &Table,
) -> Result<(Watch, impl Iterator<Item = Arc<Entry>> + use<>), WatchError> {
    let (mut watch, mut rows) = (table.watch().await?, BTreeMap::new());
    loop {
        let event = watch.next().await.ok_or(Stopped)?;
        let Some(entry) = event.kind.entry() else {
            return Ok((watch, rows.into_values().flatten()));
        };
        rows.insert(entry.row.key.clone(), event.kind.standing().cloned());
    }
}
