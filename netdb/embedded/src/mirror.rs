//! [`Mirror`], a decoded copy of a table that can be read without `await`.
//!
//! One task per mirror applies the events of a watch. This module must never hand out the lock on the rows, and must
//! never change [`score`], because different releases have to agree on the owner of a key.

use std::{collections::BTreeMap, hash::Hasher};

use futures_util::StreamExt;
use netdb_gossip_core::identity::NodeId;
use serde::{Serialize, de::DeserializeOwned};
use siphasher::sip::SipHasher24;
use tokio::sync::watch;

use crate::{
    db::NetDb,
    reply::Stopped,
    typed::{DecodeError, TypedEvent, TypedRow, TypedTable, TypedWatch},
    watch::WatchError,
};

/// Maximum number of events that are applied while readers wait for the lock. Further events form the next batch.
const MAX_BATCH: usize = 64;

/// The values by key, and then by the node that owns the row. Every key has at least one value.
type Rows<T> = BTreeMap<Vec<u8>, BTreeMap<Option<NodeId>, Result<T, DecodeError>>>;

/// A row with its decoded value, or with `None` if the row is gone.
type DecodedChange<T> = (TypedRow<T>, Option<Result<T, DecodeError>>);

/// A map from strings to values of type `T` that follows a table. Reads need no `await`.
///
/// ```
/// # #[tokio::main] async fn main() -> anyhow::Result<()> {
/// # let config = netdb::Config::local(netdb::Config::IN_MEMORY, netdb::Name::new("a")?);
/// # let network = netdb::NetDb::open_or_init(config).await?.ensure_attached("shop").await?;
/// let table = network.table("workers", netdb::Lifetime::Owner)?.typed::<u16>();
/// let mut workers = table.mirror().await?;
/// table.upsert("worker-1", &8080).await?;
/// workers.changed().await?;
/// assert_eq!(workers.get("worker-1"), Some(8080));
/// assert_eq!(workers.owner_of("customer-42").as_deref(), Some("worker-1"));
/// # Ok(()) }
/// ```
///
/// A background task updates the mirror, whether or not you call [`changed`](Self::changed). Clones are cheap and
/// share the rows. A mirror keeps its node running, as a [`Table`](crate::Table) does. Dropping the last clone ends the
/// task and closes its [watch](crate::MAX_WATCHES).
///
/// # Limitations
///
/// - The mirror is slightly behind the table, even for this node's writes. It can skip intermediate values, and can
///   change between two reads.
/// - Reads omit a row if its key isn't UTF-8 or its value isn't a `T`. [`errors`](Self::errors) lists those rows.
/// - After the node has stopped, reads return the last rows that the mirror received.
#[derive(Clone, Debug)]
pub struct Mirror<T> {
    db: NetDb,
    rows: watch::Receiver<Rows<T>>,
}

impl<T: Serialize + DeserializeOwned> TypedTable<T> {
    /// Returns a [`Mirror`] that contains the rows which this node has now, and follows all later changes. To start with
    /// the peers' rows, call [`Network::wait_synced`](crate::Network::wait_synced) first.
    pub async fn mirror(&self) -> Result<Mirror<T>, WatchError>
    where
        T: Clone + Send + Sync + 'static,
    {
        Mirror::start(self.raw().db.clone(), self.watch().await?).await
    }
}

