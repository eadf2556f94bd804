//! The stream model: one reliable, ordered connection per pair of hosts, opened on demand.
//!
//! A message is delivered at most once. TCP is modelled by its effects: round trips to open a
//! connection, a growing congestion window, retransmission after a loss or a short cut, and giving up
//! after a long one. When messages may be lost, their sender gets one error per break.

use std::{collections::BTreeMap, collections::VecDeque, time::Duration};

use netdb_gossip_core::time::{Time, micros};

use super::{
    fabric::{Fabric, Scheduled},
    machine::{Delivery, Power},
};

/// The number of round trips needed to open a connection: the TCP handshake, the Noise XX handshake, and the accepting
/// host's confirmation that it admits the connecting host. In this model, the accepting host decides after the first
/// round trip.
const SETUP_ROUND_TRIPS: u32 = 3;
/// How long a connection may take to open.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may go without an acknowledgement.
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// An open connection that has carried nothing for this long is closed.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of messages that wait for one peer.
pub(crate) const QUEUE_MESSAGES: usize = 16;
/// The maximum number of bytes that wait for one peer.
pub(crate) const QUEUE_BYTES: usize = 4 << 20;

/// The payload of a TCP segment, and its headers.
const SEGMENT_BYTES: usize = 1400;
const SEGMENT_OVERHEAD: usize = 66;
/// TCP's initial congestion window, and the largest one in this model.
const INITIAL_WINDOW: usize = 10 * SEGMENT_BYTES;
const MAX_WINDOW: usize = 4 << 20;
/// TCP's shortest retransmission timeout, as in Linux.
const MIN_RTO: Duration = Duration::from_millis(200);
const MAX_RTO: Duration = Duration::from_millis(6_400);
/// How often a host that does not answer is dialled again.
const REDIAL_INTERVAL: Duration = Duration::from_millis(500);

/// Two hosts, the lower index first.
pub(crate) type Pair = (usize, usize);

struct Message {
    bytes: Vec<u8>,
    sent: Time,
    /// When the last byte has left the sender.
    departs_at: Time,
    arrives_at: Time,
    /// Whether every retransmission is lost, so that the connection breaks at `arrives_at`.
    is_lost: bool,
}

#[derive(Default)]
struct Side {
    /// Messages that wait for the connection or are in flight, in order.
    messages: VecDeque<Message>,
    last_arrival: Time,
}

struct Connection {
    id: u64,
    /// The side of the pair that opened the connection.
    dialler: usize,
    open: bool,
    /// The `Machine::process` counter at each end, used to detect restarts.
    processes: [u32; 2],
    sides: [Side; 2],
    window: usize,
    last_used: Time,
}

/// All connections.
#[derive(Default)]
pub(crate) struct Streams {
    connections: BTreeMap<Pair, Connection>,
    next: u64,
}

fn pair(one: usize, other: usize) -> (Pair, usize) {
    if one < other { ((one, other), 0) } else { ((other, one), 1) }
}

/// Returns the (sender, receiver) hosts for one direction of a connection. `side` 0 is the direction from the pair's
/// first host.
fn ends(pair: Pair, side: usize) -> (usize, usize) {
    if side == 0 { (pair.0, pair.1) } else { (pair.1, pair.0) }
}

impl Connection {
    fn side(&mut self, side: usize) -> &mut Side {
        let [low, high] = &mut self.sides;
        if side == 0 { low } else { high }
    }

    fn process(&self, side: usize) -> u32 {
        let [low, high] = self.processes;
        if side == 0 { low } else { high }
    }
}

impl Fabric {
    fn process(&self, host: usize) -> u32 {
        self.machines.get(host).map_or(0, |machine| machine.process)
    }

    fn is_reachable(&mut self, one: usize, other: usize) -> bool {
        let now = self.now();
        [(one, other), (other, one)].into_iter().all(|(from, to)| {
            let mut internet = self.internet.iter_mut();
            self.cuts.passes(from, to)
                && internet.all(|it| it.carry(now, from, to, SEGMENT_OVERHEAD))
        })
    }

    /// Sends a message on the stream to another host.
    pub fn send_stream(&mut self, from: usize, to: usize, message: Vec<u8>) {
        let now = self.now();
        if from == to || to >= self.machines.len() {
            return self.report_failure(from, self.process(from), to, Duration::ZERO);
        }
        let (pair, side) = pair(from, to);
        let processes = [self.process(pair.0), self.process(pair.1)];
        if let Some(old) = self.streams.connections.get(&pair) {
            let idle = old.open && now.since(old.last_used) > IDLE_TIMEOUT;
            let ours = if side == 0 {
                old.processes[0] == processes[0]
            } else {
                old.processes[1] == processes[1]
            };
            if idle || !ours {
                self.break_stream(pair, old.id, Duration::ZERO);
            }
        }
        if !self.streams.connections.contains_key(&pair) {
            self.open_stream(pair, side, processes);
        }
        let Some(connection) = self.streams.connections.get_mut(&pair) else { return };
        let waiting =
            connection.side(side).messages.iter().filter(|queued| queued.departs_at > now);
        let (count, bytes) = waiting.fold((0, 0), |(n, b), queued| (n + 1, b + queued.bytes.len()));
        if count >= QUEUE_MESSAGES || bytes + message.len() > QUEUE_BYTES {
            return self.report_failure(from, self.process(from), to, Duration::ZERO);
        }
        let never = Time(u64::MAX);
        let queued = Message {
            bytes: message,
            sent: now,
            departs_at: never,
            arrives_at: never,
            is_lost: false,
        };
        connection.side(side).messages.push_back(queued);
        if connection.open {
            self.transmit(pair, side);
        }
    }

