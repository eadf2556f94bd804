//! The keyring and the join token as people see them. Key material never appears here.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// The keys that a node holds and where the running rotation stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Keys {
    /// The keys, the one that seals first.
    pub keys: Vec<Key>,
    /// The present step of the rotation.
    pub rotation: Rotation,
    /// Live nodes, this one included.
    pub live: usize,
    /// Live nodes that have not taken the newest key in time. The rotation goes on without them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stragglers: Vec<Who>,
}

/// One key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Key {
    /// Its random id, in hexadecimal.
    pub id: String,
    /// Grows by one with each rotation.
    pub epoch: u64,
    /// Whether this node seals with it.
    pub primary: bool,
    /// Live nodes that say they hold it.
    pub held_by: usize,
}

/// Progress of the running rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Rotation {
    /// None is running.
    Idle,
    /// The new key goes to every live node.
    Installing(RotationStep),
    /// Every live node is told to seal with it.
    Using(RotationStep),
    /// The old keys are dropped.
    Removing(RotationStep),
}

/// The key that a rotation is about and who has not followed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotationStep {
    /// Its id, in hexadecimal.
    pub key: String,
    /// Ids of the live nodes that have not confirmed this step.
    pub waiting_for: Vec<String>,
}

/// The right to join. The text is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    /// To be handed to `netnode join`.
    pub text: String,
    /// Its public name, in hexadecimal.
    pub id: String,
    /// Until when it is good, in microseconds since the Unix epoch; for ever if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_us: Option<u64>,
    /// The address of this node, for the joiner's command line.
    pub address: String,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({})", self.id)
    }
}

/// Asks for a new join token; the old one ends at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateToken {
    /// How long the new one is valid, in seconds; 0 is for ever, and a day is what it gets if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_after_secs: Option<u64>,
}
