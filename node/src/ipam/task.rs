//! The task that runs the [`Allocator`]: hands in what the table, the cluster, other nodes and the clock say, and does
//! what the allocator says. Must decide nothing about numbers itself.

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
use netnode_plan::{
    numbers::{
        allocator::{Allocator, BORROWED, INHERITED, Output, RANGES, ROSTER_PERIOD, Role},
        ring::{Config, Space, Time, Wish},
        spaces::SpaceId,
        usage::percent,
    },
    records::{ABSENT, DEPARTING, DEPARTING_KEY},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};

use super::{StartError, TakeError, effects::Effects, lost::Lost};

/// The caller that waits for a number.
pub(super) type Taker = oneshot::Sender<Result<u128, TakeError>>;
/// A call that a handle makes on the task.
pub(super) type Command = Box<dyn FnOnce(&mut Task) + Send>;

/// This node's standing in the cluster, for the handles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AllocatorStatus {
    /// It allocates from its ranges.
    pub(super) is_allocating: bool,
    /// It may rely on what it knows, and changes ranges.
    pub(super) is_trusted: bool,
    /// It uses numbers that are in ranges of other nodes.
    pub(super) borrows: bool,
}

pub(super) struct Task {
    pub(super) allocator: Allocator<Request, Taker>,
    db: NetDb,
    /// The network of the cluster itself.
    network: Network,
    commands: mpsc::Receiver<Command>,
    /// Changes when a node is down for good, or is no longer.
    lost: watch::Receiver<Lost>,
    standing: watch::Sender<AllocatorStatus>,
    table: Table,
    ranges: Watch,
    borrowed: Table,
    loans: Watch,
    inherited: Table,
    inheritances: Watch,
    /// Absences as the majority records them.
    absences: Watch,
    /// When the cluster was handed in last.
    looked: Instant,
    /// Nodes that are about to leave.
    departing: Watch,
    events: Events,
    requests: Requests,
    effects: Effects,
    started: Instant,
    /// Callers that wait until a new space is on disk.
    founders: BTreeMap<SpaceId, oneshot::Sender<()>>,
}

