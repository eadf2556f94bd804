//! The task that owns a node: handles inputs, drains outputs, and sleeps until the next deadline.
//!
//! All inputs that are ready are handled before any output, so that the resulting frames share packets and
//! the commits share transactions. Everything is bounded: inputs per round, queued commands, callers waiting
//! for the disk. This module must never wait for a caller, a watcher, a peer or the disk: each has a queue of
//! its own, and a defined behaviour when it is full.

mod acks;
mod address;
mod backlog;
mod bulk;
mod command;
mod condition;
mod expiry;
mod finish;
mod incoming;
mod member_log;
mod questions;
mod replica;
mod requests;
mod synced;
mod topics;
mod watches;

use std::collections::BTreeSet;

use netdb_core::node::{Node, NodeEvent, Output, WatchId};
use netdb_gossip::{Inbox, Incoming, Transport};
use netdb_gossip_core::{authority::Authority, identity::NodeId, time::Now};
use tokio::{
    sync::{broadcast, mpsc},
    time::{Instant, sleep_until},
};

pub(crate) use self::acks::MAX_COMMIT_WAITERS;
pub(crate) use self::backlog::WriterId;
pub(crate) use self::command::{COMMAND_QUEUE_CAPACITY, Command, Stop};
pub(crate) use self::condition::Condition;
#[cfg(feature = "unstable")]
pub(crate) use self::questions::{MAX_QUERIES, QueryError};
pub(crate) use self::replica::{ReplicaState, is_live};
pub(crate) use self::requests::WriteRequest;
pub(crate) use self::topics::{IncomingRequest, NEWCOMER_TOPIC};
use self::{
    acks::CommitWaiters,
    backlog::{Backlogs, MinRtts},
    expiry::Expiries,
    member_log::MemberLog,
    questions::PendingQueries,
    synced::SyncWaiters,
    topics::Topics,
    watches::Watches,
};
pub use self::{
    replica::PeerError,
    synced::SyncError,
    topics::{AskError, MAX_TOPICS, ServeError},
    watches::MAX_WATCHES,
};
use crate::{
    address::{ADDRESS_CHECK_INTERVAL, AddressMonitor},
    clock::Clock,
    delay::{Delayed, Delays},
    disk::{Disk, TransactionOutcome},
    state_dir::StateLock,
};

/// Maximum number of inputs handled before the outputs are drained. A larger batch saves packets but delays
/// responses.
const INPUT_BATCH: usize = 256;
/// Maximum stream bytes handled before the outputs are drained. One stream message can carry as many rows as
/// many packets.
const STREAM_BATCH_BYTES: usize = 64 * 1024;

/// The resources from which a [`Driver`] is built.
pub(crate) struct DriverParts {
    pub(crate) node: Node,
    pub(crate) transport: Transport,
    pub(crate) inbox: Inbox,
    pub(crate) disk: Disk,
    pub(crate) clock: Clock,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) events: broadcast::Sender<Delayed<NodeEvent>>,
    pub(crate) delays: Delays,
    pub(crate) lock: Option<StateLock>,
    /// Updates the advertised address, unless it was configured.
    pub(crate) address_monitor: Option<AddressMonitor>,
    pub(crate) authority: Option<Authority>,
    pub(crate) replica: Option<ReplicaState>,
}

