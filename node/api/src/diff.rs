//! The request and result types for comparing the replicas of two members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    node::Who,
    payload::Payload,
    rows::{Dot, Lifetime},
};

/// Selects the two hosts whose tables are compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiffQuery {
    /// The name, ID or ID prefix of the first host.
    pub left: String,
    /// The name, ID or ID prefix of the second host.
    pub right: String,
    /// Compare only this gossip scope. By default, all scopes that both hosts are attached to are compared.
    #[serde(default)]
    pub network: Option<String>,
}

impl DiffQuery {
    /// The URL query parameters, as name-value pairs.
    pub fn parameters(&self) -> Vec<(&'static str, &str)> {
        let network = self.network.as_deref().map(|network| ("network", network));
        let sides = [("left", &*self.left), ("right", &*self.right)];
        sides.into_iter().chain(network).collect()
    }
}

/// The result of comparing the tables of two hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diff {
    /// The first host in the comparison.
    pub left: Who,
    /// The second host in the comparison.
    pub right: Who,
    /// The worst result among the compared scopes.
    pub verdict: Verdict,
    /// The result for each gossip scope that both hosts are attached to.
    pub networks: Vec<NetworkDiff>,
    /// The scopes that only one of the two hosts is attached to. These scopes do not count as differences.
    pub apart: Vec<Apart>,
}

/// The result of a comparison.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The two hosts have the same data.
    Equal,
    /// The hosts differ only in writes from the last second, which are still propagating.
    OnItsWay,
    /// At least one write has had time to propagate but has not arrived.
    Different,
}

impl Verdict {
    /// The verdict as displayed to users.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::OnItsWay => "on its way",
            Self::Different => "different",
        }
    }
}

/// A gossip scope that only one of the two compared hosts is attached to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Apart {
    /// The name of the scope.
    pub network: String,
    /// The host that is attached to the scope.
    pub attached: Who,
}

/// The comparison of one gossip scope on two hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkDiff {
    /// The name of the scope.
    pub network: String,
    /// The result of the comparison for this scope.
    pub verdict: Verdict,
    /// A summary of the first host's copy of the scope.
    pub left: NetworkCopy,
    /// A summary of the second host's copy of the scope.
    pub right: NetworkCopy,
    /// The writers whose received writes or stored rows differ between the two hosts.
    pub writers: Vec<WriterDiff>,
    /// The rows that differ, sorted by table and key.
    pub rows: Vec<RowDiff>,
    /// Whether more rows may differ than are listed.
    pub more: bool,
}

/// A summary of one host's copy of a gossip scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkCopy {
    /// Whether the host reports that its copy is in sync with its peers.
    pub synced: bool,
    /// The number of rows stored.
    pub rows: u64,
    /// A hash of the rows stored, in hexadecimal.
    pub held: String,
    /// A hash of the writes received, in hexadecimal.
    pub received: String,
}

/// The comparison of one writer's stream of writes on two hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WriterDiff {
    /// The host that made the writes.
    pub writer: Who,
    /// The lifetime of the tables that the stream writes to.
    pub lifetime: Lifetime,
    /// The writer's generation, which increases each time netnode starts.
    pub generation: u64,
    /// The number that identifies the writer's attachment to the scope.
    pub attachment: u32,
    /// The result of comparing the writes received. Differences in stored rows are listed separately.
    pub verdict: Verdict,
    /// The progress of the first host, or null if that host has no record of the stream.
    pub left: Option<Progress>,
    /// The progress of the second host, or null if that host has no record of the stream.
    pub right: Option<Progress>,
}

/// How much of a stream of writes a host has received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Progress {
    /// The sequence number up to which all writes have been received.
    pub contiguous: u64,
    /// The number of stored rows that came from the stream.
    pub rows: u64,
}

/// A row that differs between two hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RowDiff {
    /// The name of the table.
    pub table: String,
    /// The table's lifetime.
    pub lifetime: Lifetime,
    /// The key of the row.
    pub key: Payload,
    /// The host that owns the row. Rows with the `cluster` lifetime have no owner.
    pub owner: Option<Who>,
    /// The state of the row on the first host.
    pub left: Standing,
    /// The state of the row on the second host.
    pub right: Standing,
    /// The age of the more recent of the two writes, in milliseconds.
    pub age_ms: u64,
    /// Whether the row was written within the last second and may still be propagating.
    pub on_its_way: bool,
}

/// The state of a row on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Standing {
    /// The host stores the row.
    Held {
        /// The ID of the write that produced the row.
        dot: Dot,
    },
    /// The host stores a tombstone, which records that the row was deleted.
    Deleted {
        /// The ID of the write that deleted the row.
        dot: Dot,
    },
    /// The host received the write but no longer stores the row.
    Gone,
    /// The host has not received the write.
    NotReceived,
}
