//! The compact encoding of a batch of writes. Writers and table names are listed once, followed by runs of
//! consecutive sequence numbers and the delta-encoded writes.

use alloc::{borrow::ToOwned, collections::BTreeMap, string::String, sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{codec::Malformed, identity::Name, time::micros};
use serde::{Deserialize, Serialize};

use super::manifests::{self, Include, Packer, UnverifiedManifest};
use crate::{
    digest::MAX_SEQUENCE,
    entry::{
        Dot, Entry, KeyBytes, MAX_GENERATION, MAX_KEY, MAX_VALUE, RowKey, Writer,
        manifest::Manifest,
    },
};

/// Writes in their encoded form.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Batch {
    writers: Vec<Writer>,
    tables: Vec<String>,
    runs: Vec<Run>,
    writes: Vec<Packed>,
    tombstones: Vec<Tombstone>,
    /// The signatures of the batch's writes.
    manifests: Vec<manifests::Packed>,
}

/// Consecutive writes of one writer to one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    writer: u32,
    table: u32,
    /// The run's first sequence number, encoded as the difference from this writer's previous sequence number in the
    /// batch.
    step: i64,
    writes: u32,
}

impl Run {
    /// Returns the combined run, if `next` continues this run.
    fn merged_with(self, next: Self) -> Option<Self> {
        let continues_run = (next.writer, next.table, next.step) == (self.writer, self.table, 1);
        continues_run.then_some(Self { writes: self.writes + next.writes, ..self })
    }

    /// Size in bytes.
    fn cost(self) -> usize {
        varint_len(u64::from(self.writer))
            + varint_len(u64::from(self.table))
            + signed_varint_len(self.step)
            + varint_len(u64::from(self.writes))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Packed {
    /// The write's timestamp, encoded as the difference from the previous write's timestamp, which is usually small.
    later: i64,
    /// Length of the prefix that the key shares with the previous one.
    shared: u32,
    /// The rest of the key.
    #[serde(with = "super::bytes")]
    key: KeyBytes,
    /// The value; empty for a tombstone.
    #[serde(with = "super::bytes")]
    value: Arc<[u8]>,
}

/// Marks one write of the batch as a tombstone. These markers are listed in the order of their writes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Tombstone {
    write: u32,
    age_ms: u64,
}

/// A decoded write whose format was validated.
#[derive(Clone, Debug)]
pub struct Unpacked {
    /// The write.
    pub entry: Arc<Entry>,
    /// How long ago a tombstone was written.
    pub age: Duration,
}

impl Batch {
    /// Builds a padding batch of about `bytes` bytes. It has no writes, and only repeats `writer` in its list of
    /// writers.
    pub(crate) fn padding(writer: Writer, bytes: usize) -> Self {
        Self {
            writers: alloc::vec![writer; bytes / encoded_writer_len(&writer)],
            ..Self::default()
        }
    }

    /// Number of writes.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Whether the batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Checks the form of every write and unpacks it, without its signature.
    ///
    /// # Errors
    /// [`Malformed`] for the batch as a whole if any write in it breaks a rule of the format.
    pub fn unpack(self, intern: impl FnMut(&str) -> Arc<str>) -> Result<Vec<Unpacked>, Malformed> {
        self.unpack_signed(intern).map(|(writes, _)| writes)
    }

