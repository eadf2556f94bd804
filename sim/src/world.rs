//! The simulated world: the nodes, their surroundings, and the checks that run with them.
//!
//! [`Fabric`] decides what reaches which node, and when. This module calls the node, carries out its
//! outputs and shows them to the checks. [`script`] has the functions that scenarios are written with.

pub mod check;
pub mod clock;
pub mod content;
pub mod cuts;
pub mod disk;
pub mod fabric;
mod faults;
mod host;
pub mod impairments;
pub mod internet;
mod ipam;
pub mod link;
pub mod machine;
mod options;
pub mod port;
mod probe;
mod queue;
mod rare;
mod sabotage;
pub mod script;
mod settled;
mod show;
mod sightings;
mod streams;
#[cfg(test)]
mod tests;
mod wait;
mod wiretap;

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    net::SocketAddr,
    sync::atomic::Ordering,
    time::Duration,
};

use netdb_core::{
    node::{NodeEvent, Output},
    view::{Event, EventKind},
};
use netdb_gossip_core::{
    authority::Authority,
    identity::{Name, NodeId, PublicIdentity},
    time::Time,
};

pub(crate) use self::wait::LARGE_WORLD_HOSTS;
use self::{
    check::{Check, Verdict, numbers::Numbers, replay::View},
    fabric::Fabric,
    ipam::Ipam,
    machine::Delivery,
    wiretap::Wiretap,
};
pub use self::{
    faults::{Disk, Stop},
    host::Host,
    options::{Cryptography, Options},
    probe::{Probe, Want},
    rare::RARE_STATES,
    sabotage::Sabotage,
    script::Table,
    sightings::Sightings,
};
use crate::{
    broken::{Broken, Outcome},
    figures::Figures,
    ledger::Ledger,
    seed::Draws,
};

/// The maximum number of events in one microsecond of virtual time: with more, time is considered stuck.
const MAX_EVENTS_PER_INSTANT: u64 = 2_000_000;
/// The maximum number of packets that a malicious host records for replay.
const MAX_RECORDED: usize = 64;
const SECOND: Duration = Duration::from_secs(1);

/// A callback that a scenario has scheduled for a later virtual time.
type Action = Box<dyn FnOnce(&mut World) -> Outcome + Send + Sync>;

/// A simulated application that uses the nodes. It is called with a host's index and each table event that the host's
/// watcher receives.
type Application = Box<dyn FnMut(&mut World, usize, &Event) -> Outcome + Send + Sync>;

/// A simulated cluster: its hosts, network, virtual time and invariant checks.
pub struct World {
    options: Options,
    /// Everything around the nodes: network, disks, clocks.
    pub fabric: Fabric,
    hosts: Vec<Host>,
    by_id: BTreeMap<NodeId, usize>,
    views: Vec<Option<View>>,
    checks: Vec<Box<dyn Check>>,
    application: Option<Application>,
    /// Events that the application has not seen yet; `None` if there is no application.
    application_events: Option<VecDeque<(usize, Event)>>,
    probes: Vec<Probe>,
    actions: BTreeMap<u64, Action>,
    next_action: u64,
    next_tick: Time,
    wiretap: Wiretap,
    sightings: Sightings,
    store_size: Option<rare::StoreSize>,
    events_at_instant: (Time, u64),
    /// Whether the scenario has injected any fault so far.
    has_had_fault: bool,
    /// For each host, the time of the last fault or start that could affect failure detection.
    /// `all_disturbed_at` covers faults that affect every host.
    disturbed: Vec<Time>,
    all_disturbed_at: Time,
    /// The number of calls to `heal`. Scheduled link flaps are cancelled when this changes.
    heals: u64,
    /// The record of all writes that the scenario has made, and of which were acknowledged.
    pub ledger: Ledger,
    /// Tracks which host uses each allocated number (such as an IP address); `None` in scenarios that allocate nothing.
    pub numbers: Option<Numbers>,
    /// The measurements.
    pub figures: Figures,
    /// Whether the cluster started already converged; see [`World::start_settled`].
    pub settled: bool,
    /// The authority key of the most recently founded cluster, which signs evictions.
    pub authority: Option<Authority>,
    /// The random stream for the scenario's own decisions.
    pub draws: Draws,
    /// Whether the check for lost writes must allow for expired tombstones. Set by scenarios in which a partition lasts
    /// longer than tombstones are kept.
    pub forgets_tombstones: bool,
}