impl<T: Clone + DeserializeOwned + Send + Sync + 'static> Mirror<T> {
    /// The value of a key. If several nodes have written the key in an `Owner` table, this is the first value of
    /// [`get_all`](Self::get_all), so all nodes choose the same value.
    pub fn get(&self, key: &str) -> Option<T> {
        self.rows.borrow().get(key.as_bytes())?.values().flatten().next().cloned()
    }

    /// All values of a key, sorted by the ID of the node that owns the row. A `Cluster` table has at most one.
    pub fn get_all(&self, key: &str) -> Vec<T> {
        let rows = self.rows.borrow();
        rows.get(key.as_bytes()).into_iter().flat_map(BTreeMap::values).flatten().cloned().collect()
    }

    /// Copies all keys, each with the value that [`get`](Self::get) returns.
    pub fn to_map(&self) -> BTreeMap<String, T> {
        let rows = self.rows.borrow();
        let decoded = rows.iter().filter_map(|(key, values)| {
            let value = values.values().flatten().next()?;
            Some((str::from_utf8(key).ok()?.to_owned(), value.clone()))
        });
        decoded.collect()
    }

    /// Returns an error for each row that currently can't be decoded.
    pub fn errors(&self) -> Vec<DecodeError> {
        let rows = self.rows.borrow();
        let values = rows.values().flat_map(BTreeMap::values);
        values.filter_map(|value| value.as_ref().err().cloned()).collect()
    }

    /// Assigns `key`, such as a shard or a customer, to one of the table's row keys by rendezvous hashing. Returns
    /// `None` if the table is empty or the node has stopped.
    ///
    /// Let each worker write a row under its own name in an `Owner` table. A worker then gets work when it registers,
    /// and gets the same work after a restart. When a row appears or disappears, only that row's share moves.
    ///
    /// **This is not a lock. During a partition, two nodes can both own a key**, because each side divides all keys
    /// among the rows that it sees. The same happens while a change spreads, on a replica that hasn't reached its peers
    /// yet, and if two workers use one name. Use it only for work that is safe to do twice.
    ///
    /// The result depends only on `key` and the UTF-8 row keys, and is the same in all releases and on all platforms.
    /// Rows with undecodable values count too, so old and new programs agree during an upgrade. Each call hashes every
    /// row key.
    pub fn owner_of(&self, key: impl AsRef<[u8]>) -> Option<String> {
        if self.db.shared.commands.is_closed() || self.rows.has_changed().is_err() {
            return None;
        }
        let (key, rows) = (key.as_ref(), self.rows.borrow());
        let candidates = rows.keys().filter_map(|row_key| str::from_utf8(row_key).ok());
        candidates.max_by_key(|candidate| score(key, candidate)).map(str::to_owned)
    }

    /// Waits until the rows have changed since the previous call on this handle, or since the mirror was created.
    /// Several changes can be reported as one. Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        self.rows.changed().await.map_err(|_| Stopped)
    }

    /// Loads the existing rows, and starts the task that applies later changes.
    async fn start(db: NetDb, mut events: TypedWatch<T>) -> Result<Self, WatchError> {
        let mut rows = Rows::new();
        while let Some(change) = decode(events.next().await.ok_or(Stopped)?) {
            apply(&mut rows, change);
        }
        let (sender, rows) = watch::channel(rows);
        tokio::spawn(follow(events, sender));
        Ok(Self { db, rows })
    }
}

/// Applies events until the node stops or the last handle of the mirror is dropped.
async fn follow<T: DeserializeOwned>(events: TypedWatch<T>, sender: watch::Sender<Rows<T>>) {
    let batches = events.map(decode).ready_chunks(MAX_BATCH).take_until(sender.closed());
    let mut batches = std::pin::pin!(batches);
    while let Some(batch) = batches.next().await {
        sender.send_modify(|rows| {
            for change in batch.into_iter().flatten() {
                apply(rows, change);
            }
        });
    }
}

/// Decodes the row of an event. Returns `None` for the end of the snapshot.
fn decode<T: DeserializeOwned>(event: TypedEvent<T>) -> Option<DecodedChange<T>> {
    match event {
        TypedEvent::Created { new } | TypedEvent::Updated { new, .. } => {
            let value = match str::from_utf8(new.key()) {
                Ok(_) => new.value(),
                Err(_) => Err(new.error("the key is not UTF-8".to_owned())),
            };
            Some((new, Some(value)))
        }
        TypedEvent::Deleted { old, .. } => Some((old, None)),
        TypedEvent::SnapshotEnd => None,
    }
}

fn apply<T: DeserializeOwned>(rows: &mut Rows<T>, (row, value): DecodedChange<T>) {
    let values = rows.entry(row.key().to_vec()).or_default();
    match value {
        Some(value) => values.insert(row.owner(), value),
        None => values.remove(&row.owner()),
    };
    if values.is_empty() {
        rows.remove(row.key());
    }
}

/// The rendezvous score of a row key. The length prefix distinguishes `("ab", "c")` from `("a", "bc")`.
fn score(key: &[u8], row_key: &str) -> u64 {
    let mut hash = SipHasher24::new_with_keys(0, 0);
    hash.write(&(key.len() as u64).to_le_bytes());
    hash.write(key);
    hash.write(row_key.as_bytes());
    hash.finish()
}
