//! A record of the programs' actions and observations during one scenario. This module must never judge them.

use std::{
    cell::{RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use netdb::{DeleteReason, Entry, HealthProblem, NodeId, Row};
use tokio::time::Instant;

/// A key, and its owner if the table has owners.
pub(super) type RowId = (String, Option<NodeId>);
pub(super) type Rows = BTreeMap<RowId, Value>;
/// The number of a program's run. It is unique across all nodes, and increases with each start.
pub(super) type RunId = usize;

/// The value of one write. No two writes have the same serial number, and later writes have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) serial: u64,
    pub(super) is_decodable: bool,
    pub(super) stamp: u64,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) log: Vec<String>,
    pub(super) writes: Vec<Write>,
    pub(super) starts: Vec<Start>,
    /// The time at which each run has ended.
    pub(super) ends: BTreeMap<RunId, Duration>,
    pub(super) watches: Vec<WatchLog>,
    /// The nodes that lost their disks.
    pub(super) lost: BTreeSet<NodeId>,
    /// The running nodes at the moment when the cluster reported convergence.
    pub(super) converged: Vec<Snapshot>,
    /// The same nodes after all timers have expired.
    pub(super) settled: Vec<Snapshot>,
    pub(super) busy_sync: Option<BusySync>,
}

#[derive(Debug)]
pub(super) struct Write {
    pub(super) time: Duration,
    pub(super) run: RunId,
    pub(super) node: NodeId,
    pub(super) row: RowId,
    /// `None` for a deletion.
    pub(super) serial: Option<u64>,
    /// `None` if the caller cancelled the write, which may have been applied anyway.
    pub(super) stamp: Option<u64>,
    /// The value that the writer read just before.
    pub(super) replaced: Option<u64>,
    pub(super) expires: bool,
}

/// The start of a run, whose position in [`History::starts`] is its ID.
pub(super) struct Start {
    pub(super) time: Duration,
    pub(super) node: NodeId,
    /// The number of writes of all nodes before the start.
    pub(super) earlier_writes: usize,
    /// The `Cluster` rows at the start.
    pub(super) rows: Rows,
}

pub(super) struct WatchLog {
    pub(super) run: RunId,
    pub(super) is_slow: bool,
    pub(super) changes: Vec<RowEvent>,
    pub(super) snapshot_ends: usize,
}

#[derive(Clone, Debug)]
pub(super) struct RowEvent {
    pub(super) time: Duration,
    pub(super) row: RowId,
    pub(super) old: Option<Value>,
    pub(super) new: Option<Value>,
    pub(super) reason: Option<DeleteReason>,
}

/// The rows of both tables on one node.
pub(super) struct Snapshot {
    pub(super) run: RunId,
    pub(super) rows: Rows,
    /// The values of each key in the mirrors of the `Cluster` table and the `Owner` table.
    pub(super) mirrors: [BTreeMap<String, Vec<u64>>; 2],
    pub(super) mirror_errors: [usize; 2],
    pub(super) health: Vec<HealthProblem>,
}

/// The result of `wait_synced` on a node that restarted while a peer kept writing.
pub(super) struct BusySync {
    pub(super) has_returned: bool,
    /// The number of rows that the peer had before the wait and kept, but that the node lacked afterwards.
    pub(super) missing_rows: usize,
}

/// Collects a history. Clones add to the same history.
#[derive(Clone)]
pub(super) struct Recorder {
    history: Rc<RefCell<History>>,
    start: Instant,
}

impl History {
    pub(super) fn cluster_writes(&self) -> impl Iterator<Item = &Write> + Clone {
        self.writes.iter().filter(|write| write.row.1.is_none())
    }

    /// The acknowledged `Cluster` writes whose writers kept their disks.
    pub(super) fn durable_writes(&self) -> impl Iterator<Item = &Write> {
        self.cluster_writes().filter(|it| it.stamp.is_some() && !self.lost.contains(&it.node))
    }
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self { history: Rc::default(), start: Instant::now() }
    }

    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }

    pub(super) fn log(&self, line: &str) {
        self.history().log.push(format!("{:>7} ms  {line}", self.now().as_millis()));
    }
}

impl Value {
    pub(super) fn of(entry: &Entry) -> Self {
        let text = str::from_utf8(entry.value()).unwrap().trim_end();
        let serial = text.trim_start_matches('#').parse().unwrap();
        Self { serial, is_decodable: !text.starts_with('#'), stamp: entry.at }
    }
}

pub(super) fn row_id(entry: &Entry) -> RowId {
    (String::from_utf8(entry.key().to_vec()).unwrap(), entry.owner())
}

pub(super) fn rows(list: &[Row]) -> Rows {
    list.iter().map(|row| (row_id(&row.entry), Value::of(&row.entry))).collect()
}
