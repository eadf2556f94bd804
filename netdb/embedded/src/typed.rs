//! [`TypedTable`], which stores serde values as JSON.
//!
//! Values are decoded one at a time, on the caller's task. A value that can't be decoded must never fail a
//! listing or end a watch.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, StreamExt};
use netdb_core::{
    entry::Dot,
    node::Receipt,
    view::{DeleteReason, Event, EventKind, Row},
};
use netdb_gossip_core::identity::NodeId;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    db::NetDb,
    reply::Stopped,
    row_error::RowError,
    table::{Table, TtlError},
    watch::{Watch, WatchError},
};

/// Maximum length of the parser's message in an error, since the message can quote a whole value.
const MAX_REASON_CHARS: usize = 200;

impl Table {
    /// Returns a clone of this handle that reads and writes values of type `T`. Requires the `json` feature.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let dir = tempfile::tempdir()?;
    /// # let config = netdb::Config::local(dir.path().join("a"), netdb::Name::new("a")?);
    /// # let network = netdb::NetDb::open_or_init(config).await?.attach("shop").await?;
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Price { cents: u32 }
    ///
    /// let prices = network.table("prices", netdb::Lifetime::Cluster)?.typed::<Price>();
    /// prices.upsert("apple", &Price { cents: 40 }).await?;
    /// for row in prices.list("").await? {
    ///     println!("{} costs {}", row.key().escape_ascii(), row.value()?.cents);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn typed<T: Serialize + DeserializeOwned>(&self) -> TypedTable<T> {
        TypedTable::new(self.clone())
    }
}

/// A table with values of type `T`. [`Table::typed`] creates it, and has an example.
///
/// Values are stored as plain JSON, so programs in other languages can share the table. Peers can write any
/// bytes. Reads and watches return such rows like all others, and only [`TypedRow::value`] fails.
///
/// A [cancelled write](Table#cancelling-a-write) may have been applied.
///
/// # Changing the type
///
/// During a rolling upgrade, old and new programs read each other's rows.
///
/// - Make a new field an `Option`, or mark it `#[serde(default)]`.
/// - Old programs ignore a new field, and drop it if they write the row back. To preserve unknown fields,
///   collect them in a `serde_json::Map` that is marked `#[serde(flatten)]`.
/// - Upgrade all readers before you write a new enum variant.
///
/// # Limitations
///
/// A write returns [`RowError::Encode`] unless its JSON can be decoded as `T`. This rejects, for example, maps
/// with structs as keys, values nested 128 levels deep, and an `f64` that is infinite or NaN. In an `Option`,
/// such a number is read as `None`. To read floating-point numbers exactly to the last bit, enable the
/// `float_roundtrip` feature of `serde_json`.
pub struct TypedTable<T> {
    raw: Table,
    value_type: PhantomData<fn() -> T>,
}

impl<T: Serialize + DeserializeOwned> TypedTable<T> {
    /// The same table with values as bytes.
    pub fn raw(&self) -> &Table {
        &self.raw
    }

    /// Returns a clone of this handle whose writes expire. See [`Table::with_ttl`].
    pub fn with_ttl(&self, ttl: Duration) -> Result<Self, TtlError> {
        self.raw.with_ttl(ttl).map(Self::new)
    }

    /// Returns a clone of this handle that sees only this node's rows. See [`Table::own`].
    #[must_use]
    pub fn own(&self) -> Self {
        Self::new(self.raw.own())
    }

    /// Creates a row unless it exists in the local view. See [`Table::create`].
    pub async fn create(&self, key: impl AsRef<[u8]>, value: &T) -> Result<Receipt, RowError> {
        self.raw.create(key, encode(value)?).await
    }

    /// Updates an existing row.
    pub async fn update(&self, key: impl AsRef<[u8]>, value: &T) -> Result<Receipt, RowError> {
        self.raw.update(key, encode(value)?).await
    }

    /// Creates or updates a row.
    pub async fn upsert(&self, key: impl AsRef<[u8]>, value: &T) -> Result<Receipt, RowError> {
        self.raw.upsert(key, encode(value)?).await
    }

    /// Deletes an existing row. If the row may be absent, use [`delete_if_present`](Self::delete_if_present).
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt, RowError> {
        self.raw.delete(key).await
    }

    /// Deletes a row, and returns `None` if it doesn't exist. See [`Table::delete_if_present`].
    pub async fn delete_if_present(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Receipt>, RowError> {
        self.raw.delete_if_present(key).await
    }

    /// Writes a row if it has the `expected` version on this node. See [`Table::compare_and_set`].
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<Dot>,
        value: &T,
    ) -> Result<Receipt, RowError> {
        self.raw.compare_and_set(key, expected, encode(value)?).await
    }

    /// Deletes a row if it has the `expected` version on this node. See [`Table::compare_and_delete`].
    pub async fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        expected: Dot,
    ) -> Result<Receipt, RowError> {
        self.raw.compare_and_delete(key, expected).await
    }

    /// The rows of a key: at most one in a `Cluster` table, one per owner in an `Owner` table.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Vec<TypedRow<T>>, Stopped> {
        Ok(self.raw.get(key).await?.into_iter().map(TypedRow::new).collect())
    }

    /// The first row that [`get`](Self::get) returns. If several nodes have written the key in an `Owner` table, all nodes
    /// choose the same row. For this node's row, use [`own`](Self::own).
    pub async fn get_one(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedRow<T>>, Stopped> {
        Ok(self.raw.get_one(key).await?.map(TypedRow::new))
    }

    /// The rows whose key starts with `prefix`, sorted by key and owner.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<TypedRow<T>>, Stopped> {
        Ok(self.raw.list(prefix).await?.into_iter().map(TypedRow::new).collect())
    }

    /// Watches the whole table.
    pub async fn watch(&self) -> Result<TypedWatch<T>, WatchError> {
        self.watch_prefix([]).await
    }

    /// Watches the rows whose key starts with `prefix`.
    pub async fn watch_prefix(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> Result<TypedWatch<T>, WatchError> {
        Ok(TypedWatch { raw: self.raw.watch_prefix(prefix).await?, value_type: PhantomData })
    }

    fn new(raw: Table) -> Self {
        Self { raw, value_type: PhantomData }
    }
}

