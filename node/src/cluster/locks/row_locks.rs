//! Cluster-wide locks that make a read-modify-write of a row atomic.
//!
//! Rows are written whole, so the later of two concurrent updates would overwrite the earlier. A host
//! therefore requests the lock from the row's coordinator, and waits until it has received the previous
//! holder's write. Hosts on releases without row locks are skipped as coordinators.
//!
//! The last write still wins across a partition, whose sides choose different coordinators, and against a
//! host whose release does not lock rows.

use std::{
    collections::{BTreeMap, VecDeque},
    future::ready,
    time::{Duration, Instant},
};

use netdb::{Entry, MemberState, NetDb, NodeId, Receipt, RowError, ServeError, Stopped};

use crate::{
    cluster::{
        locks::coordinator::{self, Selection},
        rpc::{self, Reply},
    },
    runtime::{tasks, timers::Retry},
};

/// Nodes that are suspected of having failed can still coordinate locks. They usually respond, and excluding them would
/// make hosts that disagree about a suspicion choose different coordinators. Older releases rely on this rule.
const COORDINATOR_SELECTION: Selection =
    Selection { eligible: &[MemberState::Alive, MemberState::Suspect], max_candidates: 8 };
/// Opcode that acquires or renews a lock.
const OP_ACQUIRE: u8 = 1;
/// Opcode that releases a lock.
const OP_RELEASE: u8 = 2;
/// Polling interval while another host holds the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for a lock.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);
/// A lock that is not renewed within this time can pass to a waiter. The holder renews it before writing.
const LEASE_DURATION: Duration = Duration::from_secs(3);
/// A waiter that has not polled for this long is removed from the queue.
const WAITER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a coordinator keeps the stamp of a row's last write. All hosts have received the write by then.
const STAMP_RETENTION: Duration = Duration::from_mins(1);
/// Maximum number of rows that a coordinator tracks. Updates to additional rows are not serialised.
const MAX_ROWS: usize = 4096;

/// The key of a row.
type Key = [u8; 16];
/// A random ID for one acquisition of a lock.
type Ticket = [u8; 8];

/// The timestamp and writer, which together order the writes to a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    at: u64,
    writer: NodeId,
}

impl From<&Entry> for Stamp {
    fn from(entry: &Entry) -> Self {
        Self { at: entry.at, writer: entry.dot.writer.node }
    }
}

impl From<Receipt> for Stamp {
    fn from(receipt: Receipt) -> Self {
        Self { at: receipt.at, writer: receipt.version().writer.node }
    }
}

/// A handle for locking the rows of one table.
#[derive(Clone, Debug)]
pub(crate) struct RowLocks {
    client: coordinator::Client,
}

/// An acquired lock, which grants the exclusive right to update a row.
#[derive(Debug)]
pub(crate) struct RowLock {
    key: Key,
    ticket: Ticket,
    /// The node that granted the lock, or `None` if no coordinator responded.
    coordinator: Option<NodeId>,
    /// Identifies the last write to the row before the lock was acquired. The row must not be read until that write has
    /// been replicated to this host.
    pub(crate) last: Stamp,
    /// The write made under this lock, if any.
    written: Option<Stamp>,
}

impl RowLock {
    /// Records the result of the write made under this lock. A write that is not yet durable counts, because
    /// it is already being replicated.
    pub(crate) fn record_write(&mut self, done: Result<Receipt, RowError>) -> Result<(), RowError> {
        if let Ok(receipt) | Err(RowError::NotDurable { receipt, .. }) = &done {
            self.written = Some((*receipt).into());
        }
        done.map(drop)
    }
}

