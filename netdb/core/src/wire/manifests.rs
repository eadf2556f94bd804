//! Encodes the manifests of a batch. A manifest is a signed list of the hashes of writes. It travels with the writes
//! that it signs, and omits every field that can be derived from those writes.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::ops::Range;

use netdb_gossip_core::{
    codec::Malformed,
    identity::{NodeId, PublicIdentity},
};
use serde::{Deserialize, Serialize};

use super::Unpacked;
use crate::{
    digest::MAX_SEQUENCE,
    entry::{
        Entry, MAX_GENERATION, Writer,
        manifest::{self, Lists, MAX_LEAVES, Manifest, Signature, Statement},
    },
    hash::{Hash, Leaf},
    inventory,
};

/// The encoded size of a manifest that is sent with all of its writes. The terms are the write count, the signature,
/// the hash of the writer's live rows, and the marker for absent [`OptionalFields`].
pub(crate) const MANIFEST_COST: usize = 1 + 64 + 17 + 1;
/// Maximum size of [`OptionalFields`] that contain only the writer's keys.
pub(crate) const KEYS_COST: usize = 1 + 1 + 1 + 1 + 65;
/// Maximum size of [`OptionalFields`], excluding keys and leaves.
const OPTIONAL_FIELDS_COST: usize = 5 + 9 + (1 + 31 + 16) + 3;
const LEAF_COST: usize = 9 + 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Packed {
    /// Number of writes that this manifest signs. They follow the writes of the previous manifest.
    writes: u32,
    signature: Signature,
    inventory: Option<Hash>,
    rest: Option<Box<OptionalFields>>,
}

/// The manifest fields that are omitted in the common case, a packet that carries new writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OptionalFields {
    /// Number of unsigned writes that precede this manifest's writes.
    skipped: u32,
    /// The writer's last sequence number, if it differs from that of the last write that the manifest lists.
    through: Option<u64>,
    /// The hash of the new writes, if the receiver can't compute it from the manifest's leaves (the hashes of single
    /// writes). The writer is included only if there are no leaves.
    news: Option<(Option<Writer>, Hash)>,
    /// The manifest's leaves (one for each write that it lists) whose writes are not in this batch.
    others: Vec<Leaf>,
    keys: Option<PublicIdentity>,
}

/// A received manifest whose signature has not been verified yet.
#[derive(Debug)]
pub(crate) struct UnverifiedManifest {
    /// The writes of the batch that it signs.
    pub(crate) writes: Range<usize>,
    pub(crate) statement: Statement,
    pub(crate) signature: Signature,
    pub(crate) keys: Option<PublicIdentity>,
    pub(crate) lists: Lists,
    leaves: Box<[Leaf]>,
}

impl UnverifiedManifest {
    /// Attaches the manifest to its rows. The caller must have verified the signature with `keys`.
    pub(crate) fn accept(self, keys: PublicIdentity, rows: &[Unpacked]) -> Arc<Manifest> {
        let Self { writes, statement, signature, lists, leaves, .. } = self;
        let manifest = Arc::new(Manifest { statement, signature, keys, lists, leaves });
        rows.get(writes).into_iter().flatten().for_each(|row| row.entry.set_manifest(&manifest));
        manifest
    }
}

/// Reconstructs the manifests of a batch from their packed form and the batch's writes.
pub(super) fn unpack(
    all: Vec<Packed>,
    rows: &[Unpacked],
) -> Result<Vec<UnverifiedManifest>, Malformed> {
    let (mut end, mut keys) = (0, BTreeMap::new());
    let next = |packed: Packed| {
        let mut manifest = packed.unpack(end, rows).ok_or(Malformed)?;
        end = manifest.writes.end;
        // A node's public keys are encoded only with its first manifest in the batch, so reuse them for its later
        // manifests.
        let node = manifest.statement.writer.node;
        keys.extend(manifest.keys.map(|own| (node, own)));
        manifest.keys = keys.get(&node).copied();
        Ok(manifest)
    };
    all.into_iter().map(next).collect()
}

impl Packed {
    fn unpack(self, after: usize, rows: &[Unpacked]) -> Option<UnverifiedManifest> {
        let OptionalFields { skipped, through, news, mut others, keys } =
            *self.rest.unwrap_or_default();
        let start = after.checked_add(usize::try_from(skipped).ok()?)?;
        let signed = start..start.checked_add(usize::try_from(self.writes).ok()?)?;
        let rows = rows.get(signed.clone())?;
        let writer =
            rows.first().map(|row| row.entry.dot.writer).or(news.and_then(|news| news.0))?;
        others.extend(rows.iter().map(|row| row.entry.leaf()));
        others.sort_unstable();
        let leaves = others.into_boxed_slice();
        let last = leaves.last().map(|(sequence, _)| *sequence);
        let through = through.or(last)?;
        let is_sane = leaves.len() <= MAX_LEAVES
            && leaves.is_sorted_by(|one, next| one.0 < next.0)
            && (last.unwrap_or(1)..=MAX_SEQUENCE).contains(&through)
            && writer.generation <= MAX_GENERATION
            && rows.iter().all(|row| row.entry.dot.writer == writer);
        let (lists, news, inventory) = match news.filter(|_| is_sane) {
            None if is_sane => (Lists::News, manifest::news(&leaves), self.inventory),
            Some((None, news)) => {
                (Lists::Inventory, news, Some(inventory::root(leaves.iter().copied(), through)))
            }
            Some((Some(_), news)) if leaves.is_empty() => (Lists::Nothing, news, self.inventory),
            _ => return None,
        };
        let statement = Statement { writer, through, news, inventory };
        Some(UnverifiedManifest {
            writes: signed,
            statement,
            signature: self.signature,
            keys,
            lists,
            leaves,
        })
    }
}

