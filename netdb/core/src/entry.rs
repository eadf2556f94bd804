//! The data model of a write: its row key, unique ID (*dot*), timestamp (*stamp*) and value, and the order
//! that resolves conflicts.

pub(crate) mod manifest;

use alloc::sync::Arc;
use core::{cmp::Ordering, fmt, hash::Hasher};

use netdb_gossip_core::identity::{Generation, Name, NodeId};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use spin::Once;

use self::manifest::Manifest;
use crate::hash::{self, Domain, Hash, Leaf};
pub use crate::key_bytes::KeyBytes;

/// Maximum length of a key, in bytes.
pub const MAX_KEY: usize = 256;
/// Maximum length of a value, in bytes.
pub const MAX_VALUE: usize = 64 * 1024;

/// The highest generation accepted: 34,000 years of Unix seconds.
pub const MAX_GENERATION: Generation = Generation(1 << 40);

/// The two kinds of table: who may write the rows, and how long they live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lifetime {
    /// A row belongs to the node that wrote it, and is hidden when that node fails or leaves. Kept only in memory.
    Owner,
    /// Any attached node may write any row; rows live until they are deleted. Kept on disk.
    Cluster,
}

impl fmt::Display for Lifetime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Owner => "owner",
            Self::Cluster => "cluster",
        })
    }
}

/// Identifies the source of one consecutively numbered series of writes: one node, during one run (generation) and one
/// attachment to a network.
///
/// `Cluster` rows and `Owner` rows are numbered separately, because a node keeps its `Cluster` rows across a restart
/// but loses its `Owner` rows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Writer {
    /// The writing node.
    pub node: NodeId,
    /// The lifetime of the rows it writes.
    pub lifetime: Lifetime,
    /// The node's generation.
    pub generation: Generation,
    /// Counts how often the node has attached to the network. The counter is not reset when the node restarts.
    pub attachment: u32,
}

/// The bit in a writer's `attachment` field that is set if the writer signs its `Cluster` rows. The lower bits count
/// the node's attachments to the network.
const SIGNING_BIT: u32 = 1 << 31;

impl Writer {
    /// Returns the writer ID that the node uses instead of this one after the cluster is upgraded to signed rows. The
    /// two IDs differ, so that an unsigned row can't claim the write ID (dot) of a signed write.
    pub(crate) fn signing(self) -> Self {
        Self { attachment: self.attachment | SIGNING_BIT, ..self }
    }

    /// Whether this writer was created by [`signing`](Self::signing).
    pub(crate) fn is_signing(&self) -> bool {
        self.attachment & SIGNING_BIT != 0
    }

    /// Whether this writer is obsolete, because its node has since detached from the network and reattached as the
    /// writer `current`.
    pub fn is_left_behind_by(&self, current: &Self) -> bool {
        self < current && self.attachment < current.attachment
    }

    /// The lowest writer of `node` with this lifetime, for range queries.
    pub fn first_of(node: NodeId, lifetime: Lifetime) -> Self {
        Self { node, lifetime, generation: Generation(0), attachment: 0 }
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.lifetime == Lifetime::Owner { 'o' } else { 'c' };
        write!(f, "{:?}.{}.{}{kind}", self.node, self.generation.0, self.attachment)
    }
}

/// Identifies one write forever. Sequences start at 1 and are contiguous within a writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// The writer that made the write.
    pub writer: Writer,
    /// The write's position among all writes by the same writer, starting at 1.
    pub sequence: u64,
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}#{}", self.writer, self.sequence)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&alloc::format!("{self:?}"))
    }
}

/// The full key of a row within a network. Row keys sort by table, then lifetime, then key, then owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RowKey {
    /// Table name.
    pub table: Arc<str>,
    /// Whether the table holds `Owner` rows or `Cluster` rows. Tables with the same name but different lifetimes are
    /// separate tables.
    pub lifetime: Lifetime,
    /// The key, at most [`MAX_KEY`] bytes.
    pub key: KeyBytes,
    /// The owner: the writing node for `Owner` rows, all zero for `Cluster` rows.
    pub owner: NodeId,
}

