//! The repair component (anti-entropy): finds and fetches the writes that pushes did not deliver.
//!
//! Nodes periodically [`compare`] hashes, narrow a difference down to writers or [`held`] rows, and
//! [`pull`] the missing writes. The node merges the rows that arrive.

mod audits;
mod compare;
mod gone;
mod held;
mod pull;
mod schedule;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};

use self::{
    audits::Audits,
    gone::GoneReports,
    schedule::{RecentPeers, Schedule},
};
pub(crate) use self::{
    audits::passes_audit,
    gone::{GoneVerdict, confirm_deletions, has_just_failed, is_later_write, is_protected},
    held::compare_stored_rows,
    pull::{ChunkSummary, PullState},
};
use crate::node::{debug::PullInsides, env::Env};

/// The anti-entropy state of all attached networks.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    networks: BTreeMap<Arc<Name>, NetworkRepair>,
    /// The ID of the most recent pull.
    last_pull_id: u64,
    /// The end of the start-up period in which this node still waits for a response from the peers stored on its disk.
    boot_until: Time,
}

/// The anti-entropy state of one network.
#[derive(Debug)]
struct NetworkRepair {
    name: Arc<Name>,
    schedule: Schedule,
    recent_peers: RecentPeers,
    /// The peers with which this node has started a comparison, and that have not reported a match since.
    asked_peers: BTreeSet<NodeId>,
    /// Nodes that have returned from a partition since the last comparison.
    returned_peers: Vec<NodeId>,
    /// The running pull; there is at most one.
    pull: Option<PullState>,
    /// Whether the last pull timed out. The next pull is then requested on a stream.
    pull_timed_out: bool,
    /// When to request the writes that were skipped in a writer's sequence, and from which peer.
    gap: Option<(Time, NodeId)>,
    /// Missing writes are not requested before this time, because large batches of writes are arriving and may contain
    /// them.
    gaps_wait_until: Time,
    audits: Audits,
    gone_reports: GoneReports,
}

/// The `compare`, `pull` and `gap` fields of [`NetworkInsides`](super::NetworkInsides).
type RepairProgress = ((Duration, Duration), Option<PullInsides>, Option<(NodeId, Duration)>);

impl NetworkRepair {
    fn new(name: Arc<Name>, schedule: Schedule) -> Self {
        Self {
            name,
            schedule,
            recent_peers: RecentPeers::default(),
            asked_peers: BTreeSet::new(),
            returned_peers: Vec::new(),
            pull: None,
            pull_timed_out: false,
            gap: None,
            gaps_wait_until: Time::default(),
            audits: Audits::new(),
            gone_reports: GoneReports::new(),
        }
    }
}

impl Repair {
    #[cfg(test)]
    pub(crate) fn is_pulling(&self, name: &Name) -> bool {
        self.networks[name].pull.is_some()
    }

    #[cfg(test)]
    pub(crate) fn has_audits(&self, name: &Name) -> bool {
        !self.networks[name].audits.is_empty()
    }

    /// Starts repairing a newly attached network.
    pub(crate) fn add_network(&mut self, env: &Env, now: Now, name: Arc<Name>) {
        let state = NetworkRepair::new(Arc::clone(&name), Schedule::new(now.mono, &env.config));
        self.networks.insert(name, state);
    }

    pub(crate) fn remove_network(&mut self, name: &Name) {
        self.networks.remove(name);
    }

    /// The repair state of a network, for debugging.
    pub(crate) fn progress(&self, now: Now, name: &Name) -> Option<RepairProgress> {
        let NetworkRepair { schedule, pull, gap, .. } = self.networks.get(name)?;
        let pull = pull.as_ref().map(|pull| PullInsides {
            from: pull.from,
            all: pull.all,
            patience: pull.deadline.since(now.mono),
        });
        let gap = gap.map(|(at, from)| (from, at.since(now.mono)));
        Some(((schedule.at.since(now.mono), schedule.interval), pull, gap))
    }
}