impl Task {
    pub(super) async fn open(
        db: NetDb,
        config: Config,
        commands: mpsc::Receiver<Command>,
        lost: watch::Receiver<Lost>,
        standing: watch::Sender<AllocatorStatus>,
    ) -> Result<Self, StartError> {
        // Every node is attached to it, from its first moment to its last.
        let network = db.network(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        let table = network.table(RANGES, Lifetime::Cluster)?;
        let events = db.events().await?;
        let requests = db.serve(RANGES).await?;
        let effects = Effects::new(db.clone(), table.clone());
        let (ranges, rows) = snapshot(&table).await?;
        let departing = network.table(DEPARTING, Lifetime::Owner)?.watch().await?;
        let borrowed = network.table(BORROWED, Lifetime::Cluster)?;
        let loans = borrowed.watch().await?;
        let inherited = network.table(INHERITED, Lifetime::Cluster)?;
        let inheritances = inherited.watch().await?;
        let absences = network.table(ABSENT, Lifetime::Cluster)?.watch().await?;
        let mut allocator = Allocator::new(db.id(), config, Time::default());
        allocator.handle_ranges(Time::default(), rows);
        Ok(Self {
            allocator,
            db,
            network,
            commands,
            lost,
            standing,
            table,
            ranges,
            borrowed,
            loans,
            inherited,
            inheritances,
            absences,
            looked: Instant::now(),
            departing,
            events,
            requests,
            effects,
            started: Instant::now(),
            founders: BTreeMap::new(),
        })
    }

    /// Works until the last handle or the node is gone.
    pub(super) async fn run(mut self) {
        let mut went = self.look_around().await;
        while went.is_ok() && self.drain().await.is_ok() {
            went = self.step().await;
        }
    }

    /// Hands in the next thing that happens.
    async fn step(&mut self) -> Result<(), Stopped> {
        let due = self.started + Duration::from_micros(self.allocator.poll_timeout().0);
        tokio::select! {
            command = self.commands.recv() => command.ok_or(Stopped)?(self),
            event = self.ranges.next() => {
                let event: Event = event.ok_or(Stopped)?;
                self.allocator.handle_event(self.now(), &event);
            }
            event = self.departing.next() => {
                event.ok_or(Stopped)?;
                self.look_around().await?;
            }
            went = settled(&mut self.absences) => {
                went?;
                self.look_around().await?;
            }
            went = settled(&mut self.loans) => {
                went?;
                self.read_borrowed().await?;
            }
            went = settled(&mut self.inheritances) => {
                went?;
                self.read_inherited().await?;
            }
            () = sleep_until(self.looked + ROSTER_PERIOD) => self.look_around().await?,
            event = self.events.next() => self.node_event(event).await?,
            changed = self.lost.changed() => {
                changed.map_err(|_| Stopped)?;
                self.look_around().await?;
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

    async fn node_event(&mut self, event: Result<NodeEvent, EventsError>) -> Result<(), Stopped> {
        match event {
            Ok(NodeEvent::Synced(network)) if network.as_str() != CLUSTER_NETWORK => Ok(()),
            Ok(NodeEvent::Member { .. } | NodeEvent::Synced(_) | NodeEvent::Reborn(_))
            | Err(EventsError::Missed(_)) => self.look_around().await,
            Ok(_) => Ok(()),
            Err(EventsError::Stopped(stopped)) => Err(stopped),
        }
    }

    /// Tells the allocator how the cluster looks. An event may be older than what is read here, never newer.
    async fn look_around(&mut self) -> Result<(), Stopped> {
        let members = self.db.members().await?;
        let roster = Arc::new(self.db.roster().await?);
        let cluster = self.network.info().await?;
        self.looked = Instant::now();
        let states = members.iter().map(|info| (info.member.id, info.state));
        self.allocator.handle_cluster(self.now(), cluster.as_ref(), states, roster);
        let departing = departing(&self.network).await?;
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

    /// Reads all rows of the table, and follows it from there.
    async fn read_ranges(&mut self) -> Result<(), Stopped> {
        self.read_borrowed().await?;
        self.read_inherited().await?;
        match snapshot(&self.table).await {
            Ok((watch, rows)) => {
                self.ranges = watch;
                self.allocator.handle_ranges(self.now(), rows);
                Ok(())
            }
            Err(WatchError::Stopped(stopped)) => Err(stopped),
            // It is tried again when something changes in the cluster.
            Err(error @ WatchError::TooMany(_)) => {
                tracing::warn!("failed to transfer address ranges: {error}");
                Ok(())
            }
        }
    }

    /// Does what the allocator says.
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
                // The caller may have given up.
                Output::Refused { taker, why } => drop(taker.send(Err(why.into()))),
                Output::Founded(space) => {
                    if let Some(founder) = self.founders.remove(&space) {
                        let _ = founder.send(());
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
        self.standing.send_if_modified(|told| mem::replace(told, now) != now);
        Ok(())
    }

    /// Takes part in a space; `founder` hears when it is on disk, or that it was open before.
    pub(super) fn found(
        &mut self,
        id: SpaceId,
        called: String,
        space: Space,
        founder: oneshot::Sender<()>,
    ) {
        if self.allocator.open(self.now(), id, called, space, Role::Creator) {
            self.founders.insert(id, founder);
        }
    }

    pub(super) fn close(&mut self, id: SpaceId, erase: bool) {
        self.founders.remove(&id);
        self.allocator.close(id, erase);
    }

    pub(super) fn take(&mut self, id: SpaceId, wish: Wish, taker: Taker) {
        if let Err(taker) = self.allocator.take(self.now(), id, wish, taker) {
            // The caller may have given up.
            let _ = taker.send(Err(TakeError::UnknownSpace));
        }
    }
}

/// Waits for a change of a table that is read whole, and passes over those that came with it.
async fn settled(watch: &mut Watch) -> Result<(), Stopped> {
    watch.next().await.ok_or(Stopped)?;
    while watch.next().now_or_never().flatten().is_some() {}
    Ok(())
}

/// The nodes that say that they are about to leave the cluster.
pub(super) async fn departing(network: &Network) -> Result<BTreeSet<NodeId>, Stopped> {
    // The name is valid.
    let table = network.table(DEPARTING, Lifetime::Owner).map_err(|_| Stopped)?;
    let rows = table.list(DEPARTING_KEY).await?;
    Ok(rows.into_iter().map(|row| row.entry.row.owner).collect())
}

/// All rows of a table, and its changes from there on.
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
