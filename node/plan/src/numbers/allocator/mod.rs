//! One node's allocation of addresses, subnets and VNIs, shared by the daemon and the simulator.
//!
//! A [`Ring`] allocates the numbers of one space. The [`Allocator`] owns the rings of all spaces, routes
//! inputs to them and schedules their timeouts. It performs no I/O.
//!
//! | module | contents |
//! | --- | --- |
//! | `borrowed` | numbers in use here that belong to other nodes' ranges |
//! | `commands` | opening spaces, and allocating and releasing numbers |
//! | `inherited` | ranges that were taken over from nodes that may return |
//! | `message` | the framing of requests between nodes |
//! | `open` | the state of one open space: its ring, requesters and users |
//! | `prefetch` | the schedule for refilling reserves |
//! | `takeover` | takeovers and handovers across all spaces |

mod borrowed;
mod commands;
mod inherited;
mod io;
mod message;
mod open;
mod prefetch;
mod takeover;
#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    vec::Vec,
};

use netdb_core::{
    entry::Entry,
    node::{MemberState, NetworkInfo, Roster},
    view::Event,
};
use netdb_gossip_core::{identity::NodeId, time::Time};

pub use self::{
    borrowed::BORROWED,
    inherited::INHERITED,
    io::{Output, Ticket},
    message::question_in,
    open::{Role, Source},
    takeover::Takeover,
};
use self::{message::frame_request, open::OpenSpace};
use crate::numbers::{
    ring::{self, Config, Peers, Ring, Row},
    spaces::SpaceId,
};

/// The table of ranges in the cluster network, and the topic under which nodes ask each other about them.
pub const RANGES: &str = "ranges";
/// How often to call [`Allocator::handle_cluster`] without an event, because the roster also changes with
/// time.
pub const ROSTER_PERIOD: core::time::Duration = core::time::Duration::from_secs(5);
/// How long a starting node waits for its peers before it allocates from the ranges stored on its disk. A live peer
/// responds within this time, and reveals whether other nodes have taken over any of those ranges.
pub const STARTUP_WAIT: core::time::Duration = core::time::Duration::from_secs(3);
/// Maximum number of peer requests awaiting a response. Beyond it, the oldest is dropped and its sender
/// retries.
pub const MAX_QUESTIONS: usize = 1024;

/// The rings of all spaces that are open on a node.
///
/// `Q` is the caller's handle for responding to a peer's request. `T` is the token of a pending allocation,
/// which is dropped if the space is closed.
///
/// # Contract
///
/// After every call that takes `&mut self`, the caller drains [`poll_output`](Self::poll_output) and
/// schedules [`handle_timeout`](Self::handle_timeout) for [`poll_timeout`](Self::poll_timeout).
#[derive(Debug)]
pub struct Allocator<Q, T> {
    me: NodeId,
    config: Config,
    spaces: BTreeMap<SpaceId, OpenSpace<T>>,
    /// How many spaces were opened so far.
    open_count: u64,
    /// The next timeout of each ring.
    due: BTreeSet<(Time, SpaceId)>,
    /// The local copy of [`RANGES`], including spaces that are not open.
    rows: BTreeMap<(SpaceId, u128), Row>,
    /// The local copy of the table of borrowed numbers, which nodes use although other nodes hold their ranges.
    loans: BTreeSet<borrowed::Loan>,
    /// The allocation spaces in which this node uses numbers from other nodes' ranges, even if it has failed to record
    /// them in the table of borrowed numbers.
    spaces_with_loans: BTreeSet<SpaceId>,
    /// When to reconcile `loans` with the numbers in use.
    next_reconcile: Time,
    /// The local copy of the table [`INHERITED`], which lists the ranges that were taken over from lost nodes.
    inheritances: BTreeMap<borrowed::Loan, inherited::Inheritance>,
    /// The deadline of the startup wait for peers, or `None` after it has passed.
    startup_deadline: Option<Time>,
    /// The cluster membership and sync state that was last passed to the allocator of each space.
    peers: Peers,
    /// Nodes that are about to leave the cluster.
    departing: BTreeSet<NodeId>,
    /// A newer value for `peers`, which takes effect only after the table [`RANGES`] has been reread.
    next_peers: Option<Peers>,
    /// When to next check whether this node is running low on free numbers in any space, and should prefetch more from
    /// its peers.
    next_prefetch: Time,
    /// When the latest prefetch began.
    last_search: Time,
    /// Restored allocations for spaces that are not open yet.
    restored: BTreeMap<SpaceId, Vec<u128>>,
    peer_requests: BTreeMap<u64, Q>,
    last_request_handle: u64,
    outputs: VecDeque<Output<Q, T>>,
}

