//! The state of one attached network.

use alloc::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    copy_on_write::Shared,
    identity::{Generation, Name, NodeId},
    time::Time,
};

use crate::{
    config::Config,
    entry::{Dot, Lifetime, Writer, manifest::Manifest},
    replica::Replica,
};

/// Time in which a write reaches all nodes; younger ones don't count as a difference.
pub(super) const SETTLE: Duration = Duration::from_secs(1);
/// How long nothing is fetched of a writer after one of its writes was refused.
const REFUSAL: Duration = Duration::from_secs(30);

/// One attached network.
#[derive(Debug)]
pub(super) struct Network {
    pub(super) name: Arc<Name>,
    pub(super) replica: Shared<Replica>,
    /// The number of this attachment.
    pub(super) attachment: u32,
    /// The last sequences of this node's `Owner` and `Cluster` writers.
    written: [u64; 2],
    /// This node's unsigned writes, and its inventory.
    pub(super) own: super::signing::OwnWrites,
    /// Whether its `Cluster` writer is marked as [signing](Writer::signing).
    is_upgraded: bool,
    pub(super) audits: super::audits::Audits,
    /// The shared rows and bytes that this node has added since the network is full.
    pub(super) added: crate::replica::Usage,
    /// The sequence from which this node's `Owner` rows are complete.
    pub(super) complete: Option<u64>,
    pub(super) sync: Sync,
    /// Agreements with, or full fetches from, peers that were not in sync themselves.
    pub(super) doubts: u32,
    pub(super) schedule: Schedule,
    /// Recently compared peers, the latest last.
    pub(super) compared: RecentPeers,
    /// The running bulk pull; one at a time.
    pub(super) pull: Option<PullState>,
    /// Whether the last pull timed out. The next pull is then requested on a stream.
    pub(super) pull_timed_out: bool,
    /// The peer to ask for the gaps in the sequences, and when.
    pub(super) gap: Option<(Time, NodeId)>,
    /// Gaps are not requested before this time, because bulk pushes are arriving.
    pub(super) gaps_wait_until: Time,
    /// Nodes whose older generation is still in view, with the time when it goes.
    pub(super) replacing: BTreeMap<NodeId, Time>,
    /// The first `Owner` writer of each node that counts; rows of older ones are stale.
    pub(super) replaced: Shared<BTreeMap<NodeId, Writer>>,
    /// Writers with a recently refused write, and until when nothing of them is fetched.
    refused: BTreeMap<Writer, Time>,
    /// A random number for this copy: a copy that was dropped and started anew has another one.
    pub(super) copy: u64,
    /// The live nodes attached to the network, this one excluded.
    pub(super) peers: CachedNodes,
    /// The unsuspected ones among them.
    pub(super) alive: CachedNodes,
    /// Rows of absent owners that one peer says are gone.
    pub(super) doubts_gone: super::gone::Doubts,
    /// Nodes that returned from a partition since the last comparison.
    pub(super) returned: Vec<NodeId>,
}

/// How complete a copy of a network is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    /// Peers may hold more.
    Behind,
    /// In sync with these peers, sorted by id: none, or nodes that had just started as well. Absent
    /// nodes may hold more, so the copy is behind again once one of them appears.
    Among(Arc<[NodeId]>),
    /// In sync with a peer that was in sync itself, or no other node can hold more.
    Whole,
}

/// A cached list of nodes, valid until the set of live nodes changes.
#[derive(Debug, Default)]
pub(super) struct CachedNodes(Option<(u64, Arc<[NodeId]>)>);

/// Recently compared peers. Others get their turn first: with random choice alone, a write whose push
/// was lost everywhere could stay unknown to one of a few peers for a long time.
#[derive(Debug, Default)]
pub(super) struct RecentPeers(VecDeque<NodeId>);

/// The schedule of a network's comparisons.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) at: Time,
    pub(super) interval: Duration,
    /// Until then the network is changing, and the interval stays short.
    busy_until: Time,
}

/// A running pull.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(super) struct PullState {
    pub(super) id: u64,
    pub(super) from: NodeId,
    pub(super) deadline: Time,
    /// Whether everything was requested.
    pub(super) all: bool,
    /// The peer's copy that the chunks come from, known after the first one.
    pub(super) copy: Option<u64>,
    /// Progress that counts once all chunks have arrived.
    pub(super) complete: BTreeMap<Writer, u64>,
    /// The latest manifests that came along, which prove it.
    pub(super) manifests: BTreeMap<Writer, Arc<Manifest>>,
    /// Writers of rows that were not taken.
    pub(super) skipped: BTreeSet<Writer>,
    /// Whether a chunk has brought a new write.
    pub(super) has_news: bool,
    pub(super) purged: bool,
    /// Whether the peer was not in sync itself.
    pub(super) doubtful: bool,
}

