//! The environment of the simulated processes: the event queue, the network, streams, disks, clocks and pauses.
//!
//! It knows nothing about nodes: [`Fabric::next`] returns the next input for a process, and the world passes that input
//! to the node. Tests can therefore use it with trivial processes.

use std::{
    collections::BTreeMap, collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration,
};

use netdb_core::node::DiskOp;
use netdb_gossip_core::time::{Now, Time};

use super::{
    content::{Common, Content},
    cuts::Cuts,
    impairments::Impairments,
    internet::Internet,
    link::{Link, Topology},
    machine::{Delivery, Machine, Paused, Power, Slow, Traffic},
    port::{Passage, Rate},
    queue::Queue,
    streams::{Pair, Streams},
};
use crate::{
    seed::Seed,
    trace::{NOBODY, Trace},
};

/// Bytes of IP and UDP headers; they count as traffic and against the MTU.
pub const HEADERS: usize = 28;

/// A scheduled event.
pub(crate) enum Scheduled {
    /// A datagram reaches the network interface of its receiver.
    Datagram { to: usize, from: usize, bytes: Vec<u8> },
    /// A datagram leaves the receive queue of the receiver's network interface.
    Passed { to: usize, from: usize, bytes: Vec<u8> },
    /// A host's disk finishes writing a group of commits.
    Written { host: usize, process: u32 },
    /// A process's timer fires. It has no effect if the process has postponed its deadline since.
    Timer { host: usize, process: u32 },
    /// A paused process resumes.
    Resume { host: usize, until: Time },
    /// A process that the scenario has slowed down finishes handling one input.
    Done { host: usize, process: u32 },
    /// An attempt to open a connection reaches the other host.
    Dial { pair: Pair, id: u64, since: Time },
    /// A connection can carry messages.
    Opened { pair: Pair, id: u64 },
    /// The next message of a connection is due.
    Arrive { pair: Pair, id: u64, side: usize, attempt: u32 },
    /// A connection ends because the process at one end is gone.
    Reset { pair: Pair, id: u64 },
    /// A process learns that messages on a stream may be lost.
    StreamFailed { host: usize, process: u32, to: usize },
    /// A callback that the scenario has scheduled is due. The number identifies the callback.
    Action(u64),
}

/// The environment of the simulated processes: event queue, network, disks and clocks.
pub struct Fabric {
    seed: Seed,
    now: Time,
    pub(crate) queue: Queue<Scheduled>,
    ready: VecDeque<(usize, Delivery)>,
    pub(crate) machines: Vec<Machine>,
    by_addr: BTreeMap<SocketAddr, usize>,
    pub(crate) streams: Streams,
    /// The properties of the links between hosts.
    pub topology: Topology,
    /// The bandwidth and queue size of every host's network port.
    pub rate: Rate,
    /// Partitions and cuts.
    pub cuts: Cuts,
    /// Other impairments of the links.
    pub impairments: Impairments,
    /// The simulated routers and WireGuard links that all packets pass through; `None` if hosts are connected directly.
    pub internet: Option<Internet>,
    /// The trace of the run.
    pub trace: Trace,
    /// The number of events handled.
    pub handled: u64,
}

impl Fabric {
    /// A network without hosts.
    pub fn new(seed: Seed, link: Link, rate: Rate) -> Self {
        Self {
            seed,
            now: Time(0),
            queue: Queue::default(),
            ready: VecDeque::new(),
            machines: Vec::new(),
            by_addr: BTreeMap::new(),
            streams: Streams::default(),
            topology: Topology::uniform(link),
            rate,
            cuts: Cuts::default(),
            impairments: Impairments::new(seed),
            internet: None,
            trace: Trace::default(),
            handled: 0,
        }
    }

    /// Adds a host whose process does not run yet; returns its index.
    pub fn add(&mut self, addr: SocketAddr) -> usize {
        let index = self.machines.len();
        self.machines.push(Machine::new(self.seed, index, addr));
        self.by_addr.insert(addr, index);
        index
    }

    /// The current virtual time, unaffected by any host's clock error.
    pub fn now(&self) -> Time {
        self.now
    }

    /// The readings of a host's clocks.
    pub fn clocks(&self, host: usize) -> Now {
        self.machines.get(host).map_or_else(Now::default, |machine| machine.clock.read(self.now))
    }

