//! Types for a node's status, cluster membership and gossip scopes.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::member::{MemberState, Who};

/// A summary of this host and its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The version of netnode on this host.
    pub version: String,
    /// The host ID, in hexadecimal.
    pub node: String,
    /// The name of this host.
    pub name: String,
    /// The cluster ID, in hexadecimal.
    pub cluster: String,
    /// The address at which other hosts reach this host, outside WireGuard.
    pub address: String,
    /// This host's generation, which increases each time netnode starts.
    pub generation: u64,
    /// The time since netnode started, in milliseconds.
    pub uptime_ms: u64,
    /// The number of hosts in each state. States with no hosts are omitted.
    pub members: BTreeMap<MemberState, usize>,
    /// The gossip scopes that this host is attached to.
    pub networks: Vec<Scope>,
    /// The cluster keys on this host and the progress of key rotation.
    pub keys: super::keys::Keys,
    /// The failure detector's health score for this host, from 0 (healthy) to 8 (severely delayed).
    pub local_health: u8,
    /// The offset between this host's clock and cluster time, in microseconds. Positive if this host's clock is behind.
    pub clock_offset_us: i64,
    /// Descriptions of problems that need attention.
    pub warnings: Vec<String>,
    /// The status of the cluster's protocol version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<super::upgrade::Upgrade>,
    /// Whether container traffic is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<super::wireguard::Encryption>,
}

/// A host in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The host ID, in hexadecimal.
    pub id: String,
    /// The name of the host, if known.
    pub name: Option<String>,
    /// The address at which other hosts reach the host, outside WireGuard.
    pub address: String,
    /// The address used to reach the host, if it is inside WireGuard or is one of the host's additional addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// Whether the host is reached directly or through a relay. Set only if the cluster uses WireGuard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way: Option<super::wireguard::Way>,
    /// The state of the host.
    pub state: MemberState,
    /// The host's generation, which increases each time netnode starts.
    pub generation: u64,
    /// The smoothed round-trip time in microseconds, if it has been measured.
    pub rtt_us: Option<u64>,
    /// Whether another live host has the same name or address.
    pub conflict: bool,
    /// Whether this is the host that handled the request.
    pub is_self: bool,
    /// If the host is down after an orderly shutdown, the time of that shutdown in microseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shut_down_us: Option<u64>,
}

/// The gossip scopes in the cluster. A scope is a set of tables that is replicated to the hosts attached to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Scopes {
    /// The scopes that this host is attached to.
    pub attached: Vec<Scope>,
    /// The scopes that only other hosts are attached to.
    pub elsewhere: Vec<KnownScope>,
}

/// A gossip scope that this host is attached to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Scope {
    /// The name of the scope.
    pub name: String,
    /// Whether this host's tables are in sync with its peers.
    pub synced: bool,
    /// The number of rows stored, including rows owned by failed hosts.
    pub entries: usize,
    /// The total size of the stored keys and values, in bytes.
    pub bytes: usize,
    /// The number of tombstones (records of deleted rows).
    pub tombstones: usize,
    /// The number of writes that are deferred because their timestamps are too far in the future.
    pub aside: usize,
    /// A hash of the rows stored, in hexadecimal. Hosts with the same rows have the same hash.
    pub hash: String,
    /// The number of other live hosts attached to the scope.
    pub peers: usize,
}

/// A gossip scope that this host is not attached to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KnownScope {
    /// The name of the scope.
    pub name: String,
    /// The number of hosts attached to the scope.
    pub nodes: usize,
}

/// A request to reconnect this host to its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Rejoin {
    /// A valid join token for the cluster.
    pub token: String,
    /// The IP addresses or DNS names of other hosts, each with an optional port. netnode saves them for later use.
    pub peers: Vec<String>,
}

impl Rejoin {
    /// Creates a request to rejoin through `peers` with a join token.
    pub fn new(token: String, peers: Vec<String>) -> Self {
        Self { token, peers }
    }
}

/// The result of reconnecting this host to its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Rejoined {
    /// The name or ID of the host that responded.
    pub member: String,
    /// Whether the contacted host also responds to gossip. If not, a firewall may be dropping gossip packets.
    pub is_connected: bool,
    /// Problems that did not stop the request.
    pub warnings: Vec<String>,
}

/// Query parameters for leaving the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Leave {
    /// Leave even if this host has the only copy of the authority key, or the data of a service that other hosts use.
    /// Another host can then start the service with old or empty data. Also leave while Docker containers are running.
    pub force: bool,
}

/// The result of leaving the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Left {
    /// The number of address, subnet and VNI ranges that were transferred to other hosts.
    pub ranges_handed_over: usize,
    /// The number of ranges that could not be transferred. Use `netdbctl ipam reclaim` to reassign them.
    pub ranges_left: usize,
    /// Descriptions of problems that need attention.
    pub warnings: Vec<String>,
}

/// The result of reloading the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reloaded {
    /// The changed settings that have taken effect.
    pub changed: Vec<Change>,
    /// The changed settings that take effect after a restart.
    pub needs_restart: Vec<Change>,
}

/// A change to a setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    /// The name of the setting.
    pub setting: String,
    /// The old value, if set.
    pub from: Option<String>,
    /// The new value, if set.
    pub to: Option<String>,
}

/// Statistics collected since netnode started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Stats {
    /// The value of each counter, keyed by name.
    pub counters: BTreeMap<String, u64>,
}
