//! The progress of a replica that has found no peer that is in sync, as after a power cut.
//!
//! Nodes that were off together hold the same stale rows, so their matches prove nothing about the other nodes. The
//! replica therefore *surveys* all live peers, and is in sync only when it has held the rows of each of them.

use alloc::collections::BTreeSet;
use core::time::Duration;

use netdb_gossip_core::{identity::NodeId, time::Time};

use crate::node::{MemberState, membership::Membership};

/// The number of agreements before the survey begins. Until then, the replicas are still likely to change.
const AGREEMENTS_BEFORE_SURVEY: u32 = 3;
/// How long a survey waits for a running peer. A peer that can't sync must not keep all other nodes out of sync.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a survey waits for a peer that is probably off. A running peer may need this time to exchange keys.
const SILENT_PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The matches and catch-ups of one network with peers that were not in sync themselves. It is reset whenever the
/// network's sync state is set.
#[derive(Debug, Default)]
pub(crate) struct Agreements {
    count: u32,
    peers: BTreeSet<NodeId>,
    survey_start: Option<Time>,
}

impl Agreements {
    pub(crate) fn record(&mut self, peer: NodeId) {
        self.count = self.count.saturating_add(1);
        self.peers.insert(peer);
    }

    /// Whether the replica has had enough agreements for a survey.
    pub(crate) fn is_settled(&self) -> bool {
        self.count >= AGREEMENTS_BEFORE_SURVEY
    }

    pub(crate) fn is_surveying(&self) -> bool {
        self.survey_start.is_some()
    }

    /// Whether a survey is running, and needs nothing more from `peer`.
    pub(crate) fn has_surveyed(&self, peer: NodeId) -> bool {
        self.is_surveying() && self.peers.contains(&peer)
    }

    /// Begins the survey, unless it is running. Returns the time of its start.
    pub(super) fn survey(&mut self, now: Time) -> Time {
        *self.survey_start.get_or_insert(now)
    }

    /// Whether a survey that has run for `elapsed` still waits for `peer`.
    pub(super) fn awaits(&self, members: &Membership, peer: NodeId, elapsed: Duration) -> bool {
        let is_running = match members.presences().state(peer) {
            MemberState::Alive => true,
            MemberState::Suspect => members.has_record(peer),
            _ => false,
        };
        let timeout = if is_running { SURVEY_TIMEOUT } else { SILENT_PEER_TIMEOUT };
        elapsed < timeout && !self.peers.contains(&peer)
    }
}