impl World {
    /// Creates a simulation with all its hosts, without starting their nodes.
    pub fn new(options: Options) -> Self {
        let seed = options.seed;
        let mut fabric = Fabric::new(seed, options.link.clone(), options.rate);
        fabric.topology = options.topology();
        let mut hosts = Vec::with_capacity(options.nodes);
        for index in 0..options.nodes {
            let addr = address(index);
            fabric.add(addr);
            if let Ok(name) = Name::new(&format!("n{index}")) {
                hosts.push(Host::new(&options, index, name, addr));
            }
        }
        Self {
            by_id: hosts.iter().map(|host| (host.id, host.index)).collect(),
            views: hosts.iter().map(|_| None).collect(),
            draws: seed.stream("script", 0),
            next_tick: Time(0) + SECOND,
            fabric,
            hosts,
            checks: check::standard(),
            application: None,
            application_events: None,
            probes: Vec::new(),
            actions: BTreeMap::new(),
            next_action: 0,
            wiretap: Wiretap::default(),
            sightings: Sightings::default(),
            store_size: None,
            events_at_instant: (Time(0), 0),
            has_had_fault: false,
            heals: 0,
            disturbed: vec![Time(0); options.nodes],
            all_disturbed_at: Time(0),
            ledger: Ledger::default(),
            numbers: None,
            figures: Figures::default(),
            settled: false,
            authority: None,
            forgets_tombstones: false,
            options,
        }
    }

    /// Runs until `until`.
    pub fn run_until(&mut self, until: Time) -> Outcome {
        self.run_while(until, |_| true).map(|_| ())
    }

    /// Runs the simulation for `span` of virtual time.
    pub fn run_for(&mut self, span: Duration) -> Outcome {
        self.run_until(self.fabric.now() + span)
    }

    /// Runs for a random span in microseconds, both ends included.
    pub fn run_for_between(&mut self, low: u64, high: u64) -> Outcome {
        let span = self.draws.between(low, high);
        self.run_for(Duration::from_micros(span))
    }

    /// Runs the simulation until the time `until`, or until `go_on` returns false after an event. Returns true if
    /// `go_on` stopped the run.
    pub fn run_while(
        &mut self,
        until: Time,
        mut go_on: impl FnMut(&Self) -> bool,
    ) -> Outcome<bool> {
        loop {
            while let Some((host, delivery)) = self.fabric.next(until.min(self.next_tick)) {
                self.deliver(host, delivery)?;
                if !go_on(self) {
                    return Ok(true);
                }
            }
            if self.next_tick > until {
                return Ok(false);
            }
            self.next_tick += SECOND;
            self.options.seconds.fetch_add(1, Ordering::Relaxed);
            self.count_tombstone_expiry();
            self.run_checks(|check, world| check.tick(world))?;
        }
    }