    /// The traffic that a host has sent.
    pub fn traffic(&self, host: usize) -> Traffic {
        self.machines.get(host).map_or_else(Traffic::default, |machine| machine.traffic)
    }

    /// Whether a host's process runs (it may be paused).
    pub fn is_up(&self, host: usize) -> bool {
        self.machines.get(host).is_some_and(|machine| machine.power == Power::Up)
    }

    /// Whether a host's process is paused.
    pub fn is_paused(&self, host: usize) -> bool {
        self.machines.get(host).is_some_and(|machine| machine.paused.is_some())
    }

    /// Whether any host's process is slow.
    pub fn any_slow(&self) -> bool {
        self.machines.iter().any(|machine| machine.slow.is_some())
    }

    /// If the host's process is slowed down, returns the time that it needs per input and the number of queued inputs.
    pub fn slowness(&self, host: usize) -> Option<(Duration, usize)> {
        let slow = self.machines.get(host)?.slow.as_ref()?;
        Some((slow.each, slow.waiting.backlog.len()))
    }

    /// Starts a host's process.
    pub fn start(&mut self, host: usize) {
        if let Some(machine) = self.machines.get_mut(host) {
            machine.power = Power::Up;
            machine.process += 1;
            machine.timer = super::machine::Timer::default();
            machine.paused = None;
            machine.slow = None;
        }
    }

    /// Ends a host's process. After a graceful end its commits are written, and messages sent on
    /// streams still arrive. Otherwise the disk loses what is not durable, and the streams break.
    pub fn stop(&mut self, host: usize, power: Power, orderly: bool) {
        let Some(machine) = self.machines.get_mut(host) else { return };
        if machine.power == Power::Up {
            if orderly {
                machine.disk.flush();
            } else {
                machine.disk.crash();
            }
            machine.process += 1;
        }
        machine.power = power;
        machine.paused = None;
        machine.slow = None;
        self.ready.retain(|(to, _)| *to != host);
        if power == Power::Dead {
            self.reset_streams(host);
        }
    }

    /// Pauses a host's process; deliveries wait until it resumes.
    pub fn pause(&mut self, host: usize, span: Duration) {
        let until = self.now + span;
        let Some(machine) = self.machines.get_mut(host) else { return };
        if machine.power != Power::Up {
            return;
        }
        let paused = machine.paused.get_or_insert_with(Paused::default);
        paused.until = paused.until.max(until);
        let until = paused.until;
        self.queue.push(until, Scheduled::Resume { host, until });
    }

    /// Slows down a host's process, so that handling each input takes the time `each`. Zero restores full speed.
    pub fn slow_down(&mut self, host: usize, each: Duration) {
        let Some(machine) = self.machines.get_mut(host) else { return };
        let before = machine.slow.take();
        if machine.power != Power::Up {
            return;
        }
        if !each.is_zero() {
            machine.slow = Some(Slow { each, ..before.unwrap_or_default() });
        } else if let Some(slow) = before {
            self.deliver_backlog(host, slow.waiting);
        }
    }

    /// Sends a datagram.
    pub fn send(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        let Some(sender) = self.machines.get_mut(from) else { return };
        sender.traffic.datagrams += 1;
        sender.traffic.datagram_bytes += (bytes.len() + HEADERS) as u64;
        let passage = sender.out.datagram(&self.rate, self.now, bytes.len());
        let Some(to) = self.by_addr.get(&to).copied() else { return self.record_loss(from, None) };
        let Passage::At(left) = passage else { return self.record_loss(from, Some(to)) };
        let mut internet = self.internet.iter_mut();
        if !self.cuts.passes(from, to)
            || !internet.all(|it| it.carry(self.now, from, to, bytes.len()))
        {
            return self.record_loss(from, Some(to));
        }
        self.impairments.record_sent(self.now, from, to);
        let link = self.topology.link(from, to);
        let loss = link.loss.max(self.impairments.loss(self.now, from, to));
        let draws = &mut sender.draws;
        if bytes.len() + HEADERS > link.mtu || draws.chance(loss) {
            return self.record_loss(from, Some(to));
        }
        let mut arrives = left + link.latency.draw(draws);
        match self.impairments.hold(self.now, from, to, bytes.len()) {
            Ok(held) => arrives = arrives.max(held.unwrap_or_default()),
            Err(()) => return self.record_loss(from, Some(to)),
        }
        if draws.chance(link.reorder) {
            let most = u64::try_from(link.reorder_by.as_micros()).unwrap_or(u64::MAX);
            arrives += Duration::from_micros(draws.between(1, most));
        }
        if draws.chance(link.duplicate) {
            let again = left + link.latency.draw(draws) * 2;
            let bytes = bytes.clone();
            self.queue.push(again, Scheduled::Datagram { to, from, bytes });
        }
        self.queue.push(arrives, Scheduled::Datagram { to, from, bytes });
    }

