//! Stores the core's key-value map in one redb file. The file is created atomically, read once at startup,
//! and updated in durable transactions.
//!
//! Why redb: a node needs one ordered map in one file, read completely at the start and changed by
//! small grouped transactions, that is never corrupt whatever happens. redb is that and little more:
//! ACID by copy-on-write B-trees with checksums, a stable file format, pure Rust, no dependency but
//! libc, maintained. `SQLite` and LMDB are as sound but written in C; sled was never finished; an LSM
//! store (fjall, `RocksDB`) offers write throughput that a control plane does not need, at the price of
//! background threads and directories full of files. A log of our own would mean writing redb's hard
//! part again.
//!
//! The core's map is the table `core`; data that the shell needs before a core exists is in `shell`. Opening
//! verifies the checksum of every page, so that damage is found at the start, when an operator is likely to
//! notice. This module must never delete or replace a file, and never trust one that fails the check.

#[cfg(feature = "testing")]
mod simulated;

use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use netdb_core::node::DiskOp;
use netdb_gossip_core::identity::ClusterId;
use redb::{
    Builder, Database, ReadableDatabase, ReadableTable, TableDefinition, backends::FileBackend,
};

#[cfg(feature = "testing")]
pub(crate) use self::simulated::SimulatedFile;
use crate::{
    config::{Config, is_in_memory},
    state_dir::create_private,
};

const CORE_TABLE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("core");
const SHELL_TABLE: TableDefinition<&str, &[u8]> = TableDefinition::new("shell");

/// Keys in the metadata table, [`SHELL_TABLE`].
const FORMAT_KEY: &str = "format";
const CLUSTER_KEY: &str = "cluster";

/// The version of the tables' layout. The core's records have versions of their own.
const FORMAT_VERSION: u8 = 1;

/// Size of redb's page cache. It is small because the data is read only once, at startup.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// The changes of one transaction: the new value of each key, or `None` to delete it.
pub(crate) type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Why the database file can't be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The disk is full.
    #[error("failed to write {}: no space is left on the disk; free some disk space", .0.display())]
    DiskFull(PathBuf),
    /// The file system is mounted read-only, perhaps because the disk fails.
    #[error("{} is on a read-only file system; remount the file system as writable", .0.display())]
    ReadOnly(PathBuf),
    /// Permission to access the file was denied.
    #[error("failed to write {}: permission denied; make the file writable for the user that runs this process", .0.display())]
    NotPermitted(PathBuf),
    /// The content does not match its checksums: another program changed it, or the disk returns wrong
    /// data.
    #[error(
        "{} is damaged ({detail}); restore the state directory from a backup, or move the file aside and \
         join again; nothing was deleted",
        path.display()
    )]
    Damaged {
        /// The path of the affected file.
        path: PathBuf,
        /// A description of the damage.
        detail: String,
    },
    /// Another process has the file open.
    #[error("{} is open in another process; stop that process first", .0.display())]
    InUse(PathBuf),
    /// A later version of this program wrote the file.
    #[error("{} was written by a newer release (format {version}); install that release again", path.display())]
    Later {
        /// The path of the affected file.
        path: PathBuf,
        /// The file's format version.
        version: u8,
    },
    /// The disk is too slow: too many writes are waiting for it.
    #[error("{waiting} writes to {} are still pending; check whether the disk is overloaded or failing", path.display())]
    Behind {
        /// The path of the affected file.
        path: PathBuf,
        /// The number of waiting writes.
        waiting: usize,
    },
    /// Any other system error.
    #[error("failed to access {}: {detail}", path.display())]
    Io {
        /// The path of the affected file.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
}

/// The data loaded from the database file at startup.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(crate) cluster: ClusterId,
    pub(crate) pairs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A handle to the node's database file.
#[derive(Debug)]
pub(crate) struct Storage {
    path: PathBuf,
    /// `None` after a failure: redb accepts nothing more on a handle that has failed, so the next
    /// transaction reopens the file.
    database: Option<Database>,
    #[cfg(feature = "testing")]
    simulated: Option<SimulatedFile>,
}

impl Storage {
    fn new(path: &Path, database: Option<Database>) -> Self {
        Self {
            path: path.to_owned(),
            database,
            #[cfg(feature = "testing")]
            simulated: None,
        }
    }

