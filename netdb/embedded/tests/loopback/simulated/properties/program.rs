//! The program that runs on each node: it writes, watches and mirrors two tables, and records all of that.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{FutureExt, future::LocalBoxFuture};
use netdb::{
    DeleteReason, EventKind, Filter, Lifetime, Mirror, NetDb, Network, RowError, Table, Watch,
};
use tokio::time::sleep;

use super::history::{
    Recorder, RowEvent, RunId, Snapshot, Start, Value, WatchLog, Write, row_id, rows,
};

const TTL: Duration = Duration::from_secs(2);
/// How long a slow watcher takes for each event.
const SLOW_WATCHER_DELAY: Duration = Duration::from_millis(300);
/// The length of a value that needs a stream, because it doesn't fit into a packet.
const LARGE_VALUE_LEN: usize = 3000;

/// A deliberate fault in the program or the scenario, which looks like a broken guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// The rows of one node reach no other node.
    LocalTable,
    /// A row gets a value that nobody is known to have written.
    UnrecordedWrite,
    /// An overwritten value returns.
    RestoredValue,
    /// A watch reports new rows twice.
    RepeatedEvent,
    /// A restarted node has forgotten its rows.
    ForgottenDisk,
    /// The mirrors don't follow their tables.
    StaleMirror,
    /// One node stays down.
    ForgottenNode,
    /// Rows don't expire.
    EndlessTtl,
    /// A watch reports the removal of a failed owner's row, and shows the row again with the next event.
    ShownHiddenRow,
    /// `wait_synced` returns at once.
    SkippedWait,
}

/// One write of the program.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) lifetime: Lifetime,
    pub(super) key: String,
    pub(super) serial: u64,
    pub(super) kind: WriteKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    Plain,
    Large,
    Undecodable,
    Delete,
    Cancelled,
    Expiring,
}

/// One run of the program.
pub(super) struct Program {
    pub(super) db: NetDb,
    pub(super) network: Network,
    pub(super) tables: [Table; 2],
    pub(super) run: RunId,
    mirrors: Vec<Mirror<u64>>,
    recorder: Recorder,
    bug: Option<Bug>,
}

impl Program {
    pub(super) async fn start(db: NetDb, recorder: Recorder, bug: Option<Bug>) -> Self {
        let run = recorder.history().starts.len();
        let is_local = bug == Some(Bug::LocalTable) && db.name().as_str() == "node-0";
        let network = db.attach_unsynced(if is_local { "local" } else { "app" }).await.unwrap();
        let open =
            |name| [Lifetime::Cluster, Lifetime::Owner].map(|it| network.table(name, it).unwrap());
        let tables = open("rows");
        let stored = &open(if bug == Some(Bug::ForgottenDisk) { "empty" } else { "rows" })[0];
        let rows = rows(&stored.list("").await.unwrap());
        let earlier_writes = recorder.history().writes.len();
        let start = Start { time: recorder.now(), node: db.id(), earlier_writes, rows };
        recorder.log(&format!("run {run} starts on {} {}: {:?}", db.name(), db.id(), start.rows));
        recorder.history().starts.push(start);
        let mut mirrors = Vec::new();
        for table in open(if bug == Some(Bug::StaleMirror) { "empty" } else { "rows" }) {
            mirrors.push(table.typed().mirror().await.unwrap());
        }
        Self { db, network, tables, run, mirrors, recorder, bug }
    }