impl<Q, T> Allocator<Q, T> {
    /// Creates an allocator with no open spaces. Supply the stored rows of [`RANGES`] before opening a space. Otherwise
    /// this node has no record of having written its own ranges, and can't use them until it has verified them.
    pub fn new(me: NodeId, config: Config, now: Time) -> Self {
        Self {
            me,
            config,
            spaces: BTreeMap::new(),
            open_count: 0,
            due: BTreeSet::new(),
            rows: BTreeMap::new(),
            loans: BTreeSet::new(),
            spaces_with_loans: BTreeSet::new(),
            next_reconcile: now + borrowed::RECONCILE_INTERVAL,
            inheritances: BTreeMap::new(),
            startup_deadline: Some(now + STARTUP_WAIT),
            peers: Peers::default(),
            departing: BTreeSet::new(),
            next_peers: None,
            next_prefetch: now + prefetch::RESERVE_CHECK_INTERVAL,
            last_search: now,
            restored: BTreeMap::new(),
            peer_requests: BTreeMap::new(),
            last_request_handle: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the next output, or `None` when all outputs are drained.
    pub fn poll_output(&mut self) -> Option<Output<Q, T>> {
        self.outputs.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) must be called at the latest.
    pub fn poll_timeout(&self) -> Time {
        let ring_due = self.due.first().map(|(due, _)| *due);
        [ring_due, self.startup_deadline].into_iter().flatten().fold(self.next_prefetch, Time::min)
    }

    /// Runs the ring timeouts, prefetches and reconciliation that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        if self.startup_deadline.take_if(|end| *end <= now).is_some() {
            self.spaces.values_mut().for_each(|open| open.ring.start_allocating(now));
            self.drain_all(now);
        }
        let due = self.due.iter().take_while(|(due, _)| *due <= now);
        let due: Vec<SpaceId> = due.map(|(_, id)| *id).collect();
        for id in due {
            self.with_space(now, id, |open| open.ring.handle_timeout(now));
        }
        self.prefetch_if_due(now);
        self.reconcile_loans(now);
    }

    /// Whether this node allocates from its ranges, which begins at most [`STARTUP_WAIT`] after startup.
    pub fn is_allocating(&self) -> bool {
        self.startup_deadline.is_none() || self.is_trusted()
    }

    /// Whether this node is sufficiently in sync with the cluster to modify its allocation ranges.
    pub fn is_trusted(&self) -> bool {
        self.peers.is_trusted()
    }

    /// The allocator of one space, or `None` if that space is not open.
    pub fn ring(&self, id: SpaceId) -> Option<&Ring> {
        self.spaces.get(&id).map(|open| &open.ring)
    }

    /// Handles a change to a row of [`RANGES`].
    pub fn handle_event(&mut self, now: Time, event: &Event) {
        if let Some(range_key) = event.kind.entry().and_then(|entry| decode_range_key(entry)) {
            self.apply_row(
                now,
                range_key,
                event.kind.standing().and_then(|entry| decode_row(entry)),
            );
        }
    }

    /// Replaces the contents of [`RANGES`], in response to [`Output::ReadRanges`].
    pub fn handle_ranges(&mut self, now: Time, rows: impl IntoIterator<Item = Arc<Entry>>) {
        let rows =
            rows.into_iter().filter_map(|row| Some((decode_range_key(&row)?, decode_row(&row)?)));
        let rows: BTreeMap<_, _> = rows.collect();
        let gone: Vec<_> =
            self.rows.keys().filter(|range_key| !rows.contains_key(range_key)).copied().collect();
        for range_key in gone {
            self.apply_row(now, range_key, None);
        }
        for (range_key, row) in rows {
            if self.rows.get(&range_key) != Some(&row) {
                self.apply_row(now, range_key, Some(row));
            }
        }
        if let Some(peers) = self.next_peers.take() {
            self.set_peers(now, peers);
        }
    }

    fn apply_row(&mut self, now: Time, range_key: (SpaceId, u128), row: Option<Row>) {
        let is_mine = |row: &Row| row.holder == self.me;
        let was_held =
            self.rows.get(&range_key).is_some_and(|r| is_mine(r) && r.state == ring::State::Held);
        let is_taken_away = was_held && !row.as_ref().is_some_and(is_mine);
        if let Some(row) = row.as_ref().filter(|row| is_mine(row)) {
            self.record_inheritance(range_key, row);
        }
        match row.clone() {
            Some(row) => self.rows.insert(range_key, row),
            None => self.rows.remove(&range_key),
        };
        let (id, start) = range_key;
        self.with_space(now, id, |open| open.ring.handle_row(now, start, row));
        if is_taken_away {
            self.write_loans(id);
        }
    }

    /// Updates the membership. `cluster` is the sync state of the cluster network, and must be read after
    /// `members` and `roster`.
    pub fn handle_cluster(
        &mut self,
        now: Time,
        cluster: Option<&NetworkInfo>,
        members: impl IntoIterator<Item = (NodeId, MemberState)>,
        roster: Arc<Roster>,
    ) {
        let peers = Peers::new(self.me, cluster, members, roster);
        if peers.is_trusted() && !self.peers.is_trusted() {
            // Reread the ranges before treating this node as in sync, because the events for the newly synchronised
            // rows may not have been delivered yet.
            self.next_peers = Some(peers);
            self.outputs.push_back(Output::ReadRanges);
        } else {
            self.next_peers = None;
            self.set_peers(now, peers);
        }
    }

