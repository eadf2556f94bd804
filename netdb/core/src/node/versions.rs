//! The protocol version that the cluster follows, and moving to the next.
//!
//! Each node publishes the highest version that it speaks, in a table that older releases forward
//! without knowing it. Once all nodes speak a higher one for a while, one of them writes that the
//! cluster follows it, which is never taken back. As in a key rotation, the node that ranks first does
//! this, and if it does not, the next.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::NodeId,
    packet::{FIRST_VERSION, LAST_VERSION, PROVEN_SINCE},
    time::{Now, Time},
};

use super::{MemberState, Node, Phase, io::UpgradeError, timers::Timer};
use crate::{
    entry::{Lifetime, RowKey},
    records::{self, ProtocolRecord, VersionsRecord},
    wire::BatchBuilder,
};

/// How often to check whether all nodes speak a higher version.
const CHECK_EVERY: Duration = Duration::from_mins(1);
/// How long all must have spoken a version before the cluster follows it: until then a host can be
/// downgraded.
pub const UPGRADE_SETTLE: Duration = Duration::from_mins(10);
/// The least time between two notices to a node whose release is too old, which only an upgrade can
/// solve.
const TELL_OUTDATED_EVERY: Duration = Duration::from_mins(5);
/// The least time between two checks whether an outdated sender can follow.
const MEET_OUTDATED_EVERY: Duration = Duration::from_millis(500);
/// How long a node may take to follow the cluster's version before its packets show that it can't.
const FOLLOW_WITHIN: Duration = Duration::from_secs(10);
/// Hashed with each node's id to rank the nodes.
const TURN: &[u8] = b"protocol";

/// The protocol versions known to this node.
#[derive(Debug)]
pub(super) struct Versions {
    /// The highest version that this node speaks.
    pub(super) speaks: u8,
    /// The version that the cluster follows, which may be higher.
    agreed: u8,
    /// A higher version that all nodes speak, and since when this node knows that.
    ready: Option<(u8, Time)>,
    /// When the last packet of an old version was handled.
    met_at: Option<Time>,
    /// When a node was last told that its release is too old.
    told_at: Option<Time>,
    /// When the first packet of an old version came from each node that has not been alive since.
    outdated: BTreeMap<NodeId, Time>,
    /// The version that the cluster followed when this node published its own.
    published: Option<u8>,
}

impl Default for Versions {
    fn default() -> Self {
        let (speaks, agreed) = (LAST_VERSION, FIRST_VERSION);
        let (outdated, published) = (BTreeMap::new(), None);
        Self { speaks, agreed, ready: None, met_at: None, told_at: None, outdated, published }
    }
}

impl Versions {
    /// Notes that a node is alive, and so follows the cluster's version.
    pub(super) fn follows(&mut self, node: NodeId) {
        self.outdated.remove(&node);
    }
}

/// The versions of the protocol in a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionsInfo {
    /// The version that the cluster follows.
    pub agreed: u8,
    /// The highest version that this node speaks. If it is below `agreed`, the node takes no part until
    /// its host is upgraded.
    pub speaks: u8,
    /// Members that speak a lower version than the higher of these two, with the version that they
    /// speak.
    pub behind: Vec<(NodeId, u8)>,
    /// Time until the cluster follows a higher version, if all nodes speak one.
    pub moves_in: Option<Duration>,
}

impl Node {
    /// Publishes the versions that this node speaks. A node that only speaks the first publishes
    /// nothing, like releases from before there were others.
    pub(super) fn publish_version(&mut self, now: Now) {
        let newest = self.versions.speaks;
        self.versions.published = Some(self.versions.agreed);
        if newest > FIRST_VERSION {
            let record = VersionsRecord { newest };
            let record = self.encode_proven(&record, &self.known_evictions());
            self.write_record(now, records::VERSIONS, records::SELF_KEY, Some(record));
        }
    }

    /// Whether the cluster follows this version, or every member speaks it.
    pub(super) fn all_speak(&self, now: Now, version: u8) -> bool {
        self.versions.agreed >= version || self.spoken(now).into_values().all(|v| v >= version)
    }

