//! Serves a peer's requests for rows (pulls). Each response is a size-limited chunk of rows, with the sequence numbers
//! that the receiver may then record as received. No state is kept between chunks.

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};
use core::{ops::Bound, time::Duration};

use netdb_gossip_core::{identity::Name, time::Time};

use crate::{
    digest::MAX_SEQUENCE,
    entry::{
        Dot, Entry, Lifetime, RowKey, Writer,
        manifest::{Lists, MAX_LEAVES},
    },
    replica::Replica,
    wire::{BatchBuilder, Chunk, Pull, PullWhat, Reached, Resume, Want},
};

/// The size limit for the rows in one chunk, in bytes. A writer's inventory (all of its live rows under one signature)
/// is never split, so the last one in a chunk may exceed this limit by up to twice as many bytes.
pub const CHUNK_BUDGET: usize = 128 * 1024;

/// The maximum number of writers whose sequence numbers one chunk reports. The receiver catches up on the remaining
/// writers at its next comparison with a peer.
const MAX_COMPLETED_WRITERS: usize = 8192;

/// Maximum number of writers in [`all_ranges`]. A chunk lists the remaining ranges as a follow-up request, and that
/// list has to fit in one message.
const MAX_WRITERS: usize = 16_384;

/// Builds a request for all rows, ordered by writer so that rows that share a signature stay together. Returns `None`
/// if there are too many writers.
pub(crate) fn all_ranges(replica: &Replica) -> Option<PullWhat> {
    let all = |(writer, _): (&Writer, _)| Want { writer: *writer, after: 0, through: MAX_SEQUENCE };
    let wants: Vec<Want> = replica.digest().writers().map(all).collect();
    (wants.len() <= MAX_WRITERS).then_some(PullWhat::Ranges(wants))
}

/// Builds the next chunk in response to `pull`.
pub fn serve(replica: &Replica, copy: u64, synced: bool, now: Time, pull: Pull) -> Chunk {
    let mut chunk = Chunk {
        network: pull.network,
        id: pull.id,
        copy,
        batch: crate::wire::Batch::default(),
        complete: Vec::new(),
        synced,
        purged: false,
        more: None,
    };
    let mut rows = BatchBuilder::new(CHUNK_BUDGET);
    let mut add = |entry: &Entry| rows.add(entry, replica.age(now, entry));
    match pull.what {
        PullWhat::All(resume) => serve_all(replica, resume, &mut chunk, &mut add),
        PullWhat::Ranges(wants) => serve_ranges(replica, now, wants, &mut chunk, &mut rows),
        PullWhat::Dots(dots) => serve_dots(replica, dots, &mut chunk, &mut add),
    }
    chunk.batch = rows.finish();
    chunk
}

/// Serves all rows in key order. The first chunk carries this node's current sequence number for each writer, which the
/// receiver may record once it has the last chunk. Later writes reach the receiver as ordinary pushes.
fn serve_all(
    replica: &Replica,
    resume: Option<Resume>,
    chunk: &mut Chunk,
    add: &mut impl FnMut(&Entry) -> bool,
) {
    let start = resume.map(|resume| RowKey {
        table: resume.table.as_str().into(),
        lifetime: resume.lifetime,
        key: resume.key.into(),
        owner: resume.owner,
    });
    if start.is_none() {
        // Quarantined future-dated writes are not served, so don't report sequence numbers for their writers. The
        // receiver catches up on those writers at its next comparison with a peer.
        let aside: BTreeSet<Writer> = replica.aside().map(|entry| entry.dot.writer).collect();
        let digest = replica.digest().writers();
        chunk.complete = digest
            .map(|(writer, p)| Reached { writer: *writer, contiguous: p.contiguous() })
            .filter(|reached| reached.contiguous > 0 && !aside.contains(&reached.writer))
            .take(MAX_COMPLETED_WRITERS)
            .collect();
    }
    let mut last: Option<&RowKey> = start.as_ref();
    let bound = start.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    for entry in replica.rows_from(bound) {
        if !add(entry) {
            chunk.more = last.and_then(resume_after).map(|r| PullWhat::All(Some(r)));
            return;
        }
        last = Some(&entry.row);
    }
}

