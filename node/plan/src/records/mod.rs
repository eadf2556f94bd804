//! The record formats of the replicated tables, with their encoding and validation.
//!
//! | table | where | lifetime | key | row |
//! | --- | --- | --- | --- | --- |
//! | [`NETWORKS`] | cluster network | cluster | network ID | [`NetworkRecord`] |
//! | [`ENDPOINTS`] | the network | owner | endpoint ID | [`EndpointRecord`] |
//! | [`ENDPOINT_ALIASES`] | the network | owner | endpoint ID, part | [`AliasesRecord`] |
//! | [`ENDPOINT_POLICIES`] | the network | owner | endpoint ID | [`PolicyLabels`] |
//! | [`POLICY_RULES`] | cluster network | cluster | [`StoredRule`] | nothing, or the time of the command |
//! | [`KEPT_RULES`] | cluster network | cluster | [`StoredRule`] | the network's name |
//! | [`REMOVED_RULES`] | cluster network | cluster | [`StoredRule`] | the network's name |
//! | [`SERVICES`] | cluster network | cluster | service ID | [`ServiceRecord`] |
//! | [`POOLS`] | cluster network | cluster | [`POOL4_KEY`], [`POOL6_KEY`] | [`Pool`] |
//! | [`ROUTES`] | cluster network | owner | [`ROUTES_KEY`] | [`RoutesRecord`] |
//! | [`FEATURES`] | cluster network | both | node ID | the host's [`FEATURE_LEVEL`] |
//! | [`LOST`] | cluster network | cluster | node ID | the node's name |
//! | [`BORROWED`](crate::numbers::allocator::BORROWED) | cluster network | cluster | space, number, node ID | nothing |
//! | [`DEPARTING`] | cluster network | owner | [`DEPARTING_KEY`] | nothing |
//! | [`PEERS`] | the network | owner | [`PEER_KEY`] | [`PeerRecord`] |
//! | [`MESH`] | the ingress network | owner | service ID | [`MeshRecord`] |
//! | [`INGRESS_PORTS`] | the ingress network | owner | service ID, or [`ANNOUNCES`] | [`IngressRecord`] |
//! | [`INGRESS_HOSTS`] | the ingress network | owner | [`PEER_KEY`] | [`AddressesRecord`] |
//!
//! A row comes from another node, which may be faulty or malicious. Everything that this module decodes has been
//! checked, so its users need not check again.

mod aliases;
mod backend;
mod endpoint;
mod features;
mod id;
mod mac;
mod mesh;
mod network;
mod peer;
mod policy;
mod pool;
mod port_range;
mod routes;
mod service;
mod subnet;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;

use netdb_gossip_core::codec;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use aliases::parse_aliases_key;
pub use aliases::{
    Alias, AliasError, Aliases, AliasesRecord, MAX_ALIAS_LEN, MAX_ALIAS_PARTS, MAX_ALL_ALIASES,
    aliases_key,
};
pub use backend::{Backend, MAX_WEIGHT};
pub(crate) use endpoint::latest;
pub use endpoint::{
    EndpointError, EndpointRecord, MAX_ADDRESSES, MAX_ALIASES, MAX_SANDBOX, host_endpoint_name,
    is_for_host,
};
pub use features::{FEATURE_LEVEL, FEATURES};
pub use id::{EndpointId, NetworkId, ParseIdError, ServiceId};
pub use mac::{Mac, ParseMacError};
pub use mesh::{
    AddressesRecord, IngressPort, IngressRecord, MAX_HOST_ADDRESSES, MAX_MESH_WEIGHT, MeshError,
    MeshRecord,
};
pub use netdb_core::records::{ABSENT, ATTACHMENTS, NODES};
pub use netnode_values::{
    BackendState, Driver, ExternalTraffic, Family, Health, Protocol, PublishMode, ServiceMode,
    ports::{MAX_RANGE, MAX_SHIFTED, PortRange, RangeError},
};
pub use netnode_values::{LinkName, LinkNameError, from_octets, octets};
pub use network::{
    GATEWAY, INGRESS, ISOLATE_LABEL, MAX_LABEL, MAX_LABELS, MAX_MTU, MAX_SUBNETS, MAX_VNI, MIN_MTU,
    MIN_MTU_V6, MacvlanMode, NetworkError, NetworkOptions, NetworkRecord, PROGRAM_LABEL, Parent,
    ROUTED_LABEL,
};
pub use peer::{MAX_TUNNELS, PeerError, PeerRecord};
pub use policy::{
    Direction, ENDPOINT_POLICIES, KEPT_RULES, MAX_RULES_LEN, POLICY_RULES, PolicyError,
    PolicyLabels, REMOVED_RULES, StoredRule,
};
pub use pool::{ParsePoolError, Pool, PoolError, Pools, address_in, number_in};
pub use port_range::RANGE_LABEL;
pub use routes::{MAX_ROUTES, RoutesError, RoutesRecord};
pub use service::{ALIASES, MAX_PORTS, PublishedPort, ServiceError, ServiceRecord};
pub use subnet::{MAX_AUX, Subnet, SubnetError};