    fn open_stream(&mut self, pair: Pair, dialler: usize, processes: [u32; 2]) {
        let now = self.now();
        self.streams.next += 1;
        let id = self.streams.next;
        let sides = [Side::default(), Side::default()];
        let connection = Connection {
            id,
            dialler,
            open: false,
            processes,
            sides,
            window: INITIAL_WINDOW,
            last_used: now,
        };
        self.streams.connections.insert(pair, connection);
        let at = now + self.topology.round_trip(pair.0, pair.1);
        self.queue.push(at, Scheduled::Dial { pair, id, since: now });
    }

    /// Handles the end of the first round trip of a connection attempt.
    pub(crate) fn dial(&mut self, pair: Pair, id: u64, since: Time) -> Option<(usize, Delivery)> {
        let now = self.now();
        let (from, to) =
            ends(pair, self.streams.connections.get(&pair).filter(|c| c.id == id)?.dialler);
        let reached = self.is_reachable(from, to) && self.impairments.accepts_connections(to);
        let connection = self.streams.connections.get_mut(&pair)?;
        let to_side = 1 - connection.dialler;
        let machine = self.machines.get(to)?;
        let (power, process) = (machine.power, machine.process);
        let late = machine.slow.as_ref().is_some_and(|slow| slow.backlog_time() > CONNECT_TIMEOUT);
        let paused = machine.paused.is_some() || late;
        match power {
            Power::Dead if reached => self.break_stream(pair, id, Duration::ZERO),
            Power::Up if reached && !paused => {
                if let Some(entry) = connection.processes.get_mut(to_side) {
                    *entry = process;
                }
                return Some((to, Delivery::Dialled { from, connection: id }));
            }
            _ if now.since(since) >= CONNECT_TIMEOUT => self.break_stream(pair, id, Duration::ZERO),
            _ => self.queue.push(now + REDIAL_INTERVAL, Scheduled::Dial { pair, id, since }),
        }
        None
    }

    /// Completes a connection attempt that was reported by [`Delivery::Dialled`]. `admitted` says whether host `to`
    /// accepts the connection from host `from`.
    pub fn answer(&mut self, to: usize, from: usize, connection: u64, admitted: bool) {
        let (pair, _) = pair(from, to);
        let trips = SETUP_ROUND_TRIPS - 1;
        let delay = self.topology.round_trip(from, to) * trips;
        if admitted {
            let opened = Scheduled::Opened { pair, id: connection };
            self.queue.push(self.now() + delay, opened);
        } else {
            self.break_stream(pair, connection, delay);
        }
    }

    pub(crate) fn handle_opened(&mut self, pair: Pair, id: u64) {
        let now = self.now();
        let Some(connection) = self.streams.connections.get_mut(&pair) else { return };
        if connection.id == id {
            connection.open = true;
            connection.last_used = now;
            self.transmit(pair, 0);
            self.transmit(pair, 1);
        }
    }

    /// Transmits all messages of one side that have not left yet.
    fn transmit(&mut self, pair: Pair, side: usize) {
        let now = self.now();
        let (from, to) = ends(pair, side);
        let round_trip = self.topology.round_trip(from, to);
        let link = self.topology.link(from, to).clone();
        let loss = link.loss.max(self.impairments.loss(now, from, to));
        let held = self.impairments.held_until(now, from, to).unwrap_or_default();
        let Some(connection) = self.streams.connections.get_mut(&pair) else { return };
        connection.last_used = now;
        let id = connection.id;
        let mut window = connection.window;
        let Side { messages, last_arrival } = connection.side(side);
        for message in messages.iter_mut().filter(|message| message.departs_at == Time(u64::MAX)) {
            let length = message.bytes.len();
            let wire = length + length.div_ceil(SEGMENT_BYTES).max(1) * SEGMENT_OVERHEAD;
            let Some(receiver) = self.machines.get_mut(to) else { return };
            let taken_in = receiver.into.stream(&self.rate, now, wire);
            let Some(sender) = self.machines.get_mut(from) else { return };
            sender.traffic.messages += 1;
            sender.traffic.stream_bytes += wire as u64;
            message.departs_at = sender.out.stream(&self.rate, now, wire);
            let mut extra = link.latency.draw(&mut sender.draws);
            let mut sent = window;
            while sent < length {
                window = (window * 2).min(MAX_WINDOW);
                sent += window;
                extra += round_trip;
            }
            let (mut stall, mut wait) = (Duration::ZERO, MIN_RTO.max(round_trip * 2));
            while loss > 0 && sender.draws.chance(loss) && stall < ACK_TIMEOUT {
                stall += wait;
                wait *= 2;
            }
            message.is_lost = stall >= ACK_TIMEOUT;
            extra += stall.min(ACK_TIMEOUT) + loss_delay(length, loss, round_trip);
            message.arrives_at =
                (message.departs_at.max(taken_in) + extra).max(held).max(*last_arrival);
            *last_arrival = message.arrives_at;
            let arrive = Scheduled::Arrive { pair, id, side, attempt: 0 };
            self.queue.push(message.arrives_at, arrive);
        }
        connection.window = window;
    }

