//! Types that report the cluster's protocol version and the hosts that block an upgrade.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::member::MemberState;

/// The status of the cluster's protocol version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Upgrade {
    /// The protocol version that the cluster uses.
    pub protocol: u8,
    /// The highest protocol version that this host supports. If it is lower than `protocol`, this host is disconnected
    /// until netnode is upgraded.
    pub speaks: u8,
    /// The hosts that do not support this host's highest protocol version.
    pub behind: Vec<BehindHost>,
    /// The time until the cluster switches to the next protocol version, in milliseconds. Set once all hosts support
    /// that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves_in_ms: Option<u64>,
}

/// A host that runs an outdated release of netnode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BehindHost {
    /// The host ID, in hexadecimal.
    pub id: String,
    /// The name of the host, if known.
    pub name: Option<String>,
    /// The state of the host.
    pub state: MemberState,
    /// The highest protocol version that the host supports.
    pub speaks: u8,
}
