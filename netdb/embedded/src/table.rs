//! [`Table`], the handle for reading, writing and watching the rows of one table.

use std::sync::{Arc, atomic::Ordering};

use netdb_core::{
    entry::Lifetime,
    node::{Operation, Receipt, Write, WriteError as Refused},
    view::{Filter, Row},
};
use netdb_gossip_core::identity::Name;

use crate::{
    db::{NetDb, Stopped},
    driver::WriterId,
    storage::StorageError,
    watch::{Watch, WatchError},
};

/// Page size for [`Table::get`]. A key has one row per owner, and most keys fit in one page.
const GET_PAGE_SIZE: usize = 64;

/// Why a write was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The node rejected the write. Nothing changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The disk is failing, and a `Cluster` row has to be stored; nothing changed. Write again when
    /// [`NetDb::info`] reports healthy storage.
    #[error("the write was rejected because the disk is not writable: {0}")]
    Storage(StorageError),
    /// The write was made and peers may have it, but the disk failed before it was stored. The node
    /// keeps trying; writing it again does no harm.
    #[error("the write was applied, but is not saved to disk yet: {error}")]
    NotDurable {
        /// The receipt of the applied write.
        receipt: Receipt,
        /// The disk's error.
        error: StorageError,
    },
    /// The node was stopped, possibly after making the write.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A named map from keys to values in one network.
///
/// Writes wait while the links to peers are congested. Waiting writes are scheduled round-robin across
/// `Table` handles, where clones count as one handle. Use separate handles for urgent writes and bulk loads.
#[derive(Clone, Debug)]
pub struct Table {
    db: NetDb,
    network: Name,
    name: Name,
    lifetime: Lifetime,
    writer: WriterId,
}

impl Table {
    pub(crate) fn new(db: NetDb, network: Name, name: Name, lifetime: Lifetime) -> Self {
        let writer = db.shared.writers.fetch_add(1, Ordering::Relaxed);
        Self { db, network, name, lifetime, writer }
    }

    /// The table's name.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The kind of table: who may write its rows, and how long they live.
    pub fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    /// Creates a row. For a `Cluster` table this only guarantees that the row did not exist in the
    /// local view: if two nodes create it at the same moment, both succeed, and the later stamp wins.
    pub async fn create(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        self.write(Operation::Create, key, value).await
    }

    /// Updates an existing row.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        self.write(Operation::Update, key, value).await
    }

    /// Creates or updates a row.
    pub async fn upsert(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        self.write(Operation::Upsert, key, value).await
    }

    /// Deletes an existing row.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt, WriteError> {
        self.write(Operation::Delete, key, []).await
    }

    /// The rows of a key: at most one in a `Cluster` table, one per owner in an `Owner` table.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Vec<Row>, Stopped> {
        let key = key.as_ref();
        let filter = self.filter(key);
        let mut found: Vec<Row> = Vec::new();
        loop {
            let after = found.last().map(|row| (&self.network, &row.entry.row));
            let page = self.db.rows_page(&filter, after, GET_PAGE_SIZE).await?;
            // The key itself sorts before all longer keys with this prefix.
            let before = found.len();
            found.extend(
                page.into_iter().map(|(_, row)| row).take_while(|row| *row.entry.row.key == *key),
            );
            if found.len() < before + GET_PAGE_SIZE {
                return Ok(found);
            }
        }
    }

    /// The only row of a key in a `Cluster` table, or this node's own row in an `Owner` table.
    pub async fn get_one(&self, key: impl AsRef<[u8]>) -> Result<Option<Row>, Stopped> {
        let own = (self.lifetime == Lifetime::Owner).then(|| self.db.id());
        Ok(self.get(key).await?.into_iter().find(|row| row.owner() == own))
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
            ..Filter::default()
        }
    }

    /// Applies an operation that is chosen at run time. `value` is ignored for a delete.
    pub async fn write(
        &self,
        operation: Operation,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Receipt, WriteError> {
        let value = if operation == Operation::Delete { &[] } else { value.as_ref() };
        let write = Write {
            network: self.network.clone(),
            table: self.name.clone(),
            lifetime: self.lifetime,
            key: key.as_ref().to_vec(),
            operation,
            value: Arc::from(value),
        };
        let writer = self.writer;
        self.db
            .call_with_reply(move |driver, reply| driver.enqueue_write(writer, write, reply))
            .await?
    }
}
