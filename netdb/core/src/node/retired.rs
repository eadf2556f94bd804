//! Forgetting retired writers, by mark and sweep.
//!
//! A retired writer is remembered so that its deleted rows don't return with a node that was away. Must never forget one
//! while a node that may still return has been away since before it retired.

use alloc::vec::Vec;

use netdb_gossip_core::{
    identity::Name,
    time::{Now, Wall},
};
use serde::{Deserialize, Serialize};

use super::Node;
use crate::entry::{Lifetime, Writer};

/// Writers stay marked for so many times `purge_failed_after` at least: a backup that young can be restored.
const MARKED_FOR: u32 = 30;
/// A network keeps all its retired writers up to so many for each former member that is remembered.
const KEPT_PER_FORMER: usize = 2;

/// The writers that were retired at one moment, each with its contiguous sequence, by network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Marked {
    at: Wall,
    writers: Vec<(Name, Vec<(Writer, u64)>)>,
}

impl Node {
    pub(super) fn review_retired(&mut self, now: Now) {
        let time = self.cluster_time(now);
        let Some(at) = self.marked.as_ref().map(|marked| marked.at) else {
            return self.mark_retired(time);
        };
        let least = self.config.purge_failed_after * MARKED_FOR;
        if time + least < at {
            // The clock was set back.
            return self.mark_retired(time);
        }
        if time >= at + least
            && self.absences.records.values().all(|absence| absence.since > at.0)
            && self
                .admitted
                .iter()
                .all(|n| self.is_here(*n) || self.absences.records.contains_key(n))
        {
            self.sweep_retired();
        }
    }

    fn mark_retired(&mut self, at: Wall) {
        let kept = self.max_former() * KEPT_PER_FORMER;
        let digests = self.networks.iter().map(|(name, network)| (name, network.replica.digest()));
        let crowded = digests.filter(|(_, digest)| digest.retired_count() > kept);
        let writers = crowded.map(|(name, digest)| {
            let retired = digest.retired().map(|(writer, known)| (*writer, known.contiguous()));
            (Name::clone(name), retired.collect())
        });
        let marked = Marked { at, writers: writers.collect() };
        if !marked.writers.is_empty() {
            self.disk.put_marked(Some(&marked));
            self.marked = Some(marked);
        }
    }

    fn sweep_retired(&mut self) {
        self.disk.put_marked(None);
        for (name, writers) in self.marked.take().into_iter().flat_map(|marked| marked.writers) {
            let Some(network) = self.networks.get_mut(&name) else { continue };
            let digest = network.replica.digest_mut();
            for (writer, contiguous) in writers {
                if digest.forget(&writer, contiguous) && writer.lifetime == Lifetime::Cluster {
                    self.disk.remove_writer(&name, &writer);
                }
            }
        }
    }
}