/// The reason why a row cannot be updated now. The row is unchanged.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum LockError {
    #[error(
        "timed out after {}s waiting for other hosts to finish their updates; try again",
        ACQUIRE_TIMEOUT.as_secs()
    )]
    Busy,
    /// The lock expired before the write.
    #[error("the update conflicts with a concurrent update from another host; try again")]
    Expired,
    #[error("failed to generate random numbers: {0}")]
    Entropy(#[from] getrandom::Error),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl RowLocks {
    /// Spawns this node's coordinator task.
    pub(crate) async fn serve(db: &NetDb, topic: &'static str) -> Result<Self, ServeError> {
        let mut locks = LockTable::default();
        let handle = move |_, request| ready(Ok(Reply::Now(locks.handle(request, Instant::now()))));
        let requests = db.serve(topic).await?;
        tasks::exit_on_panic("the lock coordinator", rpc::serve(requests, Request::decode, handle));
        Ok(Self { client: coordinator::Client::new(db, topic, COORDINATOR_SELECTION) })
    }

    /// Waits until this host holds the lock on a row.
    pub(crate) async fn acquire(&self, key: Key) -> Result<RowLock, LockError> {
        let mut ticket = Ticket::default();
        getrandom::fill(&mut ticket)?;
        let mut retry = Retry::every(POLL_INTERVAL).within(ACQUIRE_TIMEOUT);
        while retry.next().await {
            let (coordinator, last) = match self.request_lock(key, ticket).await? {
                None => (None, Stamp::default()),
                Some((coordinator, Some(last))) => (Some(coordinator), last),
                Some((_, None)) => continue,
            };
            return Ok(RowLock { key, ticket, coordinator, last, written: None });
        }
        Err(LockError::Busy)
    }

    /// Checks that no other host can have changed the row since the lock was acquired. Call this immediately
    /// before the write.
    pub(crate) async fn check(&self, lock: &RowLock) -> Result<(), LockError> {
        let now = self.request_lock(lock.key, lock.ticket).await?;
        let holds = now == lock.coordinator.map(|coordinator| (coordinator, Some(lock.last)));
        if holds { Ok(()) } else { Err(LockError::Expired) }
    }

    /// Releases the lock, and reports the row's latest write to the coordinator.
    pub(crate) async fn release(&self, lock: RowLock) {
        let Some(coordinator) = lock.coordinator else { return };
        let request = Request::Release(lock.key, lock.ticket, lock.written.unwrap_or(lock.last));
        // Ignore a failure: if the release request is lost, the lock's lease expires anyway.
        self.client.send_to_node(coordinator, &request.encode()).await;
    }

    /// Requests or renews a lock. Returns the coordinator and, if the lock was granted, the stamp of the last
    /// write. Returns `None` if no coordinator responds.
    async fn request_lock(
        &self,
        key: Key,
        ticket: Ticket,
    ) -> Result<Option<(NodeId, Option<Stamp>)>, Stopped> {
        let response = self.client.ask(&key, &Request::Acquire(key, ticket).encode()).await?;
        Ok(response.map(|(coordinator, last)| (coordinator, decode_stamp(&last))))
    }
}

/// A request to the coordinator of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Acquire(Key, Ticket),
    /// Releases the lock, and reports the stamp of the row's latest write.
    Release(Key, Ticket, Stamp),
}

impl Request {
    fn encode(self) -> Vec<u8> {
        match self {
            Self::Acquire(key, ticket) => coordinator::encode(OP_ACQUIRE, key, &ticket),
            Self::Release(key, ticket, last) => coordinator::encode(
                OP_RELEASE,
                key,
                &[ticket.as_slice(), &encode_stamp(last)].concat(),
            ),
        }
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (opcode, key, payload) = coordinator::decode(body)?;
        let (ticket, rest) = payload.split_first_chunk()?;
        match opcode {
            OP_ACQUIRE => Some(Self::Acquire(key, *ticket)),
            OP_RELEASE => Some(Self::Release(key, *ticket, decode_stamp(rest)?)),
            _ => None,
        }
    }
}

/// Decodes a stamp. Returns `None` for an empty response, which means that another host holds the lock.
fn decode_stamp(bytes: &[u8]) -> Option<Stamp> {
    let (at, writer) = bytes.split_first_chunk::<8>()?;
    Some(Stamp { at: u64::from_be_bytes(*at), writer: NodeId(writer.try_into().ok()?) })
}

/// The locks that this node coordinates.
#[derive(Debug, Default)]
struct LockTable(BTreeMap<Key, LockState>);

