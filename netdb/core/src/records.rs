//! The system tables in the cluster network: the meaning and encoding of their rows.
//!
//! | table | lifetime | key | row |
//! | --- | --- | --- | --- |
//! | `_nodes` | owner | `self` | [`NodeRecord`]: name, address, state and keys of a live node |
//! | `_attachments` | owner | network name | [`AttachmentRecord`]: the node takes part in the network |
//! | `_admitted` | cluster | node ID | [`AdmittedRecord`]: the node is admitted to the cluster |
//! | `_absent` | cluster | node ID | [`AbsenceRecord`]: the member is down, or was declared dead |
//! | `_leaves` | cluster | node ID | [`LeaveRecord`]: the token was replaced after the node left |
//! | `_leases` | owner | `self` | [`LeaseRecord`]: the node's `give_up_after`, if it is not the default |
//! | `_keys` | cluster | key ID | [`KeyRecord`]: the rotation stage of a key |
//! | `_sealed_keys` | cluster | key ID, node ID | the key, sealed to the node |
//! | `_tokens` | cluster | `current` | [`TokenRecord`]: the join token |
//! | `_token_terms` | cluster | `current` | [`TokenTermRecord`]: the token's validity after a clock was set back |
//! | `_versions` | owner | `self` | [`VersionsRecord`]: the protocol versions that the node supports |
//! | `_addresses` | owner | `self` | [`AddressesRecord`]: additional addresses of the node |
//! | `_protocol` | cluster | `agreed` | [`ProtocolRecord`]: the version that the cluster uses |

use alloc::{format, string::String, string::ToString, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    authority::AuthorityId,
    codec::{self, Malformed},
    gossip::Member,
    identity::{Name, NodeId, PublicIdentity},
    keyring::KeyId,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::entry::Entry;

/// Table of [`NodeRecord`]s.
pub const NODES: &str = "_nodes";
/// Table of [`AttachmentRecord`]s.
pub const ATTACHMENTS: &str = "_attachments";
/// Table of [`AdmittedRecord`]s.
pub const ADMITTED: &str = "_admitted";
/// Table of [`AbsenceRecord`]s.
pub const ABSENT: &str = "_absent";
/// Table of [`LeaveRecord`]s.
pub const LEAVES: &str = "_leaves";
/// Table of [`LeaseRecord`]s.
pub const LEASES: &str = "_leases";
/// Table of [`KeyRecord`]s.
pub const KEYS: &str = "_keys";
/// Table of cluster keys, with one encrypted copy per recipient node.
pub const SEALED_KEYS: &str = "_sealed_keys";
/// Table of [`TokenRecord`]s.
pub const TOKENS: &str = "_tokens";
/// Table of the only [`TokenTermRecord`].
pub const TOKEN_TERMS: &str = "_token_terms";

/// Table of [`VersionsRecord`]s.
pub const VERSIONS: &str = "_versions";
/// Table of [`VersionsRecord`]s by node ID. Unlike [`VERSIONS`], it is stored on disk, and written only during an upgrade.
pub const UPGRADES: &str = "_upgrades";
/// Table of [`AddressesRecord`]s.
pub const ADDRESSES: &str = "_addresses";
/// Table of the only [`ProtocolRecord`].
pub const PROTOCOL: &str = "_protocol";

/// Key of a node's only row in [`NODES`], [`VERSIONS`] and [`ADDRESSES`].
pub const SELF_KEY: &[u8] = b"self";
/// Key of the only row in [`PROTOCOL`].
pub const AGREED: &[u8] = b"agreed";
/// Key of the only row in [`TOKENS`] and [`TOKEN_TERMS`].
pub const CURRENT_TOKEN: &[u8] = b"current";

const VERSION: u8 = 1;

/// Whether a table is reserved for netdb's own records.
pub(crate) fn is_system_table(table: &str) -> bool {
    table.starts_with('_')
}

/// A node's record about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's name.
    pub name: Name,
    /// The node's generation and address.
    pub member: Member,
    /// Whether the node is about to stop.
    pub status: NodeStatus,
    /// The sequence number at which the node finished publishing its `Owner` rows in the built-in cluster network.
    pub complete: u64,
    /// The cluster keys that the node has installed.
    pub keys: Vec<KeyId>,
    /// The key with which the node encrypts packets.
    pub primary: KeyId,
}

/// The lifecycle status that a node announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeStatus {
    /// The node is running normally.
    Active,
    /// The node is restarting, and its rows stay visible.
    Restarting,
    /// The node's host is shutting down, and the node has withdrawn its rows.
    ShuttingDown,
    /// The node has left the cluster permanently.
    Left,
}