/// The event loop that connects the sans-IO node to its sockets and disk.
pub(crate) struct Driver {
    pub(crate) node: Node,
    pub(crate) transport: Transport,
    pub(crate) disk: Disk,
    pub(crate) events: broadcast::Sender<Delayed<NodeEvent>>,
    /// Queue to the application's handler for requests from joining nodes.
    #[cfg(feature = "unstable")]
    pub(crate) joiners: Option<mpsc::Sender<crate::JoinerQuestion>>,
    /// The authority key, which signs evictions. It is kept here because a node without a state directory can't read it
    /// from a file.
    pub(crate) authority: Option<Authority>,
    pub(crate) replica: Option<ReplicaState>,
    inbox: Inbox,
    clock: Clock,
    commands: mpsc::Receiver<Command>,
    watches: Watches,
    delays: Delays,
    acks: CommitWaiters,
    questions: PendingQueries,
    topics: Topics,
    backlogs: Backlogs,
    min_rtts: MinRtts,
    deferred_writes: Vec<WriteRequest>,
    expiries: Expiries,
    member_log: MemberLog,
    synced: SyncWaiters,
    /// Peers for which a stream rejected a message. The core is told about these failures with its next inputs, because
    /// it must not be called while its outputs are being drained.
    failed_streams: BTreeSet<NodeId>,
    /// `None` if the node has no state directory.
    lock: Option<StateLock>,
    address_monitor: Option<AddressMonitor>,
    /// When this host's addresses were last checked.
    last_address_check: Instant,
}

enum Input {
    Command(Option<Command>),
    Incoming(Option<Incoming>),
    TransactionOutcome(TransactionOutcome),
    WatchCapacity(WatchId),
    /// The periodic address check is due.
    CheckAddress,
    Due,
}

impl Driver {
    pub(crate) fn new(parts: DriverParts) -> Self {
        let DriverParts {
            node,
            transport,
            inbox,
            disk,
            clock,
            commands,
            events,
            delays,
            lock,
            address_monitor,
            authority,
            replica,
        } = parts;
        Self {
            node,
            transport,
            disk,
            events,
            delays,
            #[cfg(feature = "unstable")]
            joiners: None,
            authority,
            replica,
            inbox,
            clock,
            commands,
            watches: Watches::default(),
            acks: CommitWaiters::default(),
            questions: PendingQueries::default(),
            topics: Topics::default(),
            backlogs: Backlogs::default(),
            min_rtts: MinRtts::default(),
            deferred_writes: Vec::new(),
            expiries: Expiries::default(),
            member_log: MemberLog::default(),
            synced: SyncWaiters::default(),
            failed_streams: BTreeSet::new(),
            lock,
            address_monitor,
            last_address_check: Instant::now(),
        }
    }