impl Network {
    pub(super) fn new(
        name: Arc<Name>,
        attachment: u32,
        copy: u64,
        config: &Config,
        now: Time,
    ) -> Self {
        Self {
            name,
            replica: Shared::new(Replica::new(config.tombstone_life, config.max_tombstones)),
            attachment,
            written: [0; 2],
            own: super::signing::OwnWrites::default(),
            is_upgraded: false,
            audits: BTreeMap::new(),
            added: crate::replica::Usage::default(),
            complete: None,
            sync: Sync::Behind,
            doubts: 0,
            schedule: Schedule { at: now, interval: config.compare_interval, busy_until: now },
            compared: RecentPeers::default(),
            pull: None,
            pull_timed_out: false,
            gap: None,
            gaps_wait_until: Time::default(),
            replacing: BTreeMap::new(),
            replaced: Shared::default(),
            refused: BTreeMap::new(),
            copy,
            peers: CachedNodes::default(),
            alive: CachedNodes::default(),
            doubts_gone: BTreeMap::new(),
            returned: Vec::new(),
        }
    }

    /// This node's current writer.
    pub(super) fn writer(&self, node: NodeId, generation: Generation, life: Lifetime) -> Writer {
        let writer = Writer { node, lifetime: life, generation, attachment: self.attachment };
        if self.is_upgraded && life == Lifetime::Cluster { writer.signing() } else { writer }
    }

    /// Follows the version of the protocol in which rows are signed, in a cluster that `is_upgraded` to it or began with it.
    pub(super) fn begin_signing(&mut self, is_upgraded: bool) {
        let [_, cluster] = &mut self.written;
        (*cluster, self.is_upgraded) = (0, is_upgraded);
        self.replica.cover_content();
    }

    /// The next dot of this node.
    pub(super) fn next_dot(&mut self, node: NodeId, generation: Generation, life: Lifetime) -> Dot {
        let writer = self.writer(node, generation, life);
        let [owner, cluster] = &mut self.written;
        let last = if life == Lifetime::Owner { owner } else { cluster };
        *last += 1;
        Dot { writer, sequence: *last }
    }

    /// The last sequence of this node's writer.
    pub(super) fn written(&self, life: Lifetime) -> u64 {
        let [owner, cluster] = self.written;
        if life == Lifetime::Owner { owner } else { cluster }
    }

    /// Starts new writers, for a new generation.
    pub(super) fn restart_streams(&mut self) {
        self.written = [0; 2];
        self.own = super::signing::OwnWrites::default();
        self.complete = None;
    }

    /// Notes that a write of `writer` was refused for want of room. Otherwise every comparison would
    /// fetch it again.
    pub(super) fn refuse(&mut self, now: Time, writer: Writer) {
        self.refused.insert(writer, now + REFUSAL);
    }

    /// Forgets expired refusals.
    pub(super) fn sweep_refusals(&mut self, now: Time) {
        self.refused.retain(|_, until| *until > now);
    }

    /// Whether a write of `writer` was refused recently.
    pub(super) fn refuses(&self, now: Time, writer: &Writer) -> bool {
        self.refused.get(writer).is_some_and(|until| *until > now)
    }

    /// Whether a node's `Owner` writer was replaced by a later one.
    pub(super) fn is_replaced(&self, writer: &Writer) -> bool {
        self.replaced.get(&writer.node).is_some_and(|keep| writer < keep)
    }
}

impl CachedNodes {
    /// The list, if the set of live nodes still has this number of `changes`.
    pub(super) fn get(&self, changes: u64) -> Option<Arc<[NodeId]>> {
        self.0.as_ref().filter(|(of, _)| *of == changes).map(|(_, nodes)| Arc::clone(nodes))
    }

    pub(super) fn set(&mut self, changes: u64, nodes: &Arc<[NodeId]>) {
        self.0 = Some((changes, Arc::clone(nodes)));
    }

    pub(super) fn forget(&mut self) {
        self.0 = None;
    }
}

impl RecentPeers {
    /// The most peers remembered. Among more than twice as many, random choice is fair enough.
    const MAX: usize = 8;

    /// Notes a comparison with `peer`.
    pub(super) fn note(&mut self, peer: NodeId) {
        self.0.retain(|known| *known != peer);
        if self.0.len() == Self::MAX {
            self.0.pop_front();
        }
        self.0.push_back(peer);
    }