/// A node's attachment to a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentRecord {
    /// The attachment number, which increases each time the node attaches to the network.
    pub attachment: u32,
    /// The sequence number at which the node finished publishing its `Owner` rows in the network; `None`
    /// until then.
    pub complete: Option<u64>,
}

/// A node's admission to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmittedRecord {
    /// The node's public keys.
    pub identity: PublicIdentity,
    /// The node's name when it was admitted.
    pub name: Name,
    /// `false` once the node has left.
    pub admitted: bool,
}

/// A member's absence, as the majority recorded it. Times are microseconds since the Unix epoch by cluster time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsenceRecord {
    /// The member's last known name.
    pub name: Option<Name>,
    /// The member's last address and generation; `None` if it is not known to have run.
    pub member: Option<Member>,
    /// When the member failed.
    pub since: u64,
    /// When the absence was recorded.
    pub recorded_at: u64,
    /// Whether the member was declared dead. It then counts as having left until it returns.
    pub given_up: bool,
    /// The member's own `give_up_after` setting. The member is not declared dead before it has been down for this long.
    pub give_up_after: Option<Duration>,
}

/// Records that the join token was replaced after a node left, and which cluster keys must be rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaveRecord {
    /// The timestamp of the write with which the node left the cluster.
    pub left_at: u64,
    /// The highest epoch of any cluster key that the former member may hold.
    pub epoch: u64,
}

/// How long a node may be unreachable before the others can declare it dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// The node's configured limit, or `None` for no limit.
    pub give_up_after: Option<Duration>,
}

/// The rotation state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The key's rotation counter, one higher than that of the previous key.
    pub epoch: u64,
    /// The current step of the rotation.
    pub stage: KeyStage,
    /// When the key was made, microseconds since the Unix epoch by cluster time.
    pub made_at: u64,
}

/// The steps of a rotation, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyStage {
    /// Every node installs the key.
    Install,
    /// Every node encrypts its packets with the key.
    Use,
    /// Every node removes all older keys.
    RemoveOlder,
}

/// The current join token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The token's secret.
    pub secret: [u8; 16],
    /// The token's expiry in cluster time, in microseconds since the Unix epoch.
    pub expires: Option<u64>,
}

/// The corrected validity period of a join token after a clock was set back. It overrides the timestamp and expiry of
/// the token's row. All values are cluster time, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTermRecord {
    /// Identifies the token by its [`TokenRecord::expires`].
    pub token: u64,
    /// The start of the validity period.
    pub from: u64,
    /// The end of the validity period.
    pub until: u64,
}

/// The protocol versions that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionsRecord {
    /// The highest supported version. All lower versions are supported too.
    pub newest: u8,
}

/// A node's addresses other than the address in its [`NodeRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressesRecord {
    /// The additional addresses in order of preference. Peers use the first that responds.
    pub further: Vec<SocketAddr>,
}

/// The extension that is appended to an [`AdmittedRecord`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionProof {
    /// Shows that a member admitted the node (see [`netdb_gossip_core::evictions`]).
    pub voucher: Option<[u8; 32]>,
    /// The node's signature confirming that it left. Empty while the node is a member.
    #[serde(with = "serde_bytes")]
    pub farewell: Vec<u8>,
}

/// The extension that is appended to a [`VersionsRecord`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownEvictions {
    /// Hash over the evictions that the node knows.
    pub hash: u64,
    /// The authority that the node trusts, in a cluster that was created without one.
    pub authority: Option<AuthorityId>,
}

/// The protocol version that the cluster uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolRecord {
    /// The version, which never goes down.
    pub version: u8,
}

/// The highest protocol version in those of `rows` that belong to the protocol table.
pub(crate) fn highest_version<'a>(rows: impl Iterator<Item = &'a Entry>) -> Option<u8> {
    let rows = rows.filter(|it| &*it.row.table == PROTOCOL);
    rows.filter_map(|it| Some(decode::<ProtocolRecord>(it.value.as_ref()?).ok()?.version)).max()
}

impl core::fmt::Debug for TokenRecord {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("TokenRecord").field("expires", &self.expires).finish_non_exhaustive()
    }
}

/// Encodes a record as the value of its row.
pub fn encode<T: Serialize>(record: &T) -> Vec<u8> {
    codec::encode(&(VERSION, record))
}

/// Encodes a record followed by the extension `later`.
pub fn encode_with<T: Serialize, L: Serialize>(record: &T, later: &L) -> Vec<u8> {
    let mut bytes = encode(record);
    bytes.extend(codec::encode(later));
    bytes
}

/// Decodes a record and its extension, if the extension is present.
///
/// # Errors
/// As for [`decode`].
pub fn decode_with<T: DeserializeOwned, L: DeserializeOwned>(
    bytes: &[u8],
) -> Result<(T, Option<L>), Malformed> {
    let ((version, record), later): ((u8, T), _) = codec::decode_prefix(bytes)?;
    let later = codec::decode_prefix(later).ok().map(|(later, _)| later);
    if version == VERSION { Ok((record, later)) } else { Err(Malformed) }
}