/// The holder and wait queue of one row's lock.
#[derive(Debug)]
struct LockState {
    /// The current holder and the time of its last renewal.
    holder: Option<(Ticket, Instant)>,
    /// The waiters in order of arrival, each with the time of its last poll.
    waiting: VecDeque<(Ticket, Instant)>,
    last: Stamp,
    last_request: Instant,
}

impl LockTable {
    fn handle(&mut self, request: Request, now: Instant) -> Vec<u8> {
        match request {
            Request::Acquire(key, ticket) => {
                self.acquire(key, ticket, now).map_or_default(encode_stamp)
            }
            Request::Release(key, ticket, written) => {
                self.release(&key, ticket, written);
                Vec::new()
            }
        }
    }

    fn acquire(&mut self, key: Key, ticket: Ticket, now: Instant) -> Option<Stamp> {
        if !self.0.contains_key(&key) && self.0.len() >= MAX_ROWS {
            self.0.retain(|_, lock| now.duration_since(lock.last_request) < STAMP_RETENTION);
            if self.0.len() >= MAX_ROWS {
                return Some(Stamp::default());
            }
        }
        let lock = self.0.entry(key).or_insert_with(|| LockState {
            holder: None,
            waiting: VecDeque::new(),
            last: Stamp::default(),
            last_request: now,
        });
        lock.last_request = now;
        lock.acquire(ticket, now).then_some(lock.last)
    }

    fn release(&mut self, key: &Key, ticket: Ticket, written: Stamp) {
        let Some(lock) = self.0.get_mut(key) else { return };
        // Record the write even if the lock has expired, because the write still took effect.
        lock.last = lock.last.max(written);
        lock.holder = lock.holder.filter(|(id, _)| *id != ticket);
        lock.waiting.retain(|(id, _)| *id != ticket);
    }
}

impl LockState {
    /// Grants or renews the lock for `ticket` and returns true, or else queues the ticket.
    fn acquire(&mut self, ticket: Ticket, now: Instant) -> bool {
        let is_recent = |last_request: Instant, within| now.duration_since(last_request) < within;
        let others = self
            .holder
            .filter(|(id, last_request)| *id != ticket && is_recent(*last_request, LEASE_DURATION));
        if others.is_none() && self.holder.is_some_and(|(id, _)| id == ticket) {
            self.holder = Some((ticket, now));
            return true;
        }
        match self.waiting.iter_mut().find(|(id, _)| *id == ticket) {
            Some((_, last_request)) => *last_request = now,
            None => self.waiting.push_back((ticket, now)),
        }
        self.waiting.retain(|(_, last_request)| is_recent(*last_request, WAITER_TIMEOUT));
        if others.is_some() || self.waiting.front().is_none_or(|(id, _)| *id != ticket) {
            return false;
        }
        self.waiting.pop_front();
        self.holder = Some((ticket, now));
        true
    }
}

fn encode_stamp(stamp: Stamp) -> Vec<u8> {
    [stamp.at.to_be_bytes().as_slice(), &stamp.writer.0].concat()
}

#[cfg(test)]
mod tests {
    use netnode_plan::rendezvous;

    use super::*;

    const ROW: Key = [7; 16];

    fn ticket(n: u8) -> Ticket {
        [n; 8]
    }

    fn written(at: u64) -> Stamp {
        Stamp { at, writer: NodeId([1; 16]) }
    }

    #[test]
    fn lock_coordinators_are_the_eight_live_or_suspected_nodes_with_the_top_rendezvous_hashes() {
        use MemberState::{Alive, Failed, Left, Restarting, Suspect};
        let nodes = (0..30).map(|n| NodeId([n; 16]));
        let members =
            nodes.clone().zip([Alive, Suspect, Restarting, Failed, Left].into_iter().cycle());
        let mut eligible: Vec<_> = nodes.filter(|node| node.0[0] % 5 < 2).collect();
        for key in (0..50).map(|n| [n; 16]) {
            eligible.sort_by_key(|node| std::cmp::Reverse(rendezvous::bid(&key, node)));
            assert_eq!(COORDINATOR_SELECTION.candidates(&key, members.clone()), eligible[..8]);
        }
    }

