//! The identity and state of a host, which many responses include.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The ID and name of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Who {
    /// The host ID, in hexadecimal.
    pub id: String,
    /// The name of the host, if known.
    pub name: Option<String>,
}

/// The state of a host, as seen from this host.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
// The text form.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum MemberState {
    /// The host is responding.
    Alive,
    /// The host has stopped responding but has not been marked as failed yet.
    Suspect,
    /// The host announced that netnode is restarting.
    Restarting,
    /// The host did not respond within the failure timeout.
    Failed,
    /// The host has left the cluster.
    Left,
    /// A state added by a newer release of netnode.
    #[serde(other)]
    Unknown,
}

impl MemberState {
    /// The state as displayed to users.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