    /// The highest version that each current member speaks, this node included. What a node told before
    /// its host went back to an old release counts no longer.
    pub(super) fn spoken(&self, now: Now) -> BTreeMap<NodeId, u8> {
        let rows = self.record_rows(records::VERSIONS);
        let told: BTreeMap<NodeId, u8> = rows
            .iter()
            .filter_map(|row| {
                let record: VersionsRecord = records::decode(row.value.as_ref()?).ok()?;
                Some((row.dot.writer.node, record.newest))
            })
            .collect();
        let stays = self.recent_states().filter(|(node, state)| {
            *node != self.id && *state != MemberState::Left && self.admitted.contains(node)
        });
        let went_back = |node: &NodeId| {
            self.versions.outdated.get(node).is_some_and(|since| now.mono >= *since + FOLLOW_WITHIN)
        };
        let speaks = |node: &NodeId| {
            told.get(node).copied().filter(|_| !went_back(node)).unwrap_or(FIRST_VERSION)
        };
        let others = stays.map(|(node, _)| (node, speaks(&node)));
        others.chain([(self.id, self.versions.speaks)]).collect()
    }

    /// Handles a changed row of the protocol table.
    pub(super) fn protocol_changed(&mut self, now: Now) {
        let version = self.stored_version();
        self.follow_version(now, version);
        if version < self.versions.agreed {
            self.timers.set(now.mono, Timer::Versions);
        }
    }

    /// Follows a new version of the cluster, as far as this node speaks it. The version never goes
    /// down.
    pub(super) fn follow_version(&mut self, now: Now, version: u8) {
        if version > self.versions.agreed {
            self.versions.agreed = version;
            self.versions.ready = None;
            self.gossip.follow_version(now, version.min(self.versions.speaks));
            if self.proves() && self.versions.published.is_some_and(|then| then < PROVEN_SINCE) {
                // From now on it shows which evictions this node knows.
                self.publish_version(now);
            }
            self.begin_signing(now);
        }
    }

    /// Handles a packet of a version that the cluster no longer accepts. A node that only missed the
    /// change learns of it with the keyring; one whose release is too old is told as well, but rarely.
    pub(super) fn meet_outdated(&mut self, now: Now, node: NodeId) {
        if self.admitted.contains(&node) && self.presences.state(node) != MemberState::Alive {
            self.versions.outdated.entry(node).or_insert(now.mono);
        }
        let within = |at: Option<Time>, time| at.is_some_and(|at| now.mono < at + time);
        // Every packet of such a node ends up here.
        if within(self.versions.met_at, MEET_OUTDATED_EVERY) {
            return;
        }
        self.versions.met_at = Some(now.mono);
        let can_follow = self.spoken(now).get(&node).is_some_and(|v| *v >= self.versions.agreed);
        if !can_follow && within(self.versions.told_at, TELL_OUTDATED_EVERY) {
            return;
        }
        if !can_follow {
            self.versions.told_at = Some(now.mono);
        }
        self.ask_keys(now, node);
    }

    /// Moves the cluster to the next version if that is due and it is this node's turn.
    pub(super) fn versions_due(&mut self, now: Now) {
        self.timers.set(now.mono + CHECK_EVERY, Timer::Versions);
        if self.phase != Phase::Running || self.versions.speaks < self.versions.agreed {
            return;
        }
        let agreed = self.versions.agreed;
        if agreed > FIRST_VERSION && self.stored_version() < agreed {
            // The row was lowered, deleted or never arrived: a restarted node would begin with the old
            // version.
            if self.turn_delay(TURN).is_zero() {
                self.write_protocol(now, agreed);
            }
            return;
        }
        if self.versions.speaks == agreed {
            return;
        }
        let lowest = self.spoken(now).into_values().min().unwrap_or(agreed);
        if lowest <= agreed {
            self.versions.ready = None;
            return;
        }
        let known = self.versions.ready.filter(|(version, _)| *version == lowest);
        let (_, since) = *self.versions.ready.insert(known.unwrap_or((lowest, now.mono)));
        let at = since + UPGRADE_SETTLE + self.turn_delay(TURN);
        if now.mono >= at {
            self.write_protocol(now, lowest);
        } else {
            self.timers.set(at, Timer::Versions);
        }
    }