impl RowKey {
    /// The key of the row that `node` writes under `key`.
    pub fn of(table: &Name, lifetime: Lifetime, key: &[u8], node: NodeId) -> Self {
        Self::within(table.as_str().into(), lifetime, key, node)
    }

    /// Like [`RowKey::of`], but takes an interned table name.
    pub(crate) fn within(table: Arc<str>, lifetime: Lifetime, key: &[u8], node: NodeId) -> Self {
        let owner = if lifetime == Lifetime::Owner { node } else { NodeId::default() };
        Self { table, lifetime, key: key.into(), owner }
    }

    /// The key of a row in a `Cluster` table.
    pub fn shared(table: &str, key: &[u8]) -> Self {
        let owner = NodeId::default();
        Self { table: table.into(), lifetime: Lifetime::Cluster, key: key.into(), owner }
    }

    /// A hash of the full row key. When two nodes compare their rows, they sort the rows by this hash.
    pub fn place(&self) -> u64 {
        let mut hash = SipHasher13::new();
        hash.write(self.table.as_bytes());
        hash.write_u8(self.lifetime as u8);
        hash.write(&self.owner.0);
        hash.write(&self.key);
        hash.finish()
    }

    /// The table's name as a checked [`Name`].
    pub fn table_name(&self) -> Option<Name> {
        Name::new(&self.table).ok()
    }
}

impl Ord for RowKey {
    fn cmp(&self, other: &Self) -> Ordering {
        // Compare the pointers first. A replica interns its table names, so equal names usually share a pointer and
        // need no string comparison.
        let table = if Arc::ptr_eq(&self.table, &other.table) {
            Ordering::Equal
        } else {
            self.table.cmp(&other.table)
        };
        table
            .then_with(|| self.lifetime.cmp(&other.lifetime))
            .then_with(|| self.key.cmp(&other.key))
            .then_with(|| self.owner.cmp(&other.owner))
    }
}

impl PartialOrd for RowKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// One write. Immutable; shared by all indexes, watchers and queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key of the written row.
    pub row: RowKey,
    /// The write's identity.
    #[doc(hidden)]
    pub dot: Dot,
    /// The write's timestamp from the writer's hybrid logical clock, in microseconds since the Unix epoch. For
    /// `Cluster` rows, this timestamp and then the writer's ID decide which of two concurrent writes wins. For `Owner`
    /// rows it is only informative.
    pub at: u64,
    /// The value, or `None` for a tombstone.
    pub value: Option<Arc<[u8]>>,
    place: u64,
    proof: Proof,
}

/// The data that authenticates a write: its content hash, and the signed manifest that lists that hash. Comparisons of
/// entries ignore this data.
struct Proof {
    hash: Hash,
    /// The signed manifest that covers this write. Set once, on signing or verification.
    manifest: Once<Arc<Manifest>>,
}

impl Clone for Proof {
    fn clone(&self) -> Self {
        let manifest = self.manifest.get().cloned().map_or_else(Once::new, Once::initialized);
        Self { hash: self.hash, manifest }
    }
}

impl PartialEq for Proof {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Proof {}

impl fmt::Debug for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.manifest.is_completed() { "signed" } else { "unsigned" })
    }
}

impl Entry {
    /// Builds a write.
    pub fn new(row: RowKey, dot: Dot, at: u64, value: Option<Arc<[u8]>>) -> Self {
        let place = row.place();
        let mut hasher = hash::Hasher::new(Domain::Write);
        // Include the writer's node ID in the hash. Otherwise, an attacker could search for a second preimage of all
        // writers' hashes at once.
        hasher.add(&dot.writer.node.0).add(&dot.sequence.to_be_bytes()).add(&at.to_be_bytes());
        for part in [row.table.as_bytes(), &row.key] {
            hasher.add(&u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes()).add(part);
        }
        hasher.add(&[u8::from(value.is_some())]).add(value.as_deref().unwrap_or_default());
        Self {
            row,
            dot,
            at,
            value,
            place,
            proof: Proof { hash: hasher.finish(), manifest: Once::new() },
        }
    }

    /// The write's Merkle leaf: its sequence number and content hash.
    pub(crate) fn leaf(&self) -> Leaf {
        (self.dot.sequence, self.proof.hash)
    }