    #[test]
    fn lock_request_wire_format_matches_earlier_releases() {
        let acquire = [&[1][..], &ROW, &[3; 8]].concat();
        let release = [&[2][..], &ROW, &[3; 8], &5_u64.to_be_bytes(), &[1; 16]].concat();
        for (request, bytes) in [
            (Request::Acquire(ROW, ticket(3)), acquire),
            (Request::Release(ROW, ticket(3), written(5)), release),
        ] {
            assert_eq!(request.encode(), bytes);
            assert_eq!(Request::decode(&bytes), Some(request));
        }
    }

    #[test]
    fn row_locks_are_granted_in_fifo_order_with_the_timestamp_of_the_rows_last_write() {
        let (mut locks, now) = (LockTable::default(), Instant::now());
        assert_eq!(locks.acquire(ROW, ticket(1), now), Some(Stamp::default()));
        assert_eq!(locks.acquire(ROW, ticket(2), now), None);
        assert_eq!(locks.acquire(ROW, ticket(3), now), None);
        assert_eq!(locks.acquire(ROW, ticket(1), now), Some(Stamp::default()), "it still holds");
        assert_eq!(locks.acquire([8; 16], ticket(3), now), Some(Stamp::default()), "another row");
        locks.release(&ROW, ticket(1), written(5));
        assert_eq!(locks.acquire(ROW, ticket(3), now), None, "the other one has waited for longer");
        assert_eq!(locks.acquire(ROW, ticket(2), now), Some(written(5)));
        // The stamp of the row's last write must survive both the release of a lock that was never granted, and the
        // release of a lock whose holder wrote nothing.
        locks.release(&ROW, ticket(3), Stamp::default());
        assert_eq!(locks.acquire(ROW, ticket(4), now), None);
        locks.release(&ROW, ticket(2), Stamp::default());
        assert_eq!(locks.acquire(ROW, ticket(4), now), Some(written(5)));
    }

    #[test]
    fn locks_and_waiters_time_out_and_an_expired_holder_learns_that_the_row_has_changed() {
        let (mut locks, now) = (LockTable::default(), Instant::now());
        let first = locks.acquire(ROW, ticket(1), now);
        assert_eq!(locks.acquire(ROW, ticket(2), now), None);
        assert_eq!(
            locks.acquire(ROW, ticket(3), now + WAITER_TIMEOUT),
            None,
            "the second has given up"
        );
        assert_eq!(locks.acquire(ROW, ticket(3), now + LEASE_DURATION), Some(Stamp::default()));
        assert_eq!(
            locks.acquire(ROW, ticket(1), now + LEASE_DURATION),
            None,
            "its lease has expired"
        );
        locks.release(&ROW, ticket(3), written(9));
        assert_ne!(
            locks.acquire(ROW, ticket(1), now + LEASE_DURATION),
            first,
            "the row has changed meanwhile"
        );
    }

    #[test]
    fn lock_table_size_is_bounded() {
        let (mut locks, now) = (LockTable::default(), Instant::now());
        let row = |n: usize| -> Key { (n as u128).to_be_bytes() };
        for n in 0..MAX_ROWS {
            locks.acquire(row(n), ticket(1), now);
        }
        assert_eq!(locks.acquire(ROW, ticket(1), now), Some(Stamp::default()));
        assert_eq!(locks.acquire(ROW, ticket(2), now), Some(Stamp::default()), "in no order");
        assert_eq!(locks.acquire(ROW, ticket(1), now + STAMP_RETENTION), Some(Stamp::default()));
        assert_eq!(
            (locks.0.len(), locks.acquire(ROW, ticket(2), now + STAMP_RETENTION)),
            (1, None)
        );
    }

    #[test]
    fn malformed_lock_requests_are_rejected() {
        let (mut locks, now) = (LockTable::default(), Instant::now());
        for body in [&[][..], &[OP_ACQUIRE; 24], &[OP_RELEASE; 25], &[9; 49]] {
            assert_eq!(Request::decode(body), None, "{body:?}");
        }
        assert_eq!(
            Request::decode(&[OP_ACQUIRE; 25])
                .map(|request| decode_stamp(&locks.handle(request, now))),
            Some(Some(Stamp::default()))
        );
    }
}