    /// Runs the node until it is stopped, or its last handle is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            self.enqueue_expired_rows();
            self.member_log.end_period(|| self.node.members());
            self.flush();
            if self.release_writes() {
                self.flush();
            }
            let input = self.next().await;
            let mut stop = self.handle(input);
            if stop.is_none() {
                stop = self.handle_ready();
            }
            if let Some(stop) = stop {
                return Box::pin(self.finish(stop)).await;
            }
        }
    }

    pub(crate) fn now(&self) -> Now {
        self.clock.now()
    }

    /// Waits for the next input. Cancel-safe.
    async fn next(&mut self) -> Input {
        if !self.failed_streams.is_empty() {
            // Yield to the runtime, so that a node whose stream sends keep failing and being retried doesn't starve
            // other tasks.
            tokio::task::yield_now().await;
            return Input::Due;
        }
        let due = self.node.poll_timeout().into_iter().chain(self.next_expiry()).min();
        let due = due.map(|due| self.clock.instant(due));
        let release = self.next_release();
        tokio::select! {
            // A fixed order lets a simulation replay its seed. The last four branches can't starve, because every
            // round handles commands, the inbox, timers and queued writes, whichever branch started it.
            biased;
            () = sleep_until(self.last_address_check + ADDRESS_CHECK_INTERVAL), if self.address_monitor.is_some() => Input::CheckAddress,
            outcome = self.disk.next_outcome() => Input::TransactionOutcome(outcome),
            watch = self.watches.next_with_capacity() => Input::WatchCapacity(watch),
            command = self.commands.recv() => Input::Command(command),
            incoming = self.inbox.recv() => Input::Incoming(incoming),
            () = sleep(due) => Input::Due,
            () = release => Input::Due,
        }
    }

    /// Handles one input. Returns `Some` if the node must stop.
    fn handle(&mut self, input: Input) -> Option<Stop> {
        match input {
            Input::Command(Some(Command::Call(call))) => call(self),
            Input::Command(Some(Command::Stop(stop))) => return Some(stop),
            // A closed channel stops the node. The command channel closes when the last handle is dropped. The
            // transport's channel closes only when this task is ending anyway.
            Input::Command(None) | Input::Incoming(None) => return Some(Stop::unannounced()),
            Input::Incoming(Some(incoming)) => self.handle_incoming(incoming),
            Input::TransactionOutcome(outcome) => self.handle_transaction_outcome(outcome),
            Input::WatchCapacity(watch) => self.watches.resume(&mut self.node, watch),
            Input::CheckAddress => self.check_address(),
            Input::Due => {}
        }
        None
    }

    /// Handles a batch of ready inputs and then the timers, so that inputs can't starve timers.
    fn handle_ready(&mut self) -> Option<Stop> {
        let mut stream_bytes = 0;
        for _ in 0..INPUT_BATCH {
            let command = self.commands.try_recv().ok();
            let incoming = self.inbox.try_recv();
            if command.is_none() && incoming.is_none() {
                break;
            }
            if let Some(Incoming::Stream { message, .. }) = &incoming {
                stream_bytes += message.len();
            }
            if let Some(incoming) = incoming {
                self.handle_incoming(incoming);
            }
            if let Some(stop) =
                command.and_then(|command| self.handle(Input::Command(Some(command))))
            {
                return Some(stop);
            }
            if stream_bytes >= STREAM_BATCH_BYTES {
                break;
            }
        }
        self.handle_timeout();
        None
    }

    fn handle_timeout(&mut self) {
        for peer in std::mem::take(&mut self.failed_streams) {
            self.on_stream_failure(peer);
        }
        let now = self.now();
        if self.node.poll_timeout().is_some_and(|due| due <= now.mono) {
            self.node.handle_timeout(now);
        }
    }

    fn handle_transaction_outcome(&mut self, outcome: TransactionOutcome) {
        match outcome {
            TransactionOutcome::Durable(ids) => {
                let now = self.now();
                for id in ids.first..=ids.last {
                    self.node.handle_committed(now, id);
                }
                self.acks.notify_durable(ids.last);
            }
            TransactionOutcome::Failed(error) => self.acks.notify_failure(&error),
        }
        self.retry_deferred_writes();
    }

    /// Drains the node's outputs: sends messages, queues commits and dispatches events.
    pub(crate) fn flush(&mut self) {
        let now = self.now();
        while let Some(output) = self.node.poll_output(now) {
            match output {
                Output::Packet { to, bytes } => self.transport.send_packet(to, &bytes),
                Output::Stream { to, addr, message } => {
                    if self.transport.send_stream(to, addr, message).is_err() {
                        self.failed_streams.insert(to);
                    }
                }
                Output::Disconnect { peer } => self.transport.disconnect(peer),
                Output::Commit { id, ops } => self.disk.push(id, ops),
                Output::Event(event) => self.handle_event(event),
                Output::Answer { from, id, answer } => self.handle_answer(from, id, answer),
                Output::Request { from, id, topic, body, private } => {
                    self.handle_request(&topic, IncomingRequest { from, id, body, private });
                }
                Output::Response { id, answer, .. } => self.handle_response(id, answer),
            }
        }
    }

    fn handle_event(&mut self, event: NodeEvent) {
        match &event {
            NodeEvent::WatchReady(watch) => {
                return self.watches.forward_events(&mut self.node, *watch, &mut self.delays);
            }
            NodeEvent::Member { node, state } if *node != self.node.gossip().me().id => {
                self.member_log.record(*node, *state, || self.node.members());
            }
            NodeEvent::Synced(_) => self.notify_synced(),
            _ => {}
        }
        // Ignore a send error, which only means that there are no subscribers.
        let _ = self.events.send(self.delays.stamp(event));
    }
}

/// Sleeps until `due`. Never completes if `due` is `None`.
async fn sleep(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => std::future::pending().await,
    }
}