/// Decodes the value of a row. Bytes after the record are ignored: later releases add fields there.
///
/// # Errors
/// Another version, or not a whole record.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    let ((version, record), _later): ((u8, T), _) = codec::decode_prefix(bytes)?;
    if version == VERSION { Ok(record) } else { Err(Malformed) }
}

/// Returns the row key under which the cluster key `key`, encrypted for `node`, is stored.
pub fn sealed_key_row(key: KeyId, node: NodeId) -> Vec<u8> {
    [key.0.as_slice(), node.0.as_slice()].concat()
}

/// Describes a row of a system table as field names and texts, without secrets.
///
/// `None` for other tables and for rows that do not decode.
pub fn describe(table: &str, key: &[u8], value: &[u8]) -> Option<Vec<(&'static str, String)>> {
    match table {
        NODES => decode(value).ok().map(|record| describe_node(&record)),
        ATTACHMENTS => {
            let record: AttachmentRecord = decode(value).ok()?;
            let complete = record.complete.map_or("no".into(), |seq| format!("from {seq}"));
            Some(alloc::vec![("attachment", record.attachment.to_string()), ("complete", complete)])
        }
        ADMITTED => {
            let record: AdmittedRecord = decode(value).ok()?;
            let node = key.try_into().map(NodeId).ok()?;
            Some(alloc::vec![
                ("node", node.to_string()),
                ("name", record.name.to_string()),
                ("admitted", record.admitted.to_string()),
            ])
        }
        ABSENT => describe_absence(key.try_into().map(NodeId).ok()?, value),
        LEAVES => {
            let (node, LeaveRecord { epoch, .. }) =
                (key.try_into().map(NodeId).ok()?, decode(value).ok()?);
            Some(alloc::vec![("node", node.to_string()), ("epoch", epoch.to_string())])
        }
        LEASES => {
            let LeaseRecord { give_up_after } = decode(value).ok()?;
            Some(alloc::vec![(
                "give_up_after",
                give_up_after.map_or("never".into(), |t| format!("{t:?}"))
            )])
        }
        KEYS => {
            let record: KeyRecord = decode(value).ok()?;
            let id = key.try_into().map(KeyId).ok()?;
            Some(alloc::vec![
                ("key", id.to_string()),
                ("epoch", record.epoch.to_string()),
                ("stage", format!("{:?}", record.stage)),
            ])
        }
        SEALED_KEYS => {
            let (id, node) = key.split_at_checked(8)?;
            let (id, node) = (id.try_into().map(KeyId).ok()?, node.try_into().map(NodeId).ok()?);
            Some(alloc::vec![("key", id.to_string()), ("sealed_to", node.to_string())])
        }
        TOKENS => {
            let record: TokenRecord = decode(value).ok()?;
            let expires = record.expires.map_or("never".into(), |at| at.to_string());
            Some(alloc::vec![("expires", expires)])
        }
        TOKEN_TERMS => {
            let TokenTermRecord { from, until, .. } = decode(value).ok()?;
            Some(alloc::vec![("from", from.to_string()), ("until", until.to_string())])
        }
        VERSIONS | UPGRADES => {
            let record: VersionsRecord = decode(value).ok()?;
            Some(alloc::vec![("newest", record.newest.to_string())])
        }
        ADDRESSES => {
            let record: AddressesRecord = decode(value).ok()?;
            let further: Vec<String> = record.further.iter().map(ToString::to_string).collect();
            Some(alloc::vec![("further", further.join(","))])
        }
        PROTOCOL => {
            let record: ProtocolRecord = decode(value).ok()?;
            Some(alloc::vec![("version", record.version.to_string())])
        }
        _ => None,
    }
}

fn describe_node(record: &NodeRecord) -> Vec<(&'static str, String)> {
    let keys: Vec<String> = record.keys.iter().map(ToString::to_string).collect();
    alloc::vec![
        ("name", record.name.to_string()),
        ("address", record.member.addr.to_string()),
        ("generation", record.member.generation.0.to_string()),
        ("status", format!("{:?}", record.status)),
        ("keys", keys.join(",")),
        ("primary", record.primary.to_string()),
    ]
}

fn describe_absence(node: NodeId, value: &[u8]) -> Option<Vec<(&'static str, String)>> {
    let record: AbsenceRecord = decode(value).ok()?;
    Some(alloc::vec![
        ("node", node.to_string()),
        ("name", record.name.map_or("-".into(), |name| name.to_string())),
        ("since", record.since.to_string()),
        ("given_up", record.given_up.to_string()),
    ])
}
