//! Types for the keyring's status and the join token. They never contain the keyring's key material.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::member::Who;

/// The cluster keys on this host and the progress of key rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Keys {
    /// The cluster keys, with the primary key first.
    pub keys: Vec<Key>,
    /// The current step of the key rotation.
    pub rotation: Rotation,
    /// The number of live hosts, including this host.
    pub live: usize,
    /// The live hosts that did not install the newest key in time. The rotation continues without them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stragglers: Vec<Who>,
}

/// A cluster key. The key material is never included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Key {
    /// The random ID of the key, in hexadecimal.
    pub id: String,
    /// The epoch of the key, which increases by one with each rotation.
    pub epoch: u64,
    /// Whether this host encrypts outgoing messages with this key.
    pub primary: bool,
    /// The number of live hosts that report having this key.
    pub held_by: usize,
}

/// The progress of a key rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Rotation {
    /// No rotation is in progress.
    Idle,
    /// The new key is being distributed to all live hosts.
    Installing(RotationStep),
    /// All live hosts are switching to the new key.
    Using(RotationStep),
    /// The old keys are being removed.
    Removing(RotationStep),
}

/// The progress of one step of a key rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotationStep {
    /// The ID of the new key, in hexadecimal.
    pub key: String,
    /// The IDs of the live hosts that have not confirmed this step.
    pub waiting_for: Vec<String>,
}

/// A join token, which lets a host join the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    /// The secret token to pass to `netnode join`.
    pub text: String,
    /// The public ID of the token, in hexadecimal.
    pub id: String,
    /// The expiry time of the token, in microseconds since the Unix epoch. Absent if the token never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_us: Option<u64>,
    /// The address of this host to pass to `netnode join`.
    pub address: String,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({})", self.id)
    }
}

/// A request to create a new join token. The old token is revoked immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateToken {
    /// How long the new token is valid, in seconds. Defaults to one day. Use 0 for a token that never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_after_secs: Option<u64>,
}