// These traits are implemented by hand, because deriving them would require `T` to implement them too.
impl<T> Clone for TypedTable<T> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), value_type: PhantomData }
    }
}

impl<T> fmt::Debug for TypedTable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedTable").field(&self.raw).finish()
    }
}

/// A row of a [`TypedTable`].
#[derive(Clone, Debug)]
pub struct TypedRow<T> {
    raw: Row,
    value_type: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedRow<T> {
    /// The row's key within its table.
    pub fn key(&self) -> &[u8] {
        self.raw.key()
    }

    /// Decodes the value. The result is not cached.
    pub fn value(&self) -> Result<T, DecodeError> {
        serde_json::from_slice(self.raw.value()).map_err(|error| self.error(reason(&error)))
    }

    /// The row's version, for [`TypedTable::compare_and_set`].
    pub fn version(&self) -> Dot {
        self.raw.version()
    }

    /// The owner; `None` in a `Cluster` table.
    pub fn owner(&self) -> Option<NodeId> {
        self.raw.owner()
    }

    /// The undecoded row, with its timestamp and the state of its owner.
    pub fn raw(&self) -> &Row {
        &self.raw
    }

    pub(crate) fn error(&self, reason: String) -> DecodeError {
        DecodeError {
            table: self.raw.entry.row.table.to_string(),
            key: self.key().to_vec(),
            reason,
        }
    }

    fn new(raw: Row) -> Self {
        Self { raw, value_type: PhantomData }
    }
}

/// A row's value is not JSON of the expected type, or its key in a [`Mirror`](crate::Mirror) is not UTF-8.
///
/// The message is a single line of bounded length.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed to decode row \"{}\" of table {table}: {reason}; check that all writers use a compatible type",
    key.escape_ascii()
)]
pub struct DecodeError {
    table: String,
    key: Vec<u8>,
    reason: String,
}

/// A [`Watch`] of a [`TypedTable`]; dropping it closes it. It is also a [`Stream`].
#[derive(Debug)]
pub struct TypedWatch<T> {
    raw: Watch,
    value_type: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedWatch<T> {
    /// The next event; `None` once the node was stopped. Cancel-safe.
    pub async fn next(&mut self) -> Option<TypedEvent<T>> {
        self.raw.next().await.map(Self::typed)
    }

    /// Takes all unread events. This is not cancel-safe.
    pub(crate) async fn catch_up(
        &mut self,
        db: &NetDb,
    ) -> Result<impl ExactSizeIterator<Item = TypedEvent<T>> + use<T>, Stopped> {
        let events = db.drain(std::slice::from_mut(&mut self.raw)).await?;
        Ok(events.into_iter().map(Self::typed))
    }

    fn typed(Event { kind, owner_state, .. }: Event) -> TypedEvent<T> {
        let row = |entry| TypedRow::new(Row { entry, owner_state });
        match kind {
            EventKind::Created { new } => TypedEvent::Created { new: row(new) },
            EventKind::Updated { old, new } => TypedEvent::Updated { old: row(old), new: row(new) },
            EventKind::Deleted { old, reason } => TypedEvent::Deleted { old: row(old), reason },
            EventKind::SnapshotEnd => TypedEvent::SnapshotEnd,
        }
    }
}

impl<T: DeserializeOwned> Stream for TypedWatch<T> {
    type Item = TypedEvent<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.raw.poll_next_unpin(context).map(|event| event.map(Self::typed))
    }
}

/// An event of a [`TypedWatch`].
#[derive(Clone, Debug)]
pub enum TypedEvent<T> {
    /// A row appeared.
    Created {
        /// The current row.
        new: TypedRow<T>,
    },
    /// A row's value changed.
    Updated {
        /// The row as this watcher last saw it.
        old: TypedRow<T>,
        /// The current row.
        new: TypedRow<T>,
    },
    /// A row was deleted or hidden.
    Deleted {
        /// The row as this watcher last saw it.
        old: TypedRow<T>,
        /// Why the row was deleted or hidden.
        reason: DeleteReason,
    },
    /// All rows that existed when the watch began have been reported.
    SnapshotEnd,
}

/// Encodes a value and checks that it can be decoded, because `serde_json` silently writes NaN as `null`.
fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, RowError> {
    let json = serde_json::to_vec(value).map_err(|error| RowError::Encode(reason(&error)))?;
    match serde_json::from_slice::<T>(&json) {
        Ok(_) => Ok(json),
        Err(error) => Err(RowError::Encode(format!("reading it back failed: {}", reason(&error)))),
    }
}

/// Shortens the parser's message and replaces its control characters, so that it is safe to log.
fn reason(error: &serde_json::Error) -> String {
    let mut message = error.to_string().replace(char::is_control, " ");
    if let Some((end, _)) = message.char_indices().nth(MAX_REASON_CHARS) {
        message.replace_range(end.., "…");
        message.shrink_to_fit();
    }
    message
}