    /// Passes an input, such as a datagram or a timer expiry, to the node on `host`.
    fn deliver(&mut self, host: usize, delivery: Delivery) -> Outcome {
        self.check_time_advances()?;
        if let Delivery::Action(id) = delivery {
            return self.actions.remove(&id).map_or(Ok(()), |action| action(self));
        }
        let now = self.fabric.clocks(host);
        let peer = |index: usize| self.hosts.get(index).map(|host| (host.id, host.public));
        let (from, public) = match &delivery {
            Delivery::Stream { from, .. } | Delivery::Dialled { from, .. } => peer(*from),
            Delivery::StreamFailed { to } => peer(*to),
            _ => None,
        }
        .unzip();
        if let (Delivery::Dialled { from, connection }, Some(public)) = (&delivery, public) {
            // Only the accepting host checks whether its peer is admitted. The connecting host chose its peer, and the
            // handshake proves that peer's identity.
            let admitted = self.admits(host, &public);
            self.fabric.answer(host, *from, *connection, admitted);
            return Ok(());
        }
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        let deaf = entry.sabotage == Some(Sabotage::Deaf);
        if let (Delivery::Datagram { bytes, .. }, Some(Sabotage::Lies)) =
            (&delivery, &entry.sabotage)
        {
            entry.recorded_packets.truncate(MAX_RECORDED - 1);
            entry.recorded_packets.push_front(bytes.clone());
        }
        let Some(node) = entry.node.as_mut() else { return Ok(()) };
        match delivery {
            Delivery::Datagram { .. } | Delivery::Stream { .. } if deaf => {}
            Delivery::Datagram { addr, mut bytes, .. } => {
                node.handle_packet(now, addr, &mut bytes);
            }
            Delivery::Stream { message, .. } => {
                node.handle_stream(now, from.unwrap_or_default(), &message);
            }
            Delivery::StreamFailed { .. } => {
                node.handle_stream_failed(now, from.unwrap_or_default());
            }
            Delivery::Committed(ids) => {
                for &id in &ids {
                    node.handle_committed(now, id);
                    self.ledger.durable(host, id);
                }
                self.with_ipam(host, |ipam, node, now| ipam.handle_committed(node, now, &ids));
            }
            Delivery::Timer => {
                node.handle_timeout(now);
                self.with_ipam(host, Ipam::handle_timeout);
            }
            Delivery::Dialled { .. } | Delivery::Action(_) => {}
        }
        self.drain(host)
    }

    fn admits(&self, host: usize, who: &PublicIdentity) -> bool {
        self.node(host).is_some_and(|node| node.is_admitted(who))
    }

    fn check_time_advances(&mut self) -> Outcome {
        let now = self.fabric.now();
        if self.events_at_instant.0 != now {
            self.events_at_instant = (now, 0);
        }
        self.events_at_instant.1 += 1;
        if self.events_at_instant.1 > MAX_EVENTS_PER_INSTANT {
            let what =
                format!("time stands still: {MAX_EVENTS_PER_INSTANT} events in one microsecond");
            return Err(self.broken("bounds", what));
        }
        Ok(())
    }

    /// Executes a node's pending outputs, such as packets to send and disk commits, until none is left.
    pub(crate) fn drain(&mut self, host: usize) -> Outcome {
        self.drain_node(host)?;
        while self.drain_ipam(host)? {
            self.drain_node(host)?;
        }
        Ok(())
    }

    fn drain_node(&mut self, host: usize) -> Outcome {
        let now = self.fabric.clocks(host);
        let mut outputs = Vec::new();
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        let forgets = entry.sabotage == Some(Sabotage::ForgetsCommits);
        let Some(node) = entry.node.as_mut() else { return Ok(()) };
        if entry.sabotage == Some(Sabotage::DeniesKeys) {
            sabotage::deny_keys(node, now);
        }
        while let Some(output) = node.poll_output(now) {
            outputs.push(output);
        }
        let timer = node.poll_timeout();
        let mut events = Vec::new();
        for output in outputs {
            match output {
                Output::Packet { to, bytes } => self.send_packet(host, to, bytes),
                Output::Stream { to, addr, message } => self.send_stream(host, to, addr, message),
                Output::Disconnect { peer } => self.disconnect(host, peer),
                Output::Commit { id, ops } => {
                    self.fabric.commit(host, id, if forgets { Vec::new() } else { ops });
                }
                Output::Event(event) => events.push(event),
                // Scenarios never call `Node::ask`.
                Output::Answer { .. } => {}
                Output::Request { from, id, body, .. } => {
                    self.with_ipam(host, |ipam, _, now| ipam.handle_question(now, from, id, &body));
                }
                Output::Response { id, answer, .. } => {
                    let answer = answer.ok();
                    self.with_ipam(host, |ipam, _, now| {
                        ipam.handle_answer(now, id, answer.as_deref());
                    });
                }
            }
        }
        events.iter().try_for_each(|event| self.handle_node_event(host, event))?;
        let ipam = self.hosts.get(host).and_then(|host| host.ipam.as_ref());
        let ipam = ipam.map(|ipam| ipam.poll_timeout());
        self.fabric.set_timer(host, [timer, ipam].into_iter().flatten().min());
        Ok(())
    }