/// Selects when a batch includes the writers' public keys along with their manifests (signed lists of writes).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Include {
    /// All manifests, and each node's public keys once.
    #[default]
    WithKeys,
    /// All manifests, but public keys only with a writer's first write. Receivers know the keys after that.
    WithoutKeys,
    None,
}

/// Consecutive writes that one manifest signs.
#[derive(Debug)]
struct Run {
    manifest: Arc<Manifest>,
    /// Index of the run's first write in the batch.
    start: u32,
    sequences: Vec<u64>,
    has_keys: bool,
}

/// Collects the manifests of a batch.
#[derive(Debug, Default)]
pub(super) struct Packer {
    pub(super) include: Include,
    runs: Vec<Run>,
    with_keys: BTreeSet<NodeId>,
}

impl Packer {
    fn continues_run(&self, at: u32, entry: &Entry, manifest: &Manifest) -> bool {
        self.runs.last().is_some_and(|run| {
            (run.manifest.signature, run.manifest.lists) == (manifest.signature, manifest.lists)
                && run.end() == at
                && run.sequences.last().is_some_and(|last| *last < entry.dot.sequence)
        })
    }

    fn needs_keys(&self, manifest: &Manifest) -> bool {
        let is_first = manifest.leaves.first().is_some_and(|(sequence, _)| *sequence == 1);
        (is_first || self.include == Include::WithKeys)
            && !self.with_keys.contains(&manifest.statement.writer.node)
    }

    /// An upper bound for the number of manifest bytes that `entry` adds to the batch at index `at`. The result is
    /// negative if the write is signed by the same manifest as the preceding writes, because the manifest can then omit
    /// the hash of that write.
    pub(super) fn cost(&self, at: u32, entry: &Entry, manifest: &Manifest) -> isize {
        if self.continues_run(at, entry, manifest) {
            return -LEAF_COST.cast_signed();
        }
        self.cost_of(manifest, manifest.leaves.len().saturating_sub(1)).cast_signed()
    }

    pub(super) fn cost_of(&self, manifest: &Manifest, leaves: usize) -> usize {
        let is_bare = leaves == 0 && manifest.lists == Lists::News;
        MANIFEST_COST
            + if is_bare { 5 + 9 + 4 } else { OPTIONAL_FIELDS_COST + leaves * LEAF_COST }
            + if self.needs_keys(manifest) { KEYS_COST } else { 0 }
    }

    /// Adds the manifest of the write with this index.
    pub(super) fn add(&mut self, at: u32, entry: &Entry, manifest: &Arc<Manifest>) {
        if !self.continues_run(at, entry, manifest) {
            self.begin_run(at, Arc::clone(manifest));
        }
        self.runs.last_mut().into_iter().for_each(|run| run.sequences.push(entry.dot.sequence));
    }

    /// Starts a new run for `manifest`. The run may remain empty.
    pub(super) fn begin_run(&mut self, start: u32, manifest: Arc<Manifest>) {
        let node = manifest.statement.writer.node;
        let has_keys = self.needs_keys(&manifest) && self.with_keys.insert(node);
        self.runs.push(Run { manifest, start, sequences: Vec::new(), has_keys });
    }

    pub(super) fn finish(self) -> Vec<Packed> {
        let mut end = 0;
        let pack = |run: &Run| run.pack(core::mem::replace(&mut end, run.end()));
        self.runs.iter().map(pack).collect()
    }
}

impl Run {
    fn end(&self) -> u32 {
        self.start.saturating_add(u32::try_from(self.sequences.len()).unwrap_or(u32::MAX))
    }

    fn pack(&self, after: u32) -> Packed {
        let Manifest { statement, signature, keys, lists, ref leaves } = *self.manifest;
        let Statement { writer, through, news, inventory } = statement;
        let (news, inventory, leaves) = match lists {
            _ if self.sequences.is_empty() => (Some((Some(writer), news)), inventory, &[][..]),
            Lists::Inventory => (Some((None, news)), None, &**leaves),
            Lists::News | Lists::Nothing => (None, inventory, &**leaves),
        };
        let others = leaves.iter().filter(|leaf| self.sequences.binary_search(&leaf.0).is_err());
        let rest = OptionalFields {
            skipped: self.start - after,
            through: leaves.last().is_none_or(|leaf| leaf.0 != through).then_some(through),
            news,
            others: others.copied().collect(),
            keys: self.has_keys.then_some(keys),
        };
        let rest = (rest != OptionalFields::default()).then(|| Box::new(rest));
        Packed { writes: self.end() - self.start, signature, inventory, rest }
    }
}