    /// Counts a datagram as sent, but never delivers it.
    pub fn send_lost(&mut self, from: usize, to: SocketAddr, len: usize) {
        let Some(sender) = self.machines.get_mut(from) else { return };
        sender.traffic.datagrams += 1;
        sender.traffic.datagram_bytes += (len + HEADERS) as u64;
        sender.out.datagram(&self.rate, self.now, len);
        self.record_loss(from, self.by_addr.get(&to).copied());
    }

    fn record_loss(&mut self, from: usize, to: Option<usize>) {
        self.trace.event(self.now, "lost", from, to.map_or(NOBODY, |to| to as u64), &[]);
        if let Some(sender) = self.machines.get_mut(from) {
            sender.traffic.lost += 1;
        }
    }

    /// Commits changes to a host's disk.
    pub fn commit(&mut self, host: usize, id: u64, ops: Vec<DiskOp>) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(host) else { return };
        if let Some(due) = machine.disk.commit(now, id, ops) {
            self.queue.push(due, Scheduled::Written { host, process: machine.process });
        }
    }

    /// Simulates a full disk on `host` if `stalled` is true, and makes the disk writable again otherwise.
    pub fn stall_disk(&mut self, host: usize, stalled: bool) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(host) else { return };
        if let Some(due) = machine.disk.stall(now, stalled) {
            self.queue.push(due, Scheduled::Written { host, process: machine.process });
        }
    }

    /// The durable content of a host's disk.
    pub fn disk(&self, host: usize) -> Content {
        self.machines.get(host).map_or_default(|machine| machine.disk.content().clone())
    }

    /// Returns the cluster-wide records on a host's disk, including pending commits, in a form that other simulated
    /// disks can share to save memory.
    pub fn common_of_disk(&self, host: usize) -> Common {
        let Some(machine) = self.machines.get(host) else { return Common::default() };
        Arc::new(machine.disk.common())
    }

    /// Stores shared records on a host's disk.
    pub fn share_disk(&mut self, host: usize, common: &Common) {
        if let Some(machine) = self.machines.get_mut(host) {
            machine.disk.share(common);
        }
    }

    /// Whether a host's disk has commits that are not durable yet.
    pub fn disk_is_behind(&self, host: usize) -> bool {
        self.machines.get(host).is_some_and(|machine| machine.disk.is_behind())
    }

    /// Writes to the disk of a host that does not run.
    pub fn write_disk(&mut self, host: usize, ops: Vec<DiskOp>) {
        if let Some(machine) = self.machines.get_mut(host) {
            machine.disk.write_now(ops);
        }
    }

    /// Replaces the content of the disk of a host that does not run.
    pub fn replace_disk(&mut self, host: usize, content: Content) {
        if let Some(machine) = self.machines.get_mut(host) {
            machine.disk.replace(content);
        }
    }

    /// The host at an address.
    pub fn host_at(&self, addr: SocketAddr) -> Option<usize> {
        self.by_addr.get(&addr).copied()
    }

    /// Sets a host's wall clock forward or back.
    pub fn jump_clock(&mut self, host: usize, by: Duration, back: bool) {
        if let Some(machine) = self.machines.get_mut(host) {
            machine.clock.jump(by, back);
        }
    }

    /// Changes the drift of a host's clocks. The caller has to set its timer again.
    pub fn drift_clock(&mut self, host: usize, ppm: i32) {
        let now = self.now;
        if let Some(machine) = self.machines.get_mut(host) {
            machine.clock.drift(now, ppm);
        }
    }

    /// Sets the deadline of a process, in the time of its monotonic clock.
    pub fn set_timer(&mut self, host: usize, due: Option<Time>) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(host) else { return };
        machine.timer.due = due.map(|due| machine.clock.when(due).max(now));
        let Some(due) = machine.timer.due else { return };
        // A timer event that fires early reschedules itself, so postponing a deadline needs no new event.
        if machine.timer.queued.is_none_or(|queued| queued > due) {
            machine.timer.queued = Some(due);
            self.queue.push(due, Scheduled::Timer { host, process: machine.process });
        }
    }

    /// Schedules the scenario's callback with the ID `action` for the time `at`.
    pub fn plan(&mut self, at: Time, action: u64) {
        self.queue.push(at.max(self.now), Scheduled::Action(action));
    }

    /// Returns the next delivery due at or before `limit`. If there is none, advances the time to `limit`.
    pub fn next(&mut self, limit: Time) -> Option<(usize, Delivery)> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                return Some(self.deliver(ready));
            }
            let Some((at, event)) = self.queue.pop_until(limit) else {
                self.now = self.now.max(limit);
                return None;
            };
            self.now = self.now.max(at);
            self.handled += 1;
            if let Some((host, delivery)) = self.handle(event)
                && let Some(delivery) = self.defer_if_paused(host, delivery)
            {
                return Some(self.deliver((host, delivery)));
            }
        }
    }

    fn deliver(&mut self, (host, delivery): (usize, Delivery)) -> (usize, Delivery) {
        let (what, other, bytes): (_, u64, &[u8]) = match &delivery {
            Delivery::Datagram { from, bytes, .. } => ("packet", *from as u64, bytes),
            Delivery::Stream { from, message } => ("stream", *from as u64, message),
            Delivery::StreamFailed { to } => ("broken", *to as u64, &[]),
            Delivery::Dialled { from, .. } => ("dialled", *from as u64, &[]),
            Delivery::Committed(ids) => ("durable", ids.last().copied().unwrap_or(0), &[]),
            Delivery::Timer => ("timer", 0, &[]),
            Delivery::Action(id) => ("action", *id, &[]),
        };
        self.trace.event(self.now, what, host, other, bytes);
        (host, delivery)
    }

    fn defer_if_paused(&mut self, host: usize, delivery: Delivery) -> Option<Delivery> {
        let planned = matches!(delivery, Delivery::Action(_));
        match self.machines.get_mut(host).and_then(|machine| machine.paused.as_mut()) {
            Some(paused) if !planned => {
                if !paused.enqueue(delivery) {
                    self.trace.event(self.now, "overflow", host, 0, &[]);
                }
                None
            }
            _ if planned => Some(delivery),
            _ => self.defer_if_busy(host, delivery),
        }
    }

    fn defer_if_busy(&mut self, host: usize, delivery: Delivery) -> Option<Delivery> {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(host) else { return Some(delivery) };
        let Some(slow) = machine.slow.as_mut() else { return Some(delivery) };
        if slow.busy {
            if !slow.waiting.enqueue(delivery) {
                self.trace.event(now, "overflow", host, 0, &[]);
            }
            return None;
        }
        slow.busy = true;
        self.queue.push(now + slow.each, Scheduled::Done { host, process: machine.process });
        Some(delivery)
    }

    /// Called when a slowed-down process has finished handling an input. Returns its next queued input; an expired
    /// timer is delivered after all other inputs.
    fn handle_task_done(&mut self, host: usize, process: u32) -> Option<(usize, Delivery)> {
        let machine = self.machines.get_mut(host)?;
        if machine.process != process {
            return None;
        }
        let slow = machine.slow.as_mut()?;
        slow.busy = false;
        if machine.paused.is_some() {
            // The process is paused, so its next queued input is delivered when the pause ends.
            return None;
        }
        let next = slow.waiting.take()?;
        Some((host, next))
    }

    fn handle(&mut self, event: Scheduled) -> Option<(usize, Delivery)> {
        match event {
            Scheduled::Datagram { to, from, bytes } => self.receive_at_port(to, from, bytes),
            Scheduled::Passed { to, from, bytes } => self.deliver_datagram(to, from, bytes),
            Scheduled::Written { host, process } => self.handle_written(host, process),
            Scheduled::Timer { host, process } => self.handle_timer(host, process),
            Scheduled::Resume { host, until } => {
                self.resume(host, until);
                None
            }
            Scheduled::Done { host, process } => self.handle_task_done(host, process),
            Scheduled::Dial { pair, id, since } => self.dial(pair, id, since),
            Scheduled::Opened { pair, id } => {
                self.handle_opened(pair, id);
                None
            }
            Scheduled::Arrive { pair, id, side, attempt } => {
                self.handle_arrival(pair, id, side, attempt)
            }
            Scheduled::Reset { pair, id } => {
                self.break_stream(pair, id, Duration::ZERO);
                None
            }
            Scheduled::StreamFailed { host, process, to } => {
                let machine = self.machines.get(host)?;
                (machine.process == process).then_some((host, Delivery::StreamFailed { to }))
            }
            Scheduled::Action(id) => Some((0, Delivery::Action(id))),
        }
    }

    fn receive_at_port(
        &mut self,
        to: usize,
        from: usize,
        bytes: Vec<u8>,
    ) -> Option<(usize, Delivery)> {
        // Check again on arrival, because a cut also drops packets that are already in flight.
        if !self.cuts.passes(from, to) || !self.impairments.admits(self.now, from, to) {
            self.record_loss(from, Some(to));
            return None;
        }
        let receiver = self.machines.get_mut(to)?;
        let takes = self.rate.takes(bytes.len());
        match receiver.into.datagram(&self.rate, self.now, bytes.len()) {
            // The receiver's network interface had no queue, so deliver immediately. The transmission time was already
            // counted at the sender's interface.
            Passage::At(passed) if passed <= self.now + takes + Duration::from_micros(1) => {
                self.deliver_datagram(to, from, bytes)
            }
            Passage::At(passed) => {
                self.queue.push(passed, Scheduled::Passed { to, from, bytes });
                None
            }
            Passage::Full => {
                self.record_loss(from, Some(to));
                None
            }
        }
    }

    fn deliver_datagram(
        &mut self,
        to: usize,
        from: usize,
        bytes: Vec<u8>,
    ) -> Option<(usize, Delivery)> {
        if !self.is_up(to) {
            self.record_loss(from, Some(to));
            return None;
        }
        let addr = self.machines.get(from)?.addr;
        Some((to, Delivery::Datagram { from, addr, bytes }))
    }

    fn handle_written(&mut self, host: usize, process: u32) -> Option<(usize, Delivery)> {
        let now = self.now;
        let machine = self.machines.get_mut(host)?;
        if machine.process != process {
            return None;
        }
        let (ids, next) = machine.disk.written(now);
        if let Some(due) = next {
            self.queue.push(due, Scheduled::Written { host, process });
        }
        (!ids.is_empty()).then_some((host, Delivery::Committed(ids)))
    }

    fn handle_timer(&mut self, host: usize, process: u32) -> Option<(usize, Delivery)> {
        let now = self.now;
        let machine = self.machines.get_mut(host)?;
        if machine.process != process || machine.timer.queued != Some(now) {
            return None;
        }
        machine.timer.queued = None;
        let due = machine.timer.due?;
        if due > now {
            machine.timer.queued = Some(due);
            self.queue.push(due, Scheduled::Timer { host, process });
            return None;
        }
        machine.timer.due = None;
        Some((host, Delivery::Timer))
    }

    fn resume(&mut self, host: usize, until: Time) {
        let Some(machine) = self.machines.get_mut(host) else { return };
        let Some(paused) = machine.paused.take_if(|paused| paused.until == until) else { return };
        self.deliver_backlog(host, paused);
    }

    /// Delivers the inputs that accumulated while a process was paused. If the process is slowed down, they are queued
    /// behind its other inputs.
    fn deliver_backlog(&mut self, host: usize, paused: Paused) {
        let now = self.now;
        let machine = self.machines.get_mut(host);
        if let Some((slow, process)) = machine.and_then(|m| Some((m.slow.as_mut()?, m.process))) {
            slow.waiting.append(paused);
            if !slow.busy {
                slow.busy = true;
                self.queue.push(now, Scheduled::Done { host, process });
            }
            return;
        }
        self.ready.extend(paused.backlog.into_iter().map(|delivery| (host, delivery)));
        if paused.timer {
            self.ready.push_back((host, Delivery::Timer));
        }
    }
}
