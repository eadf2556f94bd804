//! [`Mirror`], a decoded copy of a table that can be read without `await`.
//!
//! One task per mirror applies the events of a watch. This module must never hand out the lock on the rows or call a
//! caller's closure under that lock. It must never change [`score`], because different releases have to agree on the
//! owner of a key.

mod follower;
mod rows;

use std::{collections::BTreeMap, hash::Hasher};

use netdb_gossip_core::identity::NodeId;
use serde::{Serialize, de::DeserializeOwned};
use siphasher::sip::SipHasher24;
use tokio::sync::watch;

use self::{follower::Follower, rows::Rows};
use crate::{
    db::NetDb,
    reply::Stopped,
    typed::{DecodeError, TypedTable},
    watch::WatchError,
};

/// A map from strings to values of type `T` that follows a table. Reads need no `await`.
///
/// ```
/// # #[tokio::main] async fn main() -> anyhow::Result<()> {
/// # let config = netdb::Config::local(netdb::Config::IN_MEMORY, netdb::Name::new("a")?);
/// # let network = netdb::NetDb::open_or_init(config).await?.attach("shop").await?;
/// let table = network.table("workers", netdb::Lifetime::Owner)?.typed::<u16>();
/// let workers = table.mirror().await?;
/// table.upsert("worker-1", &8080).await?;
/// workers.caught_up().await?;
/// assert_eq!(workers.get("worker-1"), Some(8080));
/// assert_eq!(workers.owner_of("customer-42").as_deref(), Some("worker-1"));
/// # Ok(()) }
/// ```
///
/// A background task updates the mirror, whether or not you call [`changed`](Self::changed). Clones are cheap and
/// share the rows. A mirror keeps its node running, as a [`Table`](crate::Table) does. Dropping the last clone ends the
/// task and closes its [watch](crate::MAX_WATCHES).
///
/// Reads return copies and hold no lock afterwards, so you can keep a result or an iterator across an `await`.
///
/// In addition to the table's memory, each row takes its key, its decoded value, and about 100 bytes on a 64-bit
/// machine. If a `T` is expensive to clone, mirror an `Arc<T>`, which needs the `rc` feature of serde.
///
/// # Limitations
///
/// - The mirror is slightly behind the table, even for this node's writes, unless you wait for
///   [`caught_up`](Self::caught_up). It can skip intermediate values, and can change between two reads.
/// - Reads omit a row if its key isn't UTF-8 or its value isn't a `T`. [`errors`](Self::errors) lists those rows.
/// - After the node has stopped, reads return the last rows that the mirror received.
#[derive(Clone, Debug)]
pub struct Mirror<T> {
    db: NetDb,
    rows: watch::Receiver<Rows<T>>,
    follower: Follower,
}

impl<T: Serialize + DeserializeOwned> TypedTable<T> {
    /// Returns a [`Mirror`] that contains the rows which this node has now, and follows all later changes.
    pub async fn mirror(&self) -> Result<Mirror<T>, WatchError>
    where
        T: Clone + Send + Sync + 'static,
    {
        let (follower, rows) = Follower::start(self.watch().await?).await?;
        Ok(Mirror { db: self.raw().db.clone(), rows, follower })
    }
}