    /// Like [`unpack`](Self::unpack), but also returns the unverified manifests.
    pub(crate) fn unpack_signed(
        self,
        mut intern: impl FnMut(&str) -> Arc<str>,
    ) -> Result<(Vec<Unpacked>, Vec<UnverifiedManifest>), Malformed> {
        let mut tables = Vec::with_capacity(self.tables.len().min(64));
        for table in &self.tables {
            Name::new(table).map_err(|_| Malformed)?;
            tables.push(intern(table));
        }
        let (mut last, mut unpacked) =
            (DeltaState::default(), Vec::with_capacity(self.writes.len()));
        let mut packed = (0..).zip(self.writes);
        let mut tombstones = self.tombstones.into_iter().peekable();
        for run in self.runs {
            let at = |index: u32| usize::try_from(index).map_err(|_| Malformed);
            let writer = *self.writers.get(at(run.writer)?).ok_or(Malformed)?;
            let table = tables.get(at(run.table)?).ok_or(Malformed)?;
            for n in 0..run.writes {
                let (index, write) = packed.next().ok_or(Malformed)?;
                let step = if n == 0 { run.step } else { 1 };
                let (sequence, stamp) = last.advance(run.writer, (step, write.later));
                let key = last.decode_key(write.shared, &write.key)?;
                let row = RowKey::within(Arc::clone(table), writer.lifetime, key, writer.node);
                let tombstone = tombstones.next_if(|tombstone| tombstone.write == index);
                let (value, age_ms) = match tombstone {
                    Some(Tombstone { age_ms, .. }) if write.value.is_empty() => (None, age_ms),
                    Some(_) => return Err(Malformed),
                    None => (Some(write.value), 0),
                };
                let entry = Entry::new(row, Dot { writer, sequence }, stamp, value);
                unpacked.push(validate_entry(entry, age_ms)?);
            }
        }
        let whole = packed.next().is_none() && tombstones.next().is_none();
        let manifests = manifests::unpack(self.manifests, &unpacked)?;
        if whole { Ok((unpacked, manifests)) } else { Err(Malformed) }
    }
}

/// The fields of the previous write, against which the next write is delta-encoded.
#[derive(Debug, Default)]
struct DeltaState {
    sequences: BTreeMap<u32, u64>,
    at: u64,
    key: Vec<u8>,
}

impl DeltaState {
    fn differences(&self, writer: u32, entry: &Entry) -> (i64, i64) {
        let sequence = self.sequences.get(&writer).copied().unwrap_or(0);
        let step = entry.dot.sequence.wrapping_sub(sequence).cast_signed();
        (step, entry.at.wrapping_sub(self.at).cast_signed())
    }

    /// Applies the encoded differences `step` and `later`, and returns the next write's sequence number and timestamp.
    fn advance(&mut self, writer: u32, (step, later): (i64, i64)) -> (u64, u64) {
        let sequence = self.sequences.entry(writer).or_default();
        *sequence = sequence.wrapping_add_signed(step);
        self.at = self.at.wrapping_add_signed(later);
        (*sequence, self.at)
    }

