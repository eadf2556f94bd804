//! Tracks the writes of the last few seconds, so that two replicas can be compared as they were a moment ago.
//!
//! Writes younger than about a second are still in transit and don't count as a difference. Both sides of a comparison
//! therefore leave out everything that was *written* after an agreed cutoff. The cutoff applies to the timestamp that
//! the writer assigned, which is the same on all nodes.

use alloc::{collections::BTreeMap, vec::Vec};

use netdb_gossip_core::time::Wall;

use crate::{
    digest::{Digest, progress_mark},
    entry::{Dot, Writer},
};

/// How long a write counts as recent, in microseconds of cluster time. A timestamp that is further in the future comes
/// from a wrong clock, and doesn't count as recent either.
const RECENT_WINDOW_US: u64 = 5_000_000;

/// Maximum number of writes remembered. Beyond that, the oldest are no longer excluded from comparisons,
/// which may cause a spurious difference.
const MAX_RECENT: usize = 65_536;

/// Recent writes by stamp, each with its effect on the replica's hash.
#[derive(Clone, Debug, Default)]
pub struct Recent {
    writes: BTreeMap<(u64, Dot), u64>,
}

/// The hashes of a replica, excluding writes made after a cutoff time.
#[derive(Debug)]
#[expect(unnameable_types, reason = "the parent module has a public alias")]
pub struct AsOf {
    /// Hash over the stored rows.
    pub held: u64,
    /// Hash over the received writes.
    pub received: u64,
    /// For each writer that has written after the cutoff, the sequence number of its last write before the cutoff.
    before: BTreeMap<Writer, u64>,
}

impl AsOf {
    /// A writer's highest contiguous sequence number at the cutoff time. `now` is its highest contiguous
    /// sequence number at present.
    pub fn contiguous(&self, writer: &Writer, now: u64) -> u64 {
        self.before.get(writer).map_or(now, |before| now.min(*before))
    }
}

impl Recent {
    pub(super) fn record(&mut self, cluster_time: Wall, (at, dot): (u64, Dot), delta: u64) {
        let oldest = cluster_time.0.saturating_sub(RECENT_WINDOW_US);
        if at >= oldest && at <= cluster_time.0.saturating_add(RECENT_WINDOW_US) {
            self.writes.insert((at, dot), delta);
        }
        while self.writes.len() > MAX_RECENT
            || self.writes.first_key_value().is_some_and(|((at, _), _)| *at < oldest)
        {
            self.writes.pop_first();
        }
    }

    /// The IDs of the latest `count` writes, newest first.
    pub fn latest(&self, count: usize) -> Vec<Dot> {
        self.writes.keys().rev().take(count).map(|(_, dot)| *dot).collect()
    }

    /// The hashes of a replica without the writes after `cutoff`, given its current `digest` and `held`
    /// hash.
    pub fn as_of(&self, cutoff: u64, digest: &Digest, held: u64) -> AsOf {
        let mut result = AsOf { held, received: digest.hash(), before: BTreeMap::new() };
        // Ignore timestamps beyond this bound. They were recorded while the clock was wrong, and aren't recent writes.
        let end = cutoff.saturating_add(2 * RECENT_WINDOW_US);
        for ((_, dot), delta) in self.writes.range((cutoff, LAST_DOT)..=(end, LAST_DOT)) {
            result.held = result.held.wrapping_sub(*delta);
            let before = result.before.entry(dot.writer).or_insert(u64::MAX);
            *before = (*before).min(dot.sequence - 1);
        }
        for (writer, before) in &result.before {
            let now = digest.contiguous(writer);
            result.received = result
                .received
                .wrapping_sub(progress_mark(writer, now))
                .wrapping_add(progress_mark(writer, now.min(*before)));
        }
        result
    }
}

/// A write ID that sorts after every real ID. A range that starts at `(cutoff, LAST_DOT)` therefore contains only
/// writes after the cutoff.
const LAST_DOT: Dot = Dot {
    writer: Writer {
        node: netdb_gossip_core::identity::NodeId([u8::MAX; 16]),
        lifetime: crate::entry::Lifetime::Cluster,
        generation: netdb_gossip_core::identity::Generation(u64::MAX),
        attachment: u32::MAX,
    },
    sequence: u64::MAX,
};
