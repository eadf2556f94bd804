//! Types for evicting nodes, and for managing the authority key that signs evictions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// A request to evict hosts from the cluster permanently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Evict {
    /// The names, IDs or ID prefixes of the hosts to evict.
    pub nodes: Vec<String>,
    /// Also evict all hosts that joined through the evicted hosts, directly or indirectly.
    #[serde(default)]
    pub with_let_in: bool,
    /// Evict even if fewer than half of the hosts would remain, or if some hosts do not trust the authority key.
    #[serde(default)]
    pub force: bool,
    /// Report which hosts would be evicted without evicting them.
    #[serde(default)]
    pub check: bool,
}

/// The result of an eviction or of a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Evicted {
    /// The hosts that were evicted, or that would be evicted in a dry run.
    pub evicted: Vec<Who>,
    /// The hosts that joined through an evicted host and remain in the cluster.
    pub let_in: Vec<Who>,
    /// The number of hosts that remain in the cluster.
    pub staying: usize,
}

/// The status of all evictions in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Evictions {
    /// The evicted hosts.
    pub evicted: Vec<Who>,
    /// The hosts that have not confirmed all evictions and may still communicate with evicted hosts.
    pub unconfirmed: Vec<Who>,
}

/// The status of the authority key, which is required to evict hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Authority {
    /// The public authority key in hexadecimal, if it is known to this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Whether this host stores the private authority key.
    pub here: bool,
    /// Whether the cluster was created by an older release and has no authority key yet.
    pub missing: bool,
    /// The hosts that do not trust the authority key yet, in a cluster that was created without one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_trusted_by: Vec<Who>,
    /// The hosts that report trusting an authority key. Listed only while this host does not trust any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others_obey: Vec<Who>,
}

/// A request to trust an authority key, in a cluster that was created without one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TrustAuthority {
    /// The public authority key, in hexadecimal.
    pub id: String,
}

/// A request to export the authority key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExportAuthority {
    /// The passphrase used to encrypt the exported key.
    pub passphrase: String,
}

/// An authority key encrypted with a passphrase.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExportedAuthority {
    /// The encrypted key, as text that another host can import.
    pub text: String,
}

/// A request to import an authority key on this host.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportAuthority {
    /// The encrypted key, as it was exported.
    pub text: String,
    /// The passphrase that the key was exported with.
    pub passphrase: String,
}
