//! Rows of tables: reading, writing, watching and loading them.

use std::{collections::BTreeMap, fmt};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::payload::{DecodeError, Encoding, Payload, PayloadInput};

/// The lifetime of a table, which determines which hosts can write a row and how long the row exists.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Lifetime {
    /// Each row belongs to the host that wrote it, and disappears when that host fails or leaves.
    Owner,
    /// Any attached host can write any row. Rows exist until they are deleted.
    Cluster,
}

impl Lifetime {
    /// The lifetime's name in queries and command output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Owner => "owner",
            Self::Cluster => "cluster",
        }
    }
}

/// The unique ID of a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Dot {
    /// The ID of the host that made the write, in hexadecimal.
    pub node: String,
    /// The writer's generation, which increases each time netnode starts.
    pub generation: u64,
    /// A number that distinguishes the separate times that the writing host has attached to (started replicating) the
    /// gossip scope.
    pub attachment: u32,
    /// The sequence number of the write.
    pub sequence: u64,
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = self.node.get(..8).unwrap_or(&self.node);
        write!(f, "{short}.{}.{}#{}", self.generation, self.attachment, self.sequence)
    }
}

/// The state of the host that owns a row. Rows with the `cluster` lifetime have no owner and are always `alive`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
// The text form.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum RowState {
    /// The host is responding.
    Alive,
    /// The host may have failed. Its rows are still visible, but clients should avoid sending it new work.
    Suspect,
    /// The host announced that netnode is restarting. Its rows are kept for a grace period.
    Restarting,
    /// The host has failed. Its rows are returned only on request.
    Failed,
    /// A state added by a newer release of netnode.
    #[serde(other)]
    Unknown,
}

impl RowState {
    /// The state as displayed to users.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Row {
    /// The gossip scope that contains the table.
    pub network: String,
    /// The name of the table.
    pub table: String,
    /// The table's lifetime.
    pub lifetime: Lifetime,
    /// The key of the row.
    pub key: Payload,
    /// The value of the row.
    pub value: Payload,
    /// The decoded fields of the value, for built-in tables with a known format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoded: Option<BTreeMap<String, String>>,
    /// The ID of the host that owns the row. Rows with the `cluster` lifetime have no owner.
    pub owner: Option<String>,
    /// The name of the host that owns the row, if known.
    pub owner_name: Option<String>,
    /// The ID of the write that produced the row.
    pub dot: Dot,
    /// The timestamp of the write, in microseconds since the Unix epoch.
    pub stamp_us: u64,
    /// The age of the write in milliseconds, or 0 if its timestamp is in the future.
    pub age_ms: u64,
    /// The state of the host that owns the row.
    pub state: RowState,
}

/// Selects rows. By default, all visible rows in all attached gossip scopes are selected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RowQuery {
    /// Select only rows in this gossip scope or network.
    pub network: Option<String>,
    /// Select only tables with this name.
    pub table: Option<String>,
    /// Select only tables with this lifetime.
    pub lifetime: Option<Lifetime>,
    /// Select only keys that start with this prefix, in the format specified by `encoding`.
    pub prefix: Option<String>,
    /// Select only this key, in the format specified by `encoding`. Cannot be combined with `prefix`.
    pub key: Option<String>,
    /// The encoding of `prefix` or `key`. Defaults to `text`.
    pub encoding: Encoding,
    /// Select only rows owned by the host with this name or ID.
    pub owner: Option<String>,
    /// Include rows owned by failed hosts.
    pub failed: bool,
}

impl RowQuery {
    /// Selects one key.
    #[must_use]
    pub fn with_key(mut self, key: &Payload) -> Self {
        let (encoding, text) = key.encoded();
        (self.encoding, self.key, self.prefix) = (encoding, Some(text.into_owned()), None);
        self
    }

    /// Selects the keys that start with `prefix`.
    #[must_use]
    pub fn with_prefix(mut self, prefix: &Payload) -> Self {
        let (encoding, text) = prefix.encoded();
        (self.encoding, self.prefix, self.key) = (encoding, Some(text.into_owned()), None);
        self
    }

    /// The bytes that keys must start with.
    pub fn prefix_bytes(&self) -> Result<Vec<u8>, DecodeError> {
        self.encoding.decode(self.key.as_ref().or(self.prefix.as_ref()).map_or("", |text| text))
    }

    /// The URL query parameters that differ from their defaults.
    pub fn parameters(&self) -> Vec<(&'static str, &str)> {
        let mut parameters = Vec::new();
        let texts = [
            ("network", &self.network),
            ("table", &self.table),
            ("prefix", &self.prefix),
            ("key", &self.key),
            ("owner", &self.owner),
        ];
        parameters.extend(texts.into_iter().filter_map(|(name, v)| Some((name, v.as_deref()?))));
        parameters.extend(self.lifetime.map(|lifetime| ("lifetime", lifetime.as_str())));
        match self.encoding {
            Encoding::Text => {}
            Encoding::Base64 => parameters.push(("encoding", "base64")),
            Encoding::Hex => parameters.push(("encoding", "hex")),
        }
        if self.failed {
            parameters.push(("failed", "true"));
        }
        parameters
    }
}