/// Table of [`NetworkRecord`]s.
pub const NETWORKS: &str = "networks";
/// Table of [`EndpointRecord`]s.
pub const ENDPOINTS: &str = "endpoints";
/// Table of [`AliasesRecord`]s.
pub const ENDPOINT_ALIASES: &str = "endpoint-aliases";
/// Table of [`PeerRecord`]s.
pub const PEERS: &str = "peers";
/// Key of a node's only row in [`PEERS`].
pub const PEER_KEY: &[u8] = b"self";
/// Table of [`MeshRecord`]s.
pub const MESH: &str = "mesh";
/// Table of [`IngressRecord`]s.
pub const INGRESS_PORTS: &str = "ingress-ports";
/// Table of [`AddressesRecord`]s.
pub const INGRESS_HOSTS: &str = "ingress-hosts";
/// The key of an empty marker row in [`INGRESS_PORTS`]. A node writes this row to show that its release advertises
/// ingress ports in that table, even if it has none. No real service has this ID.
pub const ANNOUNCES: ServiceId = ServiceId([0; 16]);
/// Table of [`ServiceRecord`]s.
pub const SERVICES: &str = "services";
/// Table of the [`Pool`]s that subnets come from.
pub const POOLS: &str = "pools";
/// Key of the IPv4 pool in [`POOLS`].
pub const POOL4_KEY: &[u8] = b"v4";
/// Key of the IPv6 pool in [`POOLS`].
pub const POOL6_KEY: &[u8] = b"v6";
/// Table of [`RoutesRecord`]s.
pub const ROUTES: &str = "routes";
/// Key of a node's only row in [`ROUTES`].
pub const ROUTES_KEY: &[u8] = b"self";

/// Table of nodes that were declared permanently down.
pub const LOST: &str = "lost";

/// Table of nodes that are about to leave the cluster, and therefore accept no more allocation ranges.
pub const DEPARTING: &str = "departing";
/// Key of a node's only row in [`DEPARTING`].
pub const DEPARTING_KEY: &[u8] = b"self";

const VERSION: u8 = 1;

/// A value that is stored in a table row and validated when it is decoded.
pub trait Record: Serialize + DeserializeOwned {
    /// The reason why a record is invalid.
    type Error: Into<RecordError>;

    /// Checks that the fields are valid and consistent.
    ///
    /// # Errors
    /// Returns the first violation.
    fn check(&self) -> Result<(), Self::Error>;
}

/// The reason why a record could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record has the format version of another release.
    #[error("record version {0} is not supported by this release of netnode")]
    Version(u8),
    /// The bytes are truncated or corrupt.
    #[error("malformed record")]
    Malformed,
    /// An invalid network.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// An invalid endpoint.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// Invalid aliases.
    #[error(transparent)]
    Aliases(#[from] AliasError),
    /// An invalid peer.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// An invalid routing mesh record.
    #[error(transparent)]
    Mesh(#[from] MeshError),
    /// An invalid service.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// An invalid policy.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// An invalid pool.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// Invalid routes.
    #[error(transparent)]
    Routes(#[from] RoutesError),
}

/// Encodes a record as the bytes of its row.
pub fn encode<T: Record>(record: &T) -> Vec<u8> {
    codec::encode(&(VERSION, record))
}

/// Decodes and validates a row. Trailing fields that later releases add are ignored.
///
/// # Errors
/// The version is unsupported, the bytes are malformed, or validation fails.
pub fn decode<T: Record>(bytes: &[u8]) -> Result<T, RecordError> {
    let version = bytes.first().copied().ok_or(RecordError::Malformed)?;
    if version != VERSION {
        return Err(RecordError::Version(version));
    }
    let ((_, record), _later): ((u8, T), _) =
        codec::decode_prefix(bytes).map_err(|_| RecordError::Malformed)?;
    record.check().map_err(Into::into)?;
    Ok(record)
}
