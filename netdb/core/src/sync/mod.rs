//! Finding and repairing the differences between two copies of a network, as pure functions: the
//! messages to send and the rows to ask for. [`crate::node`] decides when, and with which peer.

pub mod diff;
pub mod narrow;
pub mod serve;

use alloc::{sync::Arc, vec::Vec};
use core::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::{
    digest::{progress_mark, writer_place},
    entry::{Entry, hash_dot},
    replica::Replica,
    sync::narrow::Item,
    wire::{Content, Holding, Reached},
};

impl Item for Reached {
    fn place(&self) -> u64 {
        writer_place(&self.writer)
    }

    fn mark(&self) -> u64 {
        progress_mark(&self.writer, self.contiguous)
    }
}

impl Item for Holding {
    fn place(&self) -> u64 {
        self.place
    }

    /// Hashes the row's key hash and write ID, in the same way as [`Entry::mark`](crate::entry::Entry::mark).
    fn mark(&self) -> u64 {
        let mut hash = SipHasher13::new();
        hash.write_u64(self.place);
        hash_dot(&mut hash, &self.dot);
        hash.finish()
    }
}

impl Item for Content {
    fn place(&self) -> u64 {
        self.holding.place
    }

    fn mark(&self) -> u64 {
        self.holding.mark().wrapping_add(self.hash)
    }
}

/// The stored rows, sorted by key hash. Each row's content hash is 0 unless `by_content` is set.
pub(crate) fn contents(replica: &Replica, by_content: bool) -> Vec<Content> {
    let content = |entry: &Arc<Entry>| Content {
        holding: Holding { place: entry.place(), dot: entry.dot },
        hash: if by_content { entry.content() } else { 0 },
    };
    replica.places(0, u64::MAX).map(content).collect()
}

/// For each writer, the sequence number up to which all writes before `cutoff` were received. The result is sorted by
/// the hash of the writer.
pub fn received_items(replica: &Replica, cutoff: u64) -> Vec<Reached> {
    let as_of = replica.recent().as_of(cutoff, replica.digest(), replica.hash());
    let items = replica.digest().writers().map(|(writer, progress)| Reached {
        writer: *writer,
        contiguous: as_of.contiguous(writer, progress.contiguous()),
    });
    let mut items: Vec<Reached> = items.filter(|item| item.contiguous > 0).collect();
    items.sort_by_cached_key(Item::place);
    items
}

/// The stored rows, sorted by key hash.
pub fn held_items(replica: &Replica) -> Vec<Holding> {
    replica.places(0, u64::MAX).map(|e| Holding { place: e.place(), dot: e.dot }).collect()
}