    fn send_packet(&mut self, host: usize, to: SocketAddr, bytes: Vec<u8>) {
        if self.wiretap.is_on() && self.is_lost_to_tap(host, to, &bytes) {
            self.fabric.send_lost(host, to, bytes.len());
        } else {
            self.fabric.send(host, to, bytes);
        }
    }

    fn is_lost_to_tap(&mut self, host: usize, to: SocketAddr, bytes: &[u8]) -> bool {
        let receiver = self.fabric.host_at(to).and_then(|to| self.hosts.get(to));
        let receiver = receiver.map_or_default(|receiver| receiver.id);
        let node = self.hosts.get(host).and_then(Host::node);
        node.is_some_and(|node| self.wiretap.inspect_datagram(node, receiver, bytes))
    }

    fn send_stream(&mut self, host: usize, to: NodeId, addr: SocketAddr, message: Vec<u8>) {
        self.wiretap.inspect_message(&message);
        // Deliver only if the intended node is at that address. Any other host there would fail authentication.
        let meant =
            self.by_id.get(&to).copied().filter(|meant| self.fabric.host_at(addr) == Some(*meant));
        self.fabric.send_stream(host, meant.unwrap_or(usize::MAX), message);
    }

    fn disconnect(&mut self, host: usize, peer: NodeId) {
        if let Some(other) = self.by_id.get(&peer) {
            self.fabric.disconnect(host, *other);
        }
    }

    fn handle_node_event(&mut self, host: usize, event: &NodeEvent) -> Outcome {
        match *event {
            NodeEvent::WatchReady(_) => {
                self.with_ipam(host, Ipam::poll_watch);
                return self.poll_watch(host);
            }
            NodeEvent::Member { node, state } => {
                let subject = self.by_id.get(&node).copied();
                let now = self.fabric.now();
                let shown =
                    subject.map_or_else(|| format!("{node}"), |subject| format!("n{subject}"));
                self.fabric
                    .trace
                    .note(now, format_args!("member    n{host} sees {shown} {state:?}"));
                if let Some(subject) = subject
                    && self.sightings.record(host, subject, state)
                {
                    self.count_merge(host, subject);
                }
                self.with_ipam(host, Ipam::update_cluster);
                return self.run_checks(|check, world| check.member(world, host, node, state));
            }
            NodeEvent::Synced(_) => drop(self.with_ipam(host, Ipam::update_cluster)),
            NodeEvent::Keys | NodeEvent::Conflict { .. } => {}
            NodeEvent::Reborn(generation) => {
                let now = self.fabric.now();
                self.fabric.trace.note(now, format_args!("reborn    n{host} {generation:?}"));
                self.with_ipam(host, Ipam::update_cluster);
            }
        }
        Ok(())
    }

    /// Fetches the events of a host's watcher.
    pub(crate) fn poll_watch(&mut self, host: usize) -> Outcome {
        loop {
            let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
            let (Some(node), Some(watch)) = (entry.node.as_mut(), entry.watch) else {
                return Ok(());
            };
            let Some(event) = node.poll_watch(watch) else { return Ok(()) };
            let sabotage = entry.sabotage.clone();
            for event in sabotage::tamper_with(sabotage.as_ref(), event) {
                self.handle_view_event(host, &event)?;
                self.notify_application(host, event)?;
            }
        }
    }

