//! [`Table`], the handle for reading, writing and watching the rows of one table.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use netdb_core::{
    entry::{Dot, Lifetime},
    node::{Operation, Receipt, Write},
    view::{Filter, Row},
};
use netdb_gossip_core::identity::Name;

use crate::{
    db::NetDb,
    driver::{Condition, WriteRequest, WriterId},
    reply::Stopped,
    row_error::RowError,
    watch::{Watch, WatchError},
};

/// Page size for [`Table::get`]. A key has one row per owner, and most keys fit in one page.
const GET_PAGE_SIZE: usize = 64;

/// An error from [`Table::with_ttl`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TtlError {
    /// The table has the `Cluster` lifetime.
    #[error("rows of a cluster table can't expire because they have no owner; use an owner table")]
    ClusterTable,
    /// The time to live is zero.
    #[error("the time to live is zero; use a positive duration, or omit it to keep the rows")]
    Zero,
}

/// A named map from keys to values in one network.
///
/// Reads and the conditions of writes see the same rows. In an `Owner` table, that includes the rows of other nodes,
/// unless the handle comes from [`own`](Self::own).
///
/// Writes wait while the links to peers are congested. Waiting writes are scheduled round-robin across
/// `Table` handles, where clones count as one handle. Use separate handles for urgent writes and bulk loads.
///
/// # Cancelling a write
///
/// If you drop the future of a write, for example in `timeout` or `select!`, **the write may have been applied**. The
/// node skips the write if it hasn't reached it yet. Otherwise the whole write takes effect, and is replicated and
/// saved as usual. That is the likely outcome for a `Cluster` row, whose write spends most of its time waiting for the
/// disk.
///
/// The outcome is final once you have dropped the future: [`get_one`](Self::get_one) shows it, and the cancelled write
/// never overwrites a later write. However, a `Cluster` row that you can read may not be on disk yet.
///
/// It is safe to repeat [`upsert`](Self::upsert) and [`delete_if_present`](Self::delete_if_present). A repeated
/// `create`, `delete` or conditional write fails if the first attempt was applied.
#[derive(Clone, Debug)]
pub struct Table {
    pub(crate) db: NetDb,
    network: Name,
    name: Name,
    lifetime: Lifetime,
    writer: WriterId,
    ttl: Option<Duration>,
    /// Whether the handle ignores other nodes' rows.
    is_own: bool,
}

impl Table {
    pub(crate) fn new(db: NetDb, network: Name, name: Name, lifetime: Lifetime) -> Self {
        let writer = db.shared.writers.fetch_add(1, Ordering::Relaxed);
        Self { db, network, name, lifetime, writer, ttl: None, is_own: false }
    }

    /// The table's name.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The kind of table: who may write its rows, and how long they live.
    pub fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    /// Returns a clone of this handle whose writes expire after the time to live (TTL) `ttl`.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let dir = tempfile::tempdir()?;
    /// # let config = netdb::Config::local(dir.path().join("a"), netdb::Name::new("a")?);
    /// # let network = netdb::NetDb::open_or_init(config).await?.attach("shop").await?;
    /// # use std::time::Duration;
    /// let sessions = network.table("sessions", netdb::Lifetime::Owner)?;
    /// let expiring = sessions.with_ttl(Duration::from_secs(30))?;
    /// expiring.upsert("ada", "online").await?; // The row expires in 30 seconds.
    /// expiring.upsert("ada", "online").await?; // The 30 seconds start again.
    /// sessions.upsert("ada", "online").await?; // The row doesn't expire.
    /// # Ok(()) }
    /// ```
    ///
    /// The latest successful write of a row decides whether and when the row expires. This node measures the
    /// TTL on its monotonic clock from when it applies the write, and then deletes the row, even if you have
    /// dropped the handle. Watchers see an ordinary deletion, and don't see renewals with the same value.
    ///
    /// A row never expires early, but it can expire late:
    ///
    /// - While the links are congested, the deletion waits behind the queued writes of this handle and its
    ///   clones. A renewal among those writes keeps the row.
    /// - Peers don't know the TTL. If this node fails, stops or restarts, they treat the row like any other
    ///   `Owner` row.
    pub fn with_ttl(&self, ttl: Duration) -> Result<Self, TtlError> {
        match self.lifetime {
            Lifetime::Cluster => Err(TtlError::ClusterTable),
            Lifetime::Owner if ttl.is_zero() => Err(TtlError::Zero),
            Lifetime::Owner => Ok(Self { ttl: Some(ttl), ..self.clone() }),
        }
    }