    /// Opens a watch of both tables, and returns the future that records its events until the node stops.
    pub(super) async fn watch(&self, is_slow: bool) -> LocalBoxFuture<'static, ()> {
        let filter = Filter { lifetime: None, ..self.tables[0].filter(b"") };
        let watch = self.db.watch(filter).await.unwrap();
        let log = WatchLog { run: self.run, is_slow, changes: Vec::new(), snapshot_ends: 0 };
        self.recorder.history().watches.push(log);
        let index = self.recorder.history().watches.len() - 1;
        follow(watch, index, self.recorder.clone(), self.bug).boxed_local()
    }

    pub(super) async fn write(&self, request: &Request) {
        let Request { lifetime, key, serial, kind } = request;
        let owner = (*lifetime == Lifetime::Owner).then(|| self.db.id());
        let table = &self.tables[usize::from(owner.is_some())].own();
        let replaced = table.get_one(key).await.unwrap().map(|row| Value::of(&row.entry).serial);
        let (time, value) = (self.recorder.now(), serial.to_string());
        let result = match kind {
            WriteKind::Delete => Some(table.delete(key).await),
            WriteKind::Large => Some(table.upsert(key, format!("{value:LARGE_VALUE_LEN$}")).await),
            WriteKind::Undecodable => Some(table.upsert(key, format!("#{value}")).await),
            WriteKind::Cancelled => table.upsert(key, value).now_or_never(),
            WriteKind::Expiring if self.bug != Some(Bug::EndlessTtl) => {
                Some(table.with_ttl(TTL).unwrap().upsert(key, value).await)
            }
            WriteKind::Plain | WriteKind::Expiring => Some(table.upsert(key, value).await),
        };
        let stamp = match result {
            Some(Err(RowError::NotFound)) => return,
            result => result.map(|result| result.unwrap().at),
        };
        let write = Write {
            time,
            run: self.run,
            node: self.db.id(),
            row: (key.clone(), owner),
            serial: (*kind != WriteKind::Delete).then_some(*serial),
            stamp,
            replaced,
            expires: *kind == WriteKind::Expiring,
        };
        self.recorder.log(&format!("{kind:?} {write:?}"));
        self.recorder.history().writes.push(write);
    }

    pub(super) async fn snapshot(&self) -> Snapshot {
        let mut list = self.tables[0].list("").await.unwrap();
        list.extend(self.tables[1].list("").await.unwrap());
        let values = |mirror: &Mirror<u64>| -> BTreeMap<_, _> {
            mirror.to_map().into_keys().map(|key| (key.clone(), mirror.get_all(&key))).collect()
        };
        Snapshot {
            run: self.run,
            rows: rows(&list),
            mirrors: [0, 1].map(|index| values(&self.mirrors[index])),
            mirror_errors: [0, 1].map(|index| self.mirrors[index].errors().len()),
            health: self.db.health().await.unwrap(),
        }
    }
}

async fn follow(mut watch: Watch, index: usize, recorder: Recorder, bug: Option<Bug>) {
    let WatchLog { run, is_slow, .. } = recorder.history().watches[index];
    let mut hidden = None;
    while let Some(event) = watch.next().await {
        let (old, new, reason) = match &event.kind {
            EventKind::Created { new } => (None, Some(new), None),
            EventKind::Updated { old, new } => (Some(old), Some(new), None),
            EventKind::Deleted { old, reason } => (Some(old), None, Some(*reason)),
            EventKind::SnapshotEnd => {
                recorder.history().watches[index].snapshot_ends += 1;
                continue;
            }
        };
        let (time, row) = (recorder.now(), row_id(new.or(old).unwrap()));
        let [old, new] = [old, new].map(|entry| entry.map(|entry| Value::of(entry)));
        let change = RowEvent { time, row, old, new, reason };
        recorder.log(&format!("    run {run} sees {change:?} {:?}", event.owner_state));
        let planted = match bug {
            Some(Bug::RepeatedEvent) if old.is_none() => Some(change.clone()),
            Some(Bug::ShownHiddenRow) if reason == Some(DeleteReason::OwnerFailed) => {
                hidden = Some(RowEvent { old: None, new: old, reason: None, ..change.clone() });
                None
            }
            _ => hidden.take().map(|hidden| RowEvent { time, ..hidden }),
        };
        recorder.history().watches[index].changes.extend(planted.into_iter().chain([change]));
        if is_slow {
            sleep(SLOW_WATCHER_DELAY).await;
        }
    }
}