/// A summary of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Table {
    /// The gossip scope that contains the table.
    pub network: String,
    /// The name of the table.
    pub table: String,
    /// The table's lifetime. Tables with the same name but different lifetimes are separate tables.
    pub lifetime: Lifetime,
    /// The number of visible rows.
    pub rows: usize,
    /// The total size of the visible keys and values, in bytes.
    pub bytes: usize,
    /// The number of hosts that own rows in the table. Always 0 for the `cluster` lifetime.
    pub owners: usize,
}

/// A write operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
// The text form.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Operation {
    /// Create a row. Fails if the row already exists on this host.
    Create,
    /// Update a row. Fails if the row does not exist on this host.
    Update,
    /// Create a row, or update it if it exists.
    Upsert,
    /// Delete a row. Fails if the row does not exist on this host.
    Delete,
}

impl Operation {
    /// The operation's name in URL queries.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A request to write or delete one row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Write {
    /// The gossip scope or network to write to. This host must be attached to it.
    pub network: String,
    /// The name of the table.
    pub table: String,
    /// The table's lifetime.
    pub lifetime: Lifetime,
    /// The operation to perform.
    pub operation: Operation,
    /// The key of the row, from 1 to 256 bytes long.
    #[schemars(with = "PayloadInput")]
    pub key: Payload,
    /// The value of the row, up to 65,536 bytes long. Omit the value when deleting a row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<PayloadInput>")]
    pub value: Option<Payload>,
}

/// Confirms that a write was applied on this host and is being replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// The ID of the write.
    pub dot: Dot,
    /// The timestamp of the write, in microseconds since the Unix epoch.
    pub stamp_us: u64,
}

/// Query parameters for a bulk load. The request body contains one `LoadRow` per line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Load {
    /// The gossip scope or network to write to. This host must be attached to it.
    pub network: String,
    /// The name of the table.
    pub table: String,
    /// The table's lifetime.
    pub lifetime: Lifetime,
    /// The operation to perform for each row: `create`, `update` or `upsert`.
    pub operation: Operation,
    /// Continue after a row is rejected. By default, the load stops after finishing the writes already in progress.
    #[serde(default)]
    pub keep_going: bool,
}

impl Load {
    /// The URL query parameters, as name-value pairs.
    pub fn parameters(&self) -> Vec<(&'static str, &str)> {
        let mut parameters = vec![
            ("network", self.network.as_str()),
            ("table", self.table.as_str()),
            ("lifetime", self.lifetime.as_str()),
            ("operation", self.operation.as_str()),
        ];
        if self.keep_going {
            parameters.push(("keep_going", "true"));
        }
        parameters
    }
}

/// One row of a bulk load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LoadRow {
    /// The key of the row.
    #[schemars(with = "PayloadInput")]
    pub key: Payload,
    /// The value of the row.
    #[schemars(with = "PayloadInput")]
    pub value: Payload,
}

/// The result of a bulk load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Loaded {
    /// The number of rows written.
    pub written: u64,
    /// The number of rows rejected.
    pub refused: u64,
    /// The errors for the first 16 rejected rows.
    pub refusals: Vec<Refusal>,
    /// The rows that were written but not yet saved to disk. Absent if all rows were saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<Unsaved>,
}

/// Rows that were written in memory and may be lost if netnode stops before saving them to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unsaved {
    /// The number of unsaved rows.
    pub rows: u64,
    /// The storage error that prevented the rows from being saved.
    pub error: crate::error::Problem,
}

/// The maximum number of rejected rows that a bulk load reports individually.
pub const MAX_REFUSALS: usize = 16;

/// A row that was rejected during a bulk load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Refusal {
    /// The line number in the request body, starting at 1.
    pub line: u64,
    /// The reason why the row was rejected.
    pub error: crate::error::Problem,
}

/// An event in a watch stream, which reports changes to rows as seen from this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum WatchEvent {
    /// A row was created or became visible.
    Created {
        /// The new row.
        row: Box<Row>,
    },
    /// The value of a row or the state of its owner changed.
    Updated {
        /// The row after the update.
        row: Box<Row>,
        /// The version of the row that was last sent to this watcher.
        old: Old,
    },
    /// A row was deleted or is no longer visible.
    Deleted {
        /// The version of the row that was last sent to this watcher.
        row: Box<Row>,
        /// The reason why the row is no longer visible.
        reason: DeleteReason,
    },
    /// All rows that existed when the watch started have been sent.
    Snapshot,
    /// The watch is ending because netnode is shutting down.
    End,
}

/// The previous version of an updated row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Old {
    /// The previous value of the row.
    pub value: Payload,
    /// The ID of the previous write.
    pub dot: Dot,
    /// The timestamp of the previous write, in microseconds since the Unix epoch.
    pub stamp_us: u64,
}

/// The reason why a row is no longer visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
// The text form.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum DeleteReason {
    /// The row was deleted.
    Deleted,
    /// The host that owns the row failed. The row reappears if the host recovers.
    #[strum(to_string = "owner failed")]
    OwnerFailed,
    /// The host that owns the row left the cluster.
    #[strum(to_string = "owner left")]
    OwnerLeft,
    /// The row's owner or this host detached from the gossip scope.
    Detached,
    /// A reason added by a newer release of netnode.
    #[serde(other)]
    Unknown,
}

impl DeleteReason {
    /// The reason as displayed to users.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