    fn set_peers(&mut self, now: Time, peers: Peers) {
        if self.peers == peers {
            return;
        }
        for open in self.spaces.values_mut().filter(|open| !open.is_local) {
            open.ring.handle_peers(now, &peers);
            open.bootstrap_if_ready();
        }
        self.peers = peers;
        self.drain_all(now);
    }

    /// Handles a peer's request with the topic [`RANGES`]. A request for a space that is not open gets no
    /// response.
    pub fn handle_question(&mut self, now: Time, from: NodeId, question: &[u8], asker: Q) {
        let Some((id, question)) = question_in(question) else { return };
        let Some(open) = self.spaces.get_mut(&id).filter(|open| !open.is_local) else { return };
        if self.peer_requests.len() >= MAX_QUESTIONS {
            self.peer_requests.pop_first();
        }
        self.last_request_handle += 1;
        self.peer_requests.insert(self.last_request_handle, asker);
        open.ring.handle_ask(now, from, question, self.last_request_handle);
        self.drain(now, id);
    }

    /// Handles the response to an [`Output::Ask`]. `None` means that the request failed or timed out.
    pub fn handle_answer(&mut self, now: Time, ask: Ticket, answer: Option<&[u8]>) {
        let open = self.spaces.get_mut(&ask.space).filter(|open| open.opening == ask.opening);
        if let Some(open) = open {
            open.ring.handle_answer(now, ask.id, answer);
            self.drain(now, ask.space);
        }
    }

    /// Handles the result of a table write. `taken` is `true` if the write is durable, and `false` if the table refused
    /// it. `shown` is the row's current value in the table.
    pub fn handle_write(&mut self, now: Time, write: Ticket, taken: bool, shown: Option<&Entry>) {
        let shown = shown.and_then(decode_row);
        let open = self.spaces.get_mut(&write.space);
        let Some(open) = open.filter(|open| open.opening == write.opening) else { return };
        if taken {
            open.ring.handle_written(now, write.id, shown);
        } else {
            open.ring.handle_refused(now, write.id, shown);
        }
        if core::mem::take(&mut open.is_bootstrapping) {
            self.outputs.push_back(Output::Founded(write.space));
        }
        self.drain(now, write.space);
    }

    /// Runs `call` on an open space, then drains the outputs of its ring.
    fn with_space<R>(
        &mut self,
        now: Time,
        id: SpaceId,
        call: impl FnOnce(&mut OpenSpace<T>) -> R,
    ) -> Option<R> {
        let result = call(self.spaces.get_mut(&id)?);
        self.drain(now, id);
        Some(result)
    }

    fn drain_all(&mut self, now: Time) {
        let ids: Vec<SpaceId> = self.spaces.keys().copied().collect();
        for id in ids {
            self.drain(now, id);
        }
    }

    fn drain(&mut self, now: Time, id: SpaceId) {
        let Some(open) = self.spaces.get_mut(&id) else { return };
        let ticket = |ticket, opening| Ticket { space: id, opening, id: ticket };
        while let Some(output) = open.ring.poll_output() {
            let output = match output {
                // No other node reads the ranges of a host-local space, so skip the write and report it as complete.
                ring::Output::Write { id, row, .. } if open.is_local => {
                    open.ring.handle_written(now, id, row);
                    continue;
                }
                ring::Output::Write { id: write, start, row } => {
                    let (key, value) = (ring::key(&id.to_bytes(), start), row.map(|r| r.encode()));
                    Some(Output::Write { write: ticket(write, open.opening), key, value })
                }
                ring::Output::Ask { id: ask, to, bytes } => {
                    let question = frame_request(id, &bytes);
                    Some(Output::Ask { ask: ticket(ask, open.opening), to, question })
                }
                ring::Output::Reply { handle, bytes: answer } => {
                    self.peer_requests.remove(&handle).map(|to| Output::Reply { to, answer })
                }
                ring::Output::Given { request, number } => {
                    let taker = open.requesters.remove(&request);
                    taker.map(|taker| Output::Given { taker, space: id, number })
                }
                ring::Output::Refused { request, why } => {
                    open.requesters.remove(&request).map(|taker| Output::Refused { taker, why })
                }
            };
            self.outputs.extend(output);
        }
        if let Some((used, size)) = open.poll_usage_warning() {
            self.outputs.push_back(Output::Warn { called: open.display_name.clone(), used, size });
        }
        let due = open.ring.poll_timeout();
        self.due.remove(&(core::mem::replace(&mut open.due, due), id));
        self.due.insert((due, id));
    }
}

/// Decodes the space and the start of the range from an entry's key.
fn decode_range_key(entry: &Entry) -> Option<(SpaceId, u128)> {
    let (space, start) = ring::parse_key(&entry.row.key)?;
    Some((SpaceId::from_bytes(space)?, start))
}

fn decode_row(entry: &Entry) -> Option<Row> {
    Row::decode(entry.value.as_ref()?).ok()
}