    /// Returns a clone of this handle that sees only this node's rows of an `Owner` table, in reads, watches and
    /// conditions. Use it if several nodes write one key on purpose. In a `Cluster` table, it changes nothing.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let config = netdb::Config::local(netdb::Config::IN_MEMORY, netdb::Name::new("a")?);
    /// # let network = netdb::NetDb::open_or_init(config).await?.attach("shop").await?;
    /// let backends = network.table("backends", netdb::Lifetime::Owner)?;
    /// // This succeeds even if other nodes offer `web` too.
    /// backends.own().create("web", "10.0.0.1").await?;
    /// assert!(backends.own().get_one("web").await?.is_some());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn own(&self) -> Self {
        Self { is_own: self.lifetime == Lifetime::Owner, ..self.clone() }
    }

    /// Creates a row, unless [`get`](Self::get) returns one. That checks only this node's copy, so two nodes that create
    /// a key at the same moment both succeed. The later stamp then wins in a `Cluster` table, and an `Owner` table has
    /// both rows. An `Owner` row from this node's own earlier run is replaced, so that a restarted program can
    /// register again.
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn create(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, RowError> {
        self.write(Operation::Create, key, value).await
    }

    /// Updates an existing row. Another node's `Owner` row gives [`RowError::OtherOwner`].
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, RowError> {
        self.write(Operation::Update, key, value).await
    }

    /// Creates or updates a row, without any condition. In an `Owner` table, other nodes keep their rows of the key.
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn upsert(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, RowError> {
        self.write(Operation::Upsert, key, value).await
    }

    /// Deletes an existing row. If the row may be absent, use [`delete_if_present`](Self::delete_if_present).
    ///
    /// The node remembers the deletion in a *tombstone* of about 750 bytes, so deleting rows doesn't free memory at
    /// once. It keeps the tombstone for [`tombstone_life`](crate::Settings::tombstone_life), 30 minutes by default, and
    /// that of a `Cluster` row [longer](crate#guarantees) while a member is absent. For example, deleting 100 different
    /// keys per second holds about 135 MB on every attached node.
    /// [`max_tombstones`](crate::Settings::max_tombstones) limits the number.
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt, RowError> {
        self.write(Operation::Delete, key, []).await
    }

    /// Like [`delete`](Self::delete), but returns `None` instead of an error if the row doesn't exist.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let config = netdb::Config::local(netdb::Config::IN_MEMORY, netdb::Name::new("a")?);
    /// # let network = netdb::NetDb::open_or_init(config).await?.attach("shop").await?;
    /// let sessions = network.table("sessions", netdb::Lifetime::Owner)?;
    /// sessions.upsert("ada", "online").await?;
    /// assert!(sessions.delete_if_present("ada").await?.is_some());
    /// assert!(sessions.delete_if_present("ada").await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// `None` means that nothing was written, so a peer's write that hasn't reached this node yet still takes effect.
    /// If only other nodes have the key in an `Owner` table, the result is [`RowError::OtherOwner`].
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn delete_if_present(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Receipt>, RowError> {
        match self.delete(key).await {
            Err(RowError::NotFound) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Writes a row if [`get_one`](Self::get_one) still returns the `expected` version, and otherwise returns
    /// [`RowError::Conflict`]. `None` expects that the key has no row.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let dir = tempfile::tempdir()?;
    /// # let config = netdb::Config::local(dir.path().join("a"), netdb::Name::new("a")?);
    /// # let network = netdb::NetDb::open_or_init(config).await?.attach("shop").await?;
    /// # use netdb::{Lifetime, RowError};
    /// let jobs = network.table("jobs", Lifetime::Cluster)?;
    /// jobs.create("backup", "waiting").await?;
    /// let version = jobs.get_one("backup").await?.map(|row| row.version());
    /// jobs.compare_and_set("backup", version, "running").await?;
    /// assert_eq!(jobs.compare_and_set("backup", version, "cancelled").await, Err(RowError::Conflict));
    /// # Ok(()) }
    /// ```
    ///
    /// The comparison and the write are atomic **on this node only**, so this is not a distributed lock. As
    /// with [`create`](Self::create), two nodes can both succeed. The version of another node's `Owner` row gives
    /// [`RowError::OtherOwner`], because only that node can replace the row.
    ///
    /// Take the version from [`Row::version`] or [`Receipt::version`]. After a conflict, read the row with
    /// [`get_one`](Self::get_one) instead of waiting for a watch: a write of the same value changes the
    /// version without an event.
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<Dot>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, RowError> {
        self.submit(Operation::Upsert, key.as_ref(), value.as_ref(), Some(Box::new(expected))).await
    }

    /// Deletes a row if it still exists with the `expected` version, and otherwise returns
    /// [`RowError::Conflict`]. The comparison is local, as in [`compare_and_set`](Self::compare_and_set).
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        expected: Dot,
    ) -> Result<Receipt, RowError> {
        self.submit(Operation::Delete, key.as_ref(), &[], Some(Box::new(Some(expected)))).await
    }

    /// The rows of a key: at most one in a `Cluster` table, one per owner in an `Owner` table.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Vec<Row>, Stopped> {
        let key = key.as_ref();
        let filter = self.filter(key);
        let mut found: Vec<Row> = Vec::new();
        loop {
            let after = found.last().map(|row| (&self.network, &row.entry.row));
            let page = self.db.rows_page(&filter, after, GET_PAGE_SIZE).await?;
            // The filter matches by prefix, but exact matches sort first, so stop at the first longer key.
            let before = found.len();
            found.extend(
                page.into_iter().map(|(_, row)| row).take_while(|row| *row.entry.row.key == *key),
            );
            if found.len() < before + GET_PAGE_SIZE {
                return Ok(found);
            }
        }
    }

    /// The first row that [`get`](Self::get) returns. If several nodes have written the key in an `Owner` table, all nodes
    /// choose the same row. For this node's row, use [`own`](Self::own).
    pub async fn get_one(&self, key: impl AsRef<[u8]>) -> Result<Option<Row>, Stopped> {
        let key = key.as_ref();
        let first = self.db.rows_page(&self.filter(key), None, 1).await?.pop();
        Ok(first.map(|(_, row)| row).filter(|row| row.key() == key))
    }

    /// The rows whose key starts with `prefix`, sorted by key and owner.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Row>, Stopped> {
        let rows = self.db.rows(self.filter(prefix.as_ref())).await?;
        Ok(rows.into_iter().map(|(_, row)| row).collect())
    }

    /// Watches the whole table.
    pub async fn watch(&self) -> Result<Watch, WatchError> {
        self.watch_prefix([]).await
    }

    /// Watches the rows whose key starts with `prefix`.
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, WatchError> {
        self.db.watch(self.filter(prefix.as_ref())).await
    }

    /// Returns a filter that selects this table's rows whose key starts with `prefix`.
    pub fn filter(&self, prefix: &[u8]) -> Filter {
        Filter {
            network: Some(self.network.clone()),
            table: Some(self.name.clone()),
            lifetime: Some(self.lifetime),
            prefix: prefix.to_vec(),
            owner: self.is_own.then(|| self.db.id()),
            ..Filter::default()
        }
    }

    /// Applies an operation that is chosen at run time. `value` is ignored for a delete.
    ///
    /// A [cancelled](Self#cancelling-a-write) call may have been applied.
    pub async fn write(
        &self,
        operation: Operation,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, RowError> {
        self.submit(operation, key.as_ref(), value.as_ref(), None).await
    }

    async fn submit(
        &self,
        operation: Operation,
        key: &[u8],
        value: &[u8],
        expected: Option<Box<Option<Dot>>>,
    ) -> Result<Receipt, RowError> {
        let (value, ttl) =
            if operation == Operation::Delete { (&[][..], None) } else { (value, self.ttl) };
        let write = Write {
            network: self.network.clone(),
            table: self.name.clone(),
            lifetime: self.lifetime,
            key: key.to_vec(),
            operation,
            value: Arc::from(value),
        };
        let (writer, condition) = (self.writer, Condition { is_own: self.is_own, expected });
        self.db
            .call_with_reply(move |driver, reply| {
                driver.enqueue_write(WriteRequest { writer, write, condition, ttl, reply });
            })
            .await?
    }
}