    /// Those of `peers` that have not been compared lately: at least one, if there is any.
    pub(super) fn due<'a>(&self, peers: &'a [NodeId]) -> Cow<'a, [NodeId]> {
        if peers.len() > 2 * Self::MAX {
            return Cow::Borrowed(peers);
        }
        let known = self.0.iter().rev().filter(|peer| peers.contains(peer));
        let had: Vec<&NodeId> = known.take(peers.len().saturating_sub(1)).collect();
        peers.iter().filter(|peer| !had.contains(peer)).copied().collect()
    }
}

impl Schedule {
    /// After a write: compares once it has had time to arrive; before, it would not count.
    pub(super) fn written(&mut self, now: Time, config: &Config) {
        let settled = now + SETTLE + config.compare_interval / 8;
        self.busy_until = self.busy_until.max(settled);
        self.interval = config.compare_interval;
        self.at = self.at.min(settled);
    }

    /// After a node returned from a partition: compares soon, since others may return as well, and
    /// again later, because the latest writes on either side don't count yet.
    pub(super) fn returned(&mut self, now: Time, config: &Config) {
        self.busy_until = self.busy_until.max(now + SETTLE + config.compare_interval / 8);
        self.interval = config.compare_interval;
        self.at = self.at.min(now + config.compare_interval / 4);
    }

    /// After any other change: compares soon, and again once writes have had time to arrive.
    pub(super) fn hurry(&mut self, now: Time, config: &Config) {
        self.busy_until = now + SETTLE + config.compare_interval * 2;
        self.interval = config.compare_interval;
        self.at = self.at.min(now + config.compare_interval);
    }

    /// After a difference: compares soon, since other peers may differ as well.
    pub(super) fn differs(&mut self, now: Time, config: &Config) {
        self.hurry(now, config);
        self.at = self.at.min(now + config.compare_interval / 2);
    }

    /// Schedules the next comparison when one begins, with `spread` in `0..=255` against lockstep.
    /// Sooner while the network is not in sync, in case this comparison fails.
    pub(super) fn advance(&mut self, now: Time, synced: bool, spread: u8) {
        let interval = if synced { self.interval } else { self.interval / 4 };
        let jitter = interval / 8 * u32::from(spread) / 255;
        self.at = now + interval - jitter;
    }

    /// After a comparison without a difference: doubles the interval.
    pub(super) fn relax(&mut self, now: Time, config: &Config) {
        if now >= self.busy_until {
            self.interval = (self.interval * 2).min(config.compare_interval_max);
            self.at = self.at.max(now + self.interval - self.interval / 8);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;
    use core::time::Duration;

    use netdb_gossip_core::{identity::NodeId, time::Time};

    use super::{RecentPeers, SETTLE, Schedule};
    use crate::config::Config;

    fn nodes(count: u8) -> Vec<NodeId> {
        (0..count).map(|n| NodeId([n; 16])).collect()
    }

    #[test]
    fn all_of_few_peers_have_their_turn_before_one_has_two() {
        let peers = nodes(5);
        let mut compared = RecentPeers::default();
        compared.note(NodeId([9; 16]));
        for _ in 0..3 {
            let mut had = Vec::new();
            for _ in &peers {
                let due = compared.due(&peers).into_owned();
                assert!(due.iter().all(|peer| !had.contains(peer)), "{due:?} after {had:?}");
                let next = due[due.len() / 2];
                compared.note(next);
                had.push(next);
            }
        }
    }

    #[test]
    fn after_a_return_the_last_writes_are_compared_as_well() {
        let config = Config::lan();
        let mut schedule = Schedule {
            at: Time::default() + config.compare_interval_max,
            interval: config.compare_interval_max,
            busy_until: Time::default(),
        };
        schedule.returned(Time::default(), &config);
        let first = schedule.at;
        assert!(first < Time::default() + SETTLE);
        schedule.advance(first, true, 0);
        schedule.relax(first + Duration::from_millis(2), &config);
        assert!(schedule.at > Time::default() + SETTLE);
        assert!(schedule.at <= first + config.compare_interval);
    }

    #[test]
    fn there_is_always_somebody_to_compare_with() {
        let mut compared = RecentPeers::default();
        let (one, many) = (nodes(1), nodes(99));
        for peer in &many {
            compared.note(*peer);
        }
        compared.note(one[0]);
        assert_eq!(*compared.due(&one), one);
        assert_eq!(*compared.due(&many), many);
        assert!(compared.due(&[]).is_empty());
    }
}