fn resume_after(row: &RowKey) -> Option<Resume> {
    let table = Name::new(&row.table).ok()?;
    Some(Resume { table, lifetime: row.lifetime, key: row.key.to_vec(), owner: row.owner })
}

fn serve_ranges(
    replica: &Replica,
    now: Time,
    wants: Vec<Want>,
    chunk: &mut Chunk,
    rows: &mut BatchBuilder,
) {
    let mut wants = wants.into_iter();
    for want in wants.by_ref() {
        let (digest, writer) = (replica.digest(), want.writer);
        // Skip a writer whose rows this node dropped without a deletion. Those rows may still exist elsewhere, so the
        // receiver must not record the range as complete.
        let known = digest.progress(&writer).filter(|_| !digest.is_abandoned(&writer));
        let Some(progress) = known else { continue };
        chunk.purged |= want.after < progress.purged();
        let through = want.through.min(progress.contiguous());
        if through <= want.after {
            continue;
        }
        let reached = match add_inventory(replica, &want, rows) {
            Some(reached) => reached,
            None => add_range(replica, now, Want { through, ..want }, rows),
        };
        if reached > want.after {
            chunk.complete.push(Reached { writer, contiguous: reached });
        }
        if reached < through {
            let left = core::iter::once(Want { after: reached, ..want }).chain(wants).collect();
            chunk.more = Some(PullWhat::Ranges(left));
            return;
        }
    }
}

/// Adds the writes in the requested range while they fit in the chunk. Returns the sequence number up to which the
/// receiver will then have all of this writer's writes.
fn add_range(replica: &Replica, now: Time, want: Want, rows: &mut BatchBuilder) -> u64 {
    let (mut reached, mut signed) = (want.after, 0);
    if rows.room() == 0 {
        return reached;
    }
    for entry in replica.dots(&want.writer, want.after, want.through) {
        if !rows.add(entry, replica.age(now, entry)) {
            return reached;
        }
        reached = entry.dot.sequence;
        signed = entry.manifest().map_or(signed, |manifest| manifest.through().max(signed));
    }
    if let Some(latest) = replica.digest().manifest(&want.writer).filter(|_| signed < want.through)
    {
        rows.add_manifest(latest);
    }
    want.through
}

/// Adds all live rows of an `Owner` writer, under the single signature that covers all of those rows. This requires
/// that the receiver has none of the rows, and that the stored rows match the writer's latest signed hash. Tombstones
/// are omitted, because the receiver has nothing to delete. The return value is as for [`add_range`].
fn add_inventory(replica: &Replica, want: &Want, rows: &mut BatchBuilder) -> Option<u64> {
    let writer = &want.writer;
    let is_whole = want.after == 0 && writer.lifetime == Lifetime::Owner;
    let latest = replica.digest().manifest(writer).filter(|_| is_whole)?;
    let through = Some(latest.through()).filter(|n| *n == replica.digest().contiguous(writer))?;
    let live: Vec<&Arc<Entry>> =
        replica.live_rows_of(writer, through).take(MAX_LEAVES + 1).collect();
    let bytes = live.iter().map(|entry| entry.size()).sum::<usize>();
    let is_small = (1..=MAX_LEAVES).contains(&live.len()) && bytes <= 2 * CHUNK_BUDGET;
    if !is_small || latest.statement.inventory != Some(replica.inventory(writer, through)) {
        return None;
    }
    if rows.room() == 0 {
        return Some(0);
    }
    let leaves = live.iter().map(|entry| entry.leaf()).collect();
    let manifest = Arc::new(latest.with_leaves(Lists::Inventory, leaves));
    rows.add_ignoring_budget(
        live.into_iter().map(|entry| (&**entry, Duration::ZERO)),
        Some(&manifest),
    );
    Some(through)
}

fn serve_dots(
    replica: &Replica,
    dots: Vec<Dot>,
    chunk: &mut Chunk,
    add: &mut impl FnMut(&Entry) -> bool,
) {
    let mut dots = dots.into_iter();
    while let Some(dot) = dots.next() {
        let Some(entry) = replica.dot(&dot) else { continue };
        if !add(entry) {
            chunk.more = Some(PullWhat::Dots(core::iter::once(dot).chain(dots).collect()));
            return;
        }
    }
}