    fn handle_view_event(&mut self, host: usize, event: &Event) -> Outcome {
        let mark = match &event.kind {
            EventKind::Created { new } | EventKind::Updated { new, .. } => new.mark(),
            EventKind::Deleted { old, .. } => !old.mark(),
            EventKind::SnapshotEnd => 0,
        };
        let now = self.fabric.now();
        self.fabric.trace.watch_event(now, host, mark, || check::replay::words(event));
        let verdict = match self.views.get_mut(host) {
            Some(Some(view)) => view.replay(event),
            _ => return Ok(()),
        };
        verdict.map_err(|what| self.broken(check::replay::NAME, format!("n{host}: {what}")))?;
        // Skip the checks for rows written by a malicious host, because those rows may appear and disappear until every
        // node has learned of the host's eviction.
        let writer = event.kind.entry().and_then(|entry| self.index_of(entry.dot.writer.node));
        if !writer.is_some_and(|writer| self.is_liar(writer)) {
            self.run_checks(|check, _| check.event(host, event))?;
        }
        if self.probes.is_empty() {
            return Ok(());
        }
        let Some(entry) = event.kind.entry() else { return Ok(()) };
        let row = &entry.row;
        let now = self.fabric.now();
        let view = self.views.get(host).and_then(Option::as_ref);
        let standing = view.and_then(|view| view.standing(&event.network, row));
        for probe in &mut self.probes {
            if probe.row == *row && probe.network == *event.network {
                probe.seen(now, host, standing);
            }
        }
        Ok(())
    }

    /// Adds a custom invariant, which is checked like the invariants in [`check::standard`].
    pub fn add_check(&mut self, check: Box<dyn Check>) {
        self.checks.push(check);
    }

    /// Sets the application's handler for watch events. The handler may write, which causes more events.
    pub fn on_event(
        &mut self,
        application: impl FnMut(&mut Self, usize, &Event) -> Outcome + Send + Sync + 'static,
    ) {
        self.application = Some(Box::new(application));
        self.application_events = Some(VecDeque::new());
    }

    fn notify_application(&mut self, host: usize, event: Event) -> Outcome {
        let Some(application_events) = &mut self.application_events else { return Ok(()) };
        application_events.push_back((host, event));
        // Take the application's handler out of `self` while it runs. Events caused by the handler's own writes are
        // then queued, and delivered after it returns.
        let Some(mut application) = self.application.take() else { return Ok(()) };
        while let Some((host, event)) =
            self.application_events.as_mut().and_then(VecDeque::pop_front)
        {
            application(self, host, &event)?;
        }
        self.application = Some(application);
        Ok(())
    }

    /// Calls every check.
    fn run_checks(
        &mut self,
        mut question: impl FnMut(&mut dyn Check, &Self) -> Verdict,
    ) -> Outcome {
        let mut checks = mem::take(&mut self.checks);
        let mut verdict = Ok(());
        for check in &mut checks {
            if let Err(what) = question(check.as_mut(), self) {
                verdict = Err(self.broken(check.name(), what));
                break;
            }
        }
        self.checks = checks;
        verdict
    }

    /// Creates the error for an invariant violation at the current time.
    pub fn broken(&self, invariant: &'static str, what: impl Into<String>) -> Broken {
        Broken { invariant, what: what.into(), at: self.fabric.now() }
    }
}

/// The address of a host.
fn address(index: usize) -> SocketAddr {
    let index = u32::try_from(index).unwrap_or(u32::MAX);
    let [_, high, middle, low] = index.to_be_bytes();
    SocketAddr::from(([10, high, middle, low], 7946))
}