impl<T: Clone + DeserializeOwned + Send + Sync + 'static> Mirror<T> {
    /// The value of a key. If several nodes have written the key in an `Owner` table, this is the first value of
    /// [`get_all`](Self::get_all), so all nodes choose the same value.
    pub fn get(&self, key: &str) -> Option<T> {
        self.rows.borrow().get(key).first().map(|(_, value)| value.clone())
    }

    /// All values of a key, sorted by the ID of the node that owns the row. A `Cluster` table has at most one.
    pub fn get_all(&self, key: &str) -> Vec<T> {
        self.rows.borrow().get(key).iter().map(|(_, value)| value.clone()).collect()
    }

    /// Like [`get_all`](Self::get_all), with the node that owns each row. The owner is `None` in a `Cluster` table.
    ///
    /// Compare an owner with [`NetDb::id`] to find this node's row, or pass it to [`NetDb::name_of`].
    pub fn get_all_with_owners(&self, key: &str) -> Vec<(Option<NodeId>, T)> {
        self.rows.borrow().get(key).to_vec()
    }

    /// The number of keys for which [`get`](Self::get) returns a value. A key with several owners counts once. This
    /// takes constant time.
    pub fn len(&self) -> usize {
        self.rows.borrow().len()
    }

    /// Whether [`len`](Self::len) is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies the keys that start with `prefix`, in order, each with the value that [`get`](Self::get) returns.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let config = netdb::Config::local(netdb::Config::IN_MEMORY, netdb::Name::new("a")?);
    /// # let network = netdb::NetDb::open_or_init(config).await?.attach("chat").await?;
    /// let table = network.table("unread", netdb::Lifetime::Owner)?.typed::<u32>();
    /// table.upsert("lobby/ada", &2).await?;
    /// table.upsert("lobby/ben", &0).await?;
    /// table.upsert("support/ada", &7).await?;
    /// let unread = table.mirror().await?;
    /// assert_eq!(unread.list("support/"), [("support/ada".to_owned(), 7)]);
    /// assert_eq!(unread.iter_prefix("lobby/").filter(|(_, count)| *count > 0).count(), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// Only the matching rows are visited. The result is one state of the mirror, so updates wait until the copy is
    /// complete. For a large part of the table, use [`iter_prefix`](Self::iter_prefix).
    pub fn list(&self, prefix: &str) -> Vec<(String, T)> {
        self.rows.borrow().scan(prefix, None).map(copy).collect()
    }

    /// Like [`list`](Self::list), but copies one row at a time. An empty prefix selects the whole table.
    ///
    /// The iterator holds no lock between rows, so you can read the mirror, write to the table and `await` in the loop.
    /// It returns each key at most once and in order, with the value that the key has at that moment. It includes every
    /// key that exists throughout the iteration, and can include keys that are added meanwhile.
    pub fn iter_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (String, T)> + 'a {
        let mut last: Option<String> = None;
        let next = move || {
            let (key, value) = self.rows.borrow().scan(prefix, last.as_deref()).next().map(copy)?;
            last.get_or_insert_default().clone_from(&key);
            Some((key, value))
        };
        std::iter::from_fn(next).fuse()
    }

    /// Copies all keys, each with the value that [`get`](Self::get) returns.
    pub fn to_map(&self) -> BTreeMap<String, T> {
        self.list("").into_iter().collect()
    }

    /// Returns an error for each row that currently can't be decoded.
    pub fn errors(&self) -> Vec<DecodeError> {
        self.rows.borrow().errors().cloned().collect()
    }

    /// Assigns `key`, such as a shard or a customer, to one of the table's row keys by rendezvous hashing. Returns
    /// `None` if the table is empty or the node has stopped.
    ///
    /// Let each worker write a row under its own name in an `Owner` table. A worker then gets work when it registers,
    /// and gets the same work after a restart. When a row appears or disappears, only that row's share moves.
    ///
    /// **This is not a lock. During a partition, two nodes can both own a key**, because each side divides all keys
    /// among the rows that it sees. The same happens while a change spreads, and if two workers use one
    /// name. Use it only for work that is safe to do twice.
    ///
    /// The result depends only on `key` and the UTF-8 row keys, and is the same in all releases and on all platforms.
    /// Rows with undecodable values count too, so old and new programs agree during an upgrade. Each call hashes every
    /// row key.
    pub fn owner_of(&self, key: impl AsRef<[u8]>) -> Option<String> {
        if self.db.shared.commands.is_closed() || self.rows.has_changed().is_err() {
            return None;
        }
        let (key, rows) = (key.as_ref(), self.rows.borrow());
        rows.keys().max_by_key(|row_key| (score(key, row_key), *row_key)).map(str::to_owned)
    }

    /// Waits until the rows have changed since the previous call on this handle, or since the mirror was created.
    /// Several changes can be reported as one. Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        self.rows.changed().await.map_err(|_| Stopped)
    }

    /// Waits until the mirror contains every change that this node had made or received at the time of the call, or a
    /// later state of the same row. That includes all writes that have returned, through any handle of this node.
    ///
    /// Call this between a write and a read that depends on it. [`changed`](Self::changed) is no substitute: it can
    /// report another row, and doesn't report a write of the same value.
    ///
    /// This method doesn't wait for peers or for later changes, so it also returns on a busy table. It is cancel-safe,
    /// and doesn't affect what `changed` reports. It returns an error if the node has stopped.
    pub async fn caught_up(&self) -> Result<(), Stopped> {
        self.follower.catch_up(&self.db).await
    }
}

fn copy<T: Clone>((key, value): (&str, &T)) -> (String, T) {
    (key.to_owned(), value.clone())
}

/// The rendezvous score of a row key. The length prefix distinguishes `("ab", "c")` from `("a", "bc")`.
fn score(key: &[u8], row_key: &str) -> u64 {
    let mut hash = SipHasher24::new_with_keys(0, 0);
    hash.write(&(key.len() as u64).to_le_bytes());
    hash.write(key);
    hash.write(row_key.as_bytes());
    hash.finish()
}