    /// Writes a new store beside its final path and renames it when complete. The caller holds the
    /// directory's lock, and has made sure that an existing file at `path` may be replaced.
    pub(crate) fn create(
        path: &Path,
        part: &Path,
        cluster: ClusterId,
        ops: Vec<DiskOp>,
    ) -> Result<(), StorageError> {
        let fail = |error: &io::Error| map_io_error(path, error);
        // Remove any partial file left by a process that was killed while creating the store.
        match fs::remove_file(part) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(fail(&error)),
            _ => {}
        }
        let map_redb_error = |error| map_redb_error(path, error);
        let file = create_private(part).map_err(|error| fail(&error))?;
        let database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(FileBackend::new(file))
            .map_err(|error| map_redb_error(error.into()))?;
        let batch = ops.into_iter().map(|op| (op.key, op.value)).collect();
        let shell: [(&str, &[u8]); 2] =
            [(FORMAT_KEY, &[FORMAT_VERSION]), (CLUSTER_KEY, &cluster.0)];
        write(&database, &batch, &shell).map_err(map_redb_error)?;
        database.close().map_err(|error| map_redb_error(error.into()))?;
        fs::rename(part, path).map_err(|error| fail(&error))
    }

    /// Opens a store, verifies it completely and reads it.
    pub(crate) fn open(path: &Path) -> Result<(Self, Contents), StorageError> {
        let database = open(path)?;
        let contents = read(path, &database)?;
        Ok((Self::new(path, Some(database)), contents))
    }

    /// Creates a store that discards all changes. The core holds the whole state in memory anyway.
    pub(crate) fn discarding() -> Self {
        Self::new(Path::new(Config::IN_MEMORY), None)
    }

    /// Creates a store whose file is opened by the first transaction.
    #[cfg(test)]
    pub(crate) fn closed(path: &Path) -> Self {
        Self::new(path, None)
    }

    /// Writes `batch` in one atomic, durable transaction.
    pub(crate) fn apply(&mut self, batch: &Batch) -> Result<(), StorageError> {
        #[cfg(feature = "testing")]
        if let Some(file) = &self.simulated {
            file.lock().extend(batch.clone());
            return Ok(());
        }
        let database = match self.database.take() {
            Some(database) => database,
            None if is_in_memory(&self.path) => return Ok(()),
            None => open(&self.path)?,
        };
        write(&database, batch, &[]).map_err(|error| map_redb_error(&self.path, error))?;
        self.database = Some(database);
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Builds the error that reports a panic in redb.
    pub(crate) fn panic_error(&self) -> StorageError {
        let detail = "the storage engine could not read the file".to_owned();
        StorageError::Damaged { path: self.path.clone(), detail }
    }
}

fn open(path: &Path) -> Result<Database, StorageError> {
    // Reject an empty file as truncated, because redb would silently treat it as a new database.
    let length = fs::metadata(path).map_err(|error| map_io_error(path, &error))?.len();
    if length == 0 {
        let detail = "the file is empty".to_owned();
        return Err(StorageError::Damaged { path: path.to_owned(), detail });
    }
    Builder::new()
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true)
        .open(path)
        .map_err(|error| map_redb_error(path, error.into()))
}

fn write(database: &Database, batch: &Batch, shell: &[(&str, &[u8])]) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut table = transaction.open_table(CORE_TABLE)?;
        for (key, value) in batch {
            match value {
                Some(value) => table.insert(key.as_slice(), value.as_slice())?,
                None => table.remove(key.as_slice())?,
            };
        }
        let mut table = transaction.open_table(SHELL_TABLE)?;
        for (key, value) in shell {
            table.insert(*key, *value)?;
        }
    }
    Ok(transaction.commit()?)
}

fn read(path: &Path, database: &Database) -> Result<Contents, StorageError> {
    let damaged =
        |detail: &str| StorageError::Damaged { path: path.to_owned(), detail: detail.to_owned() };
    let (shell, pairs) = read_tables(database).map_err(|error| map_redb_error(path, error))?;
    match shell.get(FORMAT_KEY).map(Vec::as_slice) {
        Some([FORMAT_VERSION]) => {}
        Some([version]) => {
            return Err(StorageError::Later { path: path.to_owned(), version: *version });
        }
        _ => return Err(damaged("the format version is missing")),
    }
    let cluster = shell.get(CLUSTER_KEY).and_then(|bytes| bytes.as_slice().try_into().ok());
    let cluster = ClusterId(cluster.ok_or_else(|| damaged("the cluster ID is missing"))?);
    Ok(Contents { cluster, pairs })
}

type Tables = (BTreeMap<String, Vec<u8>>, Vec<(Vec<u8>, Vec<u8>)>);

fn read_tables(database: &Database) -> Result<Tables, redb::Error> {
    let transaction = database.begin_read()?;
    let mut shell = BTreeMap::new();
    for pair in transaction.open_table(SHELL_TABLE)?.iter()? {
        let (key, value) = pair?;
        shell.insert(key.value().to_owned(), value.value().to_vec());
    }
    let mut pairs = Vec::new();
    for pair in transaction.open_table(CORE_TABLE)?.iter()? {
        let (key, value) = pair?;
        pairs.push((key.value().to_vec(), value.value().to_vec()));
    }
    Ok((shell, pairs))
}

fn map_redb_error(path: &Path, error: redb::Error) -> StorageError {
    let damaged = |detail: String| StorageError::Damaged { path: path.to_owned(), detail };
    match error {
        redb::Error::Io(error) => map_io_error(path, &error),
        redb::Error::Corrupted(detail) => damaged(detail),
        redb::Error::DatabaseAlreadyOpen => StorageError::InUse(path.to_owned()),
        error @ (redb::Error::TableDoesNotExist(_)
        | redb::Error::TableTypeMismatch { .. }
        | redb::Error::TypeDefinitionChanged { .. }
        | redb::Error::TableIsMultimap(_)
        | redb::Error::UpgradeRequired(_)
        | redb::Error::RepairAborted) => damaged(error.to_string()),
        other => StorageError::Io { path: path.to_owned(), detail: other.to_string() },
    }
}

fn map_io_error(path: &Path, error: &io::Error) -> StorageError {
    let path = path.to_owned();
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            StorageError::DiskFull(path)
        }
        ErrorKind::ReadOnlyFilesystem => StorageError::ReadOnly(path),
        ErrorKind::PermissionDenied => StorageError::NotPermitted(path),
        // The file is not a database, or it is truncated.
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
            StorageError::Damaged { path, detail: error.to_string() }
        }
        _ => StorageError::Io { path, detail: error.to_string() },
    }
}

#[cfg(test)]
mod tests;
