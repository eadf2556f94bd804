//! Forgets retired writers by mark and sweep. A writer is one node's sequence of writes, and retires once it has ended
//! and has no rows left.
//!
//! A retired writer is remembered so that a returning node can't bring back its deleted rows. A writer must never be
//! forgotten while a node that went offline before the writer retired may still return.

use alloc::vec::Vec;

use netdb_gossip_core::{
    identity::Name,
    time::{Now, Wall},
};
use serde::{Deserialize, Serialize};

use super::Store;
use crate::{
    entry::{Lifetime, Writer},
    node::{env::Env, membership::Membership},
};

/// The minimum time between marking retired writers and forgetting them, in multiples of `purge_failed_after`. A node
/// can be restored from a backup of up to that age.
const MARK_RETENTION_FACTOR: u32 = 30;
/// Retired writers are marked for removal once a network has more than this multiple of
/// [`Env::max_former_members`].
const RETIRED_WRITERS_PER_FORMER_MEMBER: usize = 2;

/// The retired writers that were marked for removal at the time `at`, grouped by network. Each writer is stored with
/// the sequence number up to which all of its writes were received.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MarkedWriters {
    at: Wall,
    writers: Vec<(Name, Vec<(Writer, u64)>)>,
}

impl Store {
    pub(crate) fn prune_retired_writers(&mut self, env: &mut Env, members: &Membership, now: Now) {
        let time = env.cluster_time(now);
        let Some(at) = self.marked.as_ref().map(|marked| marked.at) else {
            return self.mark_retired(env, time);
        };
        let least = env.config.purge_failed_after * MARK_RETENTION_FACTOR;
        if time + least < at {
            // The retired writers were marked at a time that is far in the future, so the clock has been set back. Mark
            // them again at the current time.
            return self.mark_retired(env, time);
        }
        if time >= at + least
            && members.absent().values().all(|absence| absence.since > at.0)
            && members
                .admitted()
                .iter()
                .all(|n| members.is_reachable(*n) || members.absent().contains_key(n))
        {
            self.sweep_retired(env);
        }
    }

    fn mark_retired(&mut self, env: &mut Env, at: Wall) {
        let kept = env.max_former_members() * RETIRED_WRITERS_PER_FORMER_MEMBER;
        let digests = self.networks.iter().map(|(name, network)| (name, network.replica.digest()));
        let crowded = digests.filter(|(_, digest)| digest.retired_count() > kept);
        let writers = crowded.map(|(name, digest)| {
            let retired = digest.retired().map(|(writer, known)| (*writer, known.contiguous()));
            (Name::clone(name), retired.collect())
        });
        let marked = MarkedWriters { at, writers: writers.collect() };
        if !marked.writers.is_empty() {
            env.disk.put_marked_writers(Some(&marked));
            self.marked = Some(marked);
        }
    }

    fn sweep_retired(&mut self, env: &mut Env) {
        env.disk.put_marked_writers(None);
        for (name, writers) in self.marked.take().into_iter().flat_map(|marked| marked.writers) {
            let Some(network) = self.networks.get_mut(&name) else { continue };
            let digest = network.replica.digest_mut();
            for (writer, contiguous) in writers {
                if digest.forget(&writer, contiguous) && writer.lifetime == Lifetime::Cluster {
                    env.disk.remove_writer(&name, &writer);
                }
            }
        }
    }
}