    /// Delivers the oldest queued message in one direction of a connection. If delivery fails, retries later or breaks
    /// the connection.
    pub(crate) fn handle_arrival(
        &mut self,
        pair: Pair,
        id: u64,
        side: usize,
        attempt: u32,
    ) -> Option<(usize, Delivery)> {
        let now = self.now();
        let (from, to) = ends(pair, side);
        let reached = self.is_reachable(from, to);
        let (power, process) = self.machines.get(to).map(|m| (m.power, m.process))?;
        let connection = self.streams.connections.get_mut(&pair).filter(|c| c.id == id)?;
        let meant = connection.process(1 - side);
        let queue = &mut connection.side(side).messages;
        let first = queue.front().filter(|message| message.arrives_at <= now)?;
        if reached && power == Power::Up && process == meant && !first.is_lost {
            connection.last_used = now;
            let message = connection.side(side).messages.pop_front()?.bytes;
            if connection.side(side).messages.front().is_some_and(|next| next.arrives_at <= now) {
                self.queue.push(now, Scheduled::Arrive { pair, id, side, attempt: 0 });
            }
            return Some((to, Delivery::Stream { from, message }));
        }
        let refused = reached && power != Power::Off;
        if refused || now.since(first.sent) >= ACK_TIMEOUT {
            self.break_stream(pair, id, Duration::ZERO);
        } else {
            let wait = (MIN_RTO * (1 << attempt.min(6))).min(MAX_RTO);
            let again = Scheduled::Arrive { pair, id, side, attempt: attempt + 1 };
            self.queue.push(now + wait, again);
        }
        None
    }

    /// Ends a connection; senders with messages in flight get an error after `delay`.
    pub(crate) fn break_stream(&mut self, pair: Pair, id: u64, delay: Duration) {
        if self.streams.connections.get(&pair).is_none_or(|connection| connection.id != id) {
            return;
        }
        let Some(mut connection) = self.streams.connections.remove(&pair) else { return };
        for side in [0, 1] {
            if !connection.side(side).messages.is_empty() {
                let (from, to) = ends(pair, side);
                self.report_failure(from, connection.process(side), to, delay);
            }
        }
    }

    /// Closes the connection between two hosts.
    pub fn disconnect(&mut self, host: usize, other: usize) {
        let (pair, _) = pair(host, other);
        if let Some(id) = self.streams.connections.get(&pair).map(|connection| connection.id) {
            self.break_stream(pair, id, Duration::ZERO);
        }
    }

    fn report_failure(&mut self, host: usize, process: u32, to: usize, delay: Duration) {
        self.queue.push(self.now() + delay, Scheduled::StreamFailed { host, process, to });
    }

    /// Resets the connections of `host`, as its kernel does when the process exits.
    pub(crate) fn reset_streams(&mut self, host: usize) {
        let now = self.now();
        let of_host: Vec<(Pair, u64)> = self
            .streams
            .connections
            .iter()
            .filter(|(pair, _)| pair.0 == host || pair.1 == host)
            .map(|(pair, connection)| (*pair, connection.id))
            .collect();
        for (pair, id) in of_host {
            let other = if pair.0 == host { pair.1 } else { pair.0 };
            if self.is_reachable(host, other) {
                let at = now + self.topology.link(host, other).latency.typical();
                self.queue.push(at, Scheduled::Reset { pair, id });
            }
        }
    }
}

/// The delay of a long transfer by random loss: TCP's rate is about 1.22 segments per round trip,
/// divided by the square root of the loss rate (Mathis et al., 1997).
fn loss_delay(length: usize, loss: u32, round_trip: Duration) -> Duration {
    if loss == 0 || length <= SEGMENT_BYTES {
        return Duration::ZERO;
    }
    let segments = length.div_ceil(SEGMENT_BYTES) as u64;
    let root = u64::from(loss).isqrt();
    Duration::from_micros(segments * micros(round_trip) * root / 1_220)
}
