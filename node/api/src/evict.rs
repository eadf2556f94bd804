//! Throwing nodes out of the cluster, and the key that it takes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// Asks to throw nodes out for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Evict {
    /// Members, by name, id or the start of an id.
    pub nodes: Vec<String>,
    /// The members that they let in as well, and those that these let in.
    #[serde(default)]
    pub with_let_in: bool,
    /// Even if fewer than half of the members would stay, or some don't trust the key.
    #[serde(default)]
    pub force: bool,
    /// Only say who would go.
    #[serde(default)]
    pub check: bool,
}

/// Who was thrown out, or would be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Evicted {
    /// The nodes.
    pub evicted: Vec<Who>,
    /// Members that they let in and that stay.
    pub let_in: Vec<Who>,
    /// The number of members that stay.
    pub staying: usize,
}

/// All evictions so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Evictions {
    /// The evicted nodes.
    pub evicted: Vec<Who>,
    /// Members that have not confirmed all evictions: they may still talk to the evicted.
    pub unconfirmed: Vec<Who>,
}

/// Who may evict nodes from the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Authority {
    /// The public key, if the answering node knows it, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Whether the answering node holds the secret key.
    pub here: bool,
    /// The cluster was founded by an older release, and has no such key yet.
    pub missing: bool,
    /// Members of such a cluster that don't trust the key yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_trusted_by: Vec<Who>,
    /// While the answering node obeys no key: members that say they obey one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others_obey: Vec<Who>,
}

/// The authority that the answering node is to obey, in a cluster that was founded without one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TrustAuthority {
    /// Its public key, in hexadecimal.
    pub id: String,
}

/// A passphrase to protect the key with.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExportAuthority {
    /// The passphrase.
    pub passphrase: String,
}

/// A key under a passphrase.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExportedAuthority {
    /// The text that another node can import.
    pub text: String,
}

/// An exported key, to be held by the answering node as well.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportAuthority {
    /// The exported text.
    pub text: String,
    /// Its passphrase.
    pub passphrase: String,
}