    fn stored_version(&self) -> u8 {
        let rows = self.record_rows(records::PROTOCOL);
        let versions = rows.iter().filter_map(|row| {
            let record: ProtocolRecord = records::decode(row.value.as_ref()?).ok()?;
            Some(record.version)
        });
        versions.max().unwrap_or(FIRST_VERSION)
    }

    /// Whether a node has told that it speaks this version.
    pub(super) fn is_spoken_by(&self, node: NodeId, version: u8) -> bool {
        let row =
            RowKey::within(records::VERSIONS.into(), Lifetime::Owner, records::SELF_KEY, node);
        let entry = self.networks.get(&*self.cluster_name).and_then(|n| n.replica.get(&row));
        let record = entry.and_then(|entry| records::decode::<VersionsRecord>(entry.value()).ok());
        record.is_some_and(|record| record.newest >= version)
    }

    /// Begins a batch with the protocol version, which nodes that join or were away need first.
    pub(super) fn batch_with_version(&self, mut batch: BatchBuilder) -> BatchBuilder {
        for entry in self.record_rows(records::PROTOCOL) {
            batch.add(&entry, Duration::ZERO);
        }
        batch
    }

    fn write_protocol(&mut self, now: Now, version: u8) {
        let record = records::encode(&ProtocolRecord { version });
        self.write_record(now, records::PROTOCOL, records::AGREED, Some(record));
        self.follow_version(now, version);
    }

    /// Moves the cluster at once to the highest version that all live nodes speak. Packets of absent
    /// nodes that don't speak it are refused until their hosts are upgraded. Returns that version.
    ///
    /// # Errors
    /// See [`UpgradeError`]; nothing changed then.
    pub fn finish_upgrade(&mut self, now: Now) -> Result<u8, UpgradeError> {
        if self.phase != Phase::Running {
            return Err(UpgradeError::Starting);
        }
        let spoken = self.spoken(now);
        let newest = spoken.values().copied().max().unwrap_or(FIRST_VERSION);
        let agreed = self.versions.agreed;
        if newest <= agreed {
            return Err(UpgradeError::Finished(agreed));
        }
        let speaks = |node: &NodeId| spoken.get(node).copied().unwrap_or(FIRST_VERSION);
        let live: Vec<NodeId> = self.live().collect();
        let lowest = live.iter().map(speaks).min().unwrap_or(agreed);
        if lowest <= agreed {
            return Err(UpgradeError::Behind(
                live.into_iter().filter(|node| speaks(node) <= agreed).collect(),
            ));
        }
        self.write_protocol(now, lowest);
        Ok(lowest)
    }

    /// The protocol version that the cluster follows; a joiner must speak it.
    pub fn protocol_version(&self) -> u8 {
        self.versions.agreed
    }

    /// The protocol versions in the cluster, and the nodes that delay the next one.
    pub fn versions(&self, now: Now) -> VersionsInfo {
        let Versions { speaks, agreed, ready, .. } = self.versions;
        let highest = speaks.max(agreed);
        let spoken = self.spoken(now).into_iter();
        // A node that was never heard since this one started may have any release.
        let is_known = |node: NodeId| {
            self.presences.record(node).is_some() || self.versions.outdated.contains_key(&node)
        };
        let behind: Vec<_> = spoken
            .filter(|(node, version)| *version < highest && (speaks > agreed || is_known(*node)))
            .collect();
        // That all nodes speak it is noticed within a minute.
        let since = ready.map(|(_, since)| since).or((speaks > agreed).then_some(now.mono));
        let since = since.filter(|_| behind.is_empty());
        let moves_in = since.map(|since| (since + UPGRADE_SETTLE).since(now.mono));
        VersionsInfo { agreed, speaks, behind, moves_in }
    }
}