    /// The first 64 bits of the content hash, for comparing replicas.
    pub(crate) fn content(&self) -> u64 {
        u64::from_be_bytes(self.proof.hash.first_chunk().copied().unwrap_or_default())
    }

    pub(crate) fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.proof.manifest.get()
    }

    /// Sets the manifest, unless one is already set.
    pub(crate) fn set_manifest(&self, manifest: &Arc<Manifest>) {
        self.proof.manifest.call_once(|| Arc::clone(manifest));
    }

    /// Whether the write has its writer's signature. A node signs its own writes when it sends them.
    pub fn is_signed(&self) -> bool {
        self.manifest().is_some()
    }

    /// [`RowKey::place`], computed once.
    pub fn place(&self) -> u64 {
        self.place
    }

    /// The row's key within its table.
    pub fn key(&self) -> &[u8] {
        &self.row.key
    }

    /// The written value; empty for a tombstone.
    pub fn value(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }

    /// The owner of the row; `None` in a `Cluster` table.
    pub fn owner(&self) -> Option<NodeId> {
        (self.row.lifetime == Lifetime::Owner).then_some(self.row.owner)
    }

    /// The version that the row has after this write.
    pub fn version(&self) -> Dot {
        self.dot
    }

    /// Whether this write deletes its row.
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }

    /// This write's contribution to the hash over all stored rows: a hash of its row and dot.
    pub fn mark(&self) -> u64 {
        let mut hash = SipHasher13::new();
        hash.write_u64(self.place);
        hash_dot(&mut hash, &self.dot);
        hash.finish()
    }

    /// Bytes counted against a network's limit.
    pub fn size(&self) -> usize {
        self.row.table.len() + self.row.key.len() + self.value.as_ref().map_or(0, |v| v.len())
    }

    /// Whether this write wins over another one of the same row: the rule that makes replicas converge.
    ///
    /// `Owner` rows have a single writer, whose later dot wins without any clock. `Cluster` rows go by
    /// stamp. The remaining comparisons make the order total; they matter only if a node wrote twice
    /// under one stamp, after an older copy of its disk was restored.
    pub fn beats(&self, other: &Self) -> bool {
        self.precedence(other) == Ordering::Greater
    }

    fn precedence(&self, other: &Self) -> Ordering {
        let stamp = match self.row.lifetime {
            Lifetime::Owner => Ordering::Equal,
            Lifetime::Cluster => {
                (self.at, self.dot.writer.node).cmp(&(other.at, other.dot.writer.node))
            }
        };
        stamp.then_with(|| self.dot.cmp(&other.dot)).then_with(|| self.value.cmp(&other.value))
    }
}

/// Hashes a dot in a fixed layout.
pub fn hash_dot(hash: &mut SipHasher13, dot: &Dot) {
    hash_writer(hash, &dot.writer);
    hash.write_u64(dot.sequence);
}

/// Hashes a writer in a fixed layout.
pub fn hash_writer(hash: &mut SipHasher13, writer: &Writer) {
    hash.write(&writer.node.0);
    hash.write_u8(writer.lifetime as u8);
    hash.write_u64(writer.generation.0);
    hash.write_u32(writer.attachment);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_sort_by_table_then_lifetime_then_key_then_owner() {
        let row = |table: &str, lifetime, key: &str, owner| RowKey {
            table: table.into(),
            lifetime,
            key: key.into(),
            owner: NodeId([owner; 16]),
        };
        let (long, owner) = ("a key that is too long for its entry", Lifetime::Owner);
        let rows = [
            row("a", owner, "a", 2),
            row("a", owner, "a", 3),
            row("a", owner, long, 1),
            row("a", owner, "b", 1),
            row("a", Lifetime::Cluster, "a", 1),
            row("b", owner, "a", 1),
        ];
        assert!(rows.is_sorted_by(|one, next| one < next));
        // Row keys compare equal whether or not their table names share an allocation.
        assert_eq!(rows[0].cmp(&row("a", owner, "a", 2)), Ordering::Equal);
        assert_eq!(rows[0].cmp(&rows[0].clone()), Ordering::Equal);
    }
}