    /// Reconstructs the next key from `shared` bytes of the previous key and the suffix `rest`.
    fn decode_key(&mut self, shared: u32, rest: &[u8]) -> Result<&[u8], Malformed> {
        let shared = usize::try_from(shared).map_err(|_| Malformed)?;
        if shared > self.key.len() || !(1..=MAX_KEY).contains(&(shared + rest.len())) {
            return Err(Malformed);
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(rest);
        Ok(&self.key)
    }
}

fn validate_entry(entry: Entry, age_ms: u64) -> Result<Unpacked, Malformed> {
    let sane = (1..=MAX_SEQUENCE).contains(&entry.dot.sequence)
        && entry.dot.writer.generation <= MAX_GENERATION
        && entry.value.as_ref().is_none_or(|value| value.len() <= MAX_VALUE);
    let (entry, age) = (Arc::new(entry), Duration::from_millis(age_ms));
    if sane { Ok(Unpacked { entry, age }) } else { Err(Malformed) }
}

/// Packs writes up to a budget of bytes.
#[derive(Debug)]
pub struct BatchBuilder {
    batch: Batch,
    writers: BTreeMap<Writer, u32>,
    tables: BTreeMap<Arc<str>, u32>,
    last: DeltaState,
    manifests: Packer,
    size: usize,
    budget: usize,
}

/// Upper bound for the length prefixes of the six lists in a batch: writers, tables, runs, writes, tombstones and
/// manifests. The manifests get only one byte, because the other five estimates have bytes to spare.
const BATCH_COST: usize = 3 + 3 + 5 + 5 + 5 + 1;

/// An upper bound for the encoded size of a tombstone: its empty value, the index of its write, and its age.
const TOMBSTONE_COST: usize = 1 + 5 + 9;

/// Length of the common prefix of two keys.
fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Encoded size of a number (bincode's variable encoding).
fn varint_len(number: u64) -> usize {
    match number {
        0..=250 => 1,
        251..=0xffff => 3,
        0x1_0000..=0xffff_ffff => 5,
        _ => 9,
    }
}

/// Encoded size of a signed number (zigzag encoding).
fn signed_varint_len(number: i64) -> usize {
    varint_len((number.cast_unsigned() << 1) ^ (number >> 63).cast_unsigned())
}

fn encoded_bytes_len(bytes: &[u8]) -> usize {
    varint_len(bytes.len() as u64) + bytes.len()
}

/// Encoded size of a writer: ID, lifetime, generation, attachment.
fn encoded_writer_len(writer: &Writer) -> usize {
    16 + 1 + varint_len(writer.generation.0) + varint_len(u64::from(writer.attachment))
}

impl BatchBuilder {
    /// An empty batch that may take up to `budget` bytes.
    pub fn new(budget: usize) -> Self {
        Self {
            batch: Batch::default(),
            writers: BTreeMap::new(),
            tables: BTreeMap::new(),
            last: DeltaState::default(),
            manifests: Packer::default(),
            size: BATCH_COST,
            budget,
        }
    }

    /// Selects which manifests and public keys the batch includes.
    pub(crate) fn including(mut self, include: Include) -> Self {
        self.manifests.include = include;
        self
    }

    /// Bytes that are left of the budget.
    pub(crate) fn room(&self) -> usize {
        self.budget.saturating_sub(self.size)
    }

    /// Adds a manifest without writes, ignoring the budget. The manifest proves its writer's last sequence
    /// number.
    pub(crate) fn add_manifest(&mut self, manifest: &Arc<Manifest>) {
        self.size += self.manifests.cost_of(manifest, 1);
        self.manifests.begin_run(index(self.batch.len()), Arc::clone(manifest));
    }

    /// The fixed size of a batch with the writer and table of `entry`, excluding the writes.
    pub fn overhead(entry: &Entry) -> usize {
        BATCH_COST + encoded_writer_len(&entry.dot.writer) + entry.row.table.len() + 3
    }

    /// The number of bytes that `entry` adds to a batch when it follows `before`.
    pub fn cost_among(entry: &Entry, before: Option<&Entry>) -> usize {
        let sequence = before
            .filter(|before| before.dot.writer == entry.dot.writer)
            .map_or(0, |before| before.dot.sequence);
        let continues_run = sequence > 0 && sequence + 1 == entry.dot.sequence;
        let (at, shared) = before.map_or((0, 0), |before| {
            (before.at, common_prefix_len(&before.row.key, &entry.row.key))
        });
        let step = entry.dot.sequence.wrapping_sub(sequence).cast_signed();
        let run = Run { writer: 0, table: 0, step, writes: 1 };
        Self::write_cost(entry, entry.at.wrapping_sub(at).cast_signed(), shared)
            + if continues_run { 0 } else { run.cost() }
    }

    /// An upper bound for the encoded size of a batch that contains only `entry`.
    pub fn cost_alone(entry: &Entry) -> usize {
        Self::overhead(entry) + Self::cost_among(entry, None)
    }

    fn write_cost(entry: &Entry, later: i64, shared: usize) -> usize {
        signed_varint_len(later)
            + varint_len(shared as u64)
            + encoded_bytes_len(entry.row.key.get(shared..).unwrap_or_default())
            + entry.value.as_ref().map_or(TOMBSTONE_COST, |value| encoded_bytes_len(value))
    }

    /// Whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// Adds a write, with its age if it is a tombstone. False if it does not fit; nothing is added
    /// then. The first write always fits.
    pub fn add(&mut self, entry: &Entry, age: Duration) -> bool {
        self.add_signed(entry, age, entry.manifest())
    }

    /// Adds writes even if they exceed the budget. If `manifest` is given, it must list all of these writes.
    pub(crate) fn add_ignoring_budget<'a>(
        &mut self,
        writes: impl Iterator<Item = (&'a Entry, Duration)>,
        manifest: Option<&Arc<Manifest>>,
    ) {
        let budget = core::mem::replace(&mut self.budget, usize::MAX);
        for (entry, age) in writes {
            self.add_signed(entry, age, manifest);
        }
        self.budget = budget;
    }

    fn add_signed(
        &mut self,
        entry: &Entry,
        age: Duration,
        manifest: Option<&Arc<Manifest>>,
    ) -> bool {
        let manifest = manifest.filter(|_| self.manifests.include != Include::None);
        let at = index(self.batch.len());
        let signing = manifest.map_or(0, |manifest| self.manifests.cost(at, entry, manifest));
        let known = self.writers.get(&entry.dot.writer).copied();
        let writer = known.unwrap_or_else(|| index(self.batch.writers.len()));
        let known_table = self.tables.get(&entry.row.table).copied();
        let table = known_table.unwrap_or_else(|| index(self.batch.tables.len()));
        let (step, later) = self.last.differences(writer, entry);
        let shared = common_prefix_len(&self.last.key, &entry.row.key);
        let next = Run { writer, table, step, writes: 1 };
        let before = self.batch.runs.last().copied();
        let longer = before.and_then(|before| before.merged_with(next));
        let replaced = before.filter(|_| longer.is_some()).map_or(0, Run::cost);
        let cost = Self::write_cost(entry, later, shared) + longer.unwrap_or(next).cost()
            - replaced
            + if known.is_none() { encoded_writer_len(&entry.dot.writer) } else { 0 }
            + if known_table.is_none() { entry.row.table.len() + 3 } else { 0 };
        let size = (self.size + cost).saturating_add_signed(signing);
        if size > self.budget && !self.is_empty() {
            return false;
        }
        self.size = size;
        if let Some(manifest) = manifest {
            self.manifests.add(at, entry, manifest);
        }
        if known.is_none() {
            self.writers.insert(entry.dot.writer, writer);
            self.batch.writers.push(entry.dot.writer);
        }
        self.last.advance(writer, (step, later));
        entry.key().clone_into(&mut self.last.key);
        if known_table.is_none() {
            self.tables.insert(entry.row.table.clone(), table);
            self.batch.tables.push((*entry.row.table).into());
        }
        if longer.is_some() {
            self.batch.runs.pop();
        }
        self.batch.runs.push(longer.unwrap_or(next));
        if entry.is_tombstone() {
            self.batch.tombstones.push(Tombstone { write: at, age_ms: micros(age) / 1000 });
        }
        self.batch.writes.push(Packed {
            later,
            shared: index(shared),
            key: entry.row.key.get(shared..).unwrap_or_default().into(),
            value: entry.value.clone().unwrap_or_default(),
        });
        true
    }

    /// The finished batch.
    pub fn finish(self) -> Batch {
        Batch { manifests: self.manifests.finish(), ..self.batch }
    }
}

fn index(position: usize) -> u32 {
    u32::try_from(position).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::{codec, identity::NodeId};
    use proptest::prelude::*;

    use super::*;
    use crate::entry::Lifetime;

    fn entry(node: u8, cluster: bool, table: &str, key: &[u8], value: Option<Vec<u8>>) -> Entry {
        let lifetime = if cluster { Lifetime::Cluster } else { Lifetime::Owner };
        let node = NodeId([node; 16]);
        let writer = Writer { node, lifetime, generation: MAX_GENERATION, attachment: u32::MAX };
        let table = Name::new(table).unwrap();
        let dot = Dot { writer, sequence: MAX_SEQUENCE };
        Entry::new(RowKey::of(&table, lifetime, key, node), dot, u64::MAX, value.map(Into::into))
    }

    proptest! {
        #[test]
        fn batches_round_trip_and_stay_within_their_budget(
            writes in prop::collection::vec(
                (0u8..2, any::<bool>(), "[ab]", prop::collection::vec(any::<u8>(), 1..40),
                 prop::option::of(prop::collection::vec(any::<u8>(), 0..300))),
                1..30,
            ),
            first in 1..MAX_SEQUENCE - 30,
            budget in 200usize..1500,
        ) {
            let mut builder = BatchBuilder::new(budget);
            let mut added = Vec::new();
            for (n, (node, cluster, table, key, value)) in (first..).zip(&writes) {
                let mut entry = entry(*node, *cluster, table, key, value.clone());
                entry.dot.sequence = n;
                if builder.add(&entry, Duration::from_secs(7)) {
                    added.push(Arc::new(entry));
                }
            }
            let batch = builder.finish();
            let bytes = codec::encode(&batch);
            prop_assert!(bytes.len() <= budget.max(BatchBuilder::cost_alone(&added[0])));
            let batch: Batch = codec::decode(&bytes).unwrap();
            let unpacked = batch.unpack(|table| table.into()).unwrap();
            let entries: Vec<_> = unpacked.iter().map(|u| u.entry.clone()).collect();
            prop_assert_eq!(&entries, &added);
            for u in unpacked {
                let age = if u.entry.is_tombstone() { 7 } else { 0 };
                prop_assert_eq!(u.age, Duration::from_secs(age));
            }
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_decode_to_an_encodable_message(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(message) = super::super::decode(&bytes) {
                let again = super::super::encode(&message);
                prop_assert!(super::super::decode(&again).is_ok());
            }
        }
    }

    #[test]
    fn the_estimated_batch_size_is_a_tight_upper_bound() {
        let writes: Vec<Entry> = (1..12)
            .map(|n| {
                let mut entry = entry(1, false, "endpoints", &[n * 17; 16], Some([0; 84].into()));
                entry.dot.sequence = 5_000 + u64::from(n);
                entry.at = 1_767_225_600_000_000 + u64::from(n);
                entry
            })
            .collect();
        let before = [None].into_iter().chain(writes.iter().map(Some));
        let among =
            writes.iter().zip(before).map(|(w, before)| BatchBuilder::cost_among(w, before));
        let said = BatchBuilder::overhead(&writes[0]) + among.sum::<usize>();
        let mut builder = BatchBuilder::new(said);
        assert!(writes.iter().all(|write| builder.add(write, Duration::ZERO)));
        let taken = codec::encode(&builder.finish()).len();
        assert!((taken..taken + BATCH_COST).contains(&said), "{said} said, {taken} taken");
    }

    #[test]
    fn unpacking_rejects_writes_with_out_of_range_fields() {
        let pack = |entry: &Entry| {
            let mut builder = BatchBuilder::new(100);
            assert!(builder.add(entry, Duration::ZERO), "the first one always fits");
            builder.finish().unpack(|table| table.into())
        };
        assert!(pack(&entry(1, true, "t", &[1; MAX_KEY], None)).is_ok());
        let mut absurd = entry(1, true, "t", b"k", None);
        absurd.dot.sequence = u64::MAX;
        assert!(pack(&absurd).is_err());
        absurd.dot.sequence = 1;
        absurd.dot.writer.generation.0 += 1;
        assert!(pack(&absurd).is_err());
        assert!(pack(&entry(1, true, "t", &[1; MAX_KEY + 1], None)).is_err());
        assert!(pack(&entry(1, true, "t", &[], None)).is_err());
        assert!(pack(&entry(1, true, "t", &[1], Some(alloc::vec![0; MAX_VALUE]))).is_ok());
        assert!(pack(&entry(1, true, "t", &[1], Some(alloc::vec![0; MAX_VALUE + 1]))).is_err());
    }
}
