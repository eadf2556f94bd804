//! Starting a node: loading its disk, committing the new generation, publishing its records.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    copy_on_write::Shared,
    gossip::{Gossip, Member, MemberState as Seen, Setup as GossipSetup},
    identity::{Generation, Name},
    packet::SIGNED_SINCE,
    time::{Now, Wall},
};
use rand::RngExt;

use super::{
    Node, NodeStats, Phase, Setup, StartError, decisions,
    disk::{self, Disk, Loaded, LoadedRow, LoadedWriter},
    io::CLUSTER_NETWORK,
    keys::believed,
    network::Network,
    push::Outbox,
    relayed_pushes::RelayedPushes,
    rotation::Rotation,
    timers::{Timer, Timers},
};
use crate::{
    clock::Clock,
    entry::{Entry, manifest::Manifest},
    watch::Watchers,
};

/// How long a node with stored peers waits for one of them before it believes itself alone.
const BOOT_WAIT: Duration = Duration::from_secs(2);
/// The period of housekeeping.
pub(super) const HOUSEKEEPING: Duration = Duration::from_secs(10);

impl Node {
    /// Starts a node from its disk. Its first output is the commit of its generation; until that is
    /// durable it sends nothing and refuses commands.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(setup: Setup, now: Now) -> Result<Self, StartError> {
        let loaded = disk::load(setup.disk, now.wall)?;
        let id = setup.identity.node_id();
        if loaded.cluster.node != id {
            return Err(StartError::Damaged { what: "cluster identity (wrong host ID)" });
        }
        let generation = next_generation(loaded.generation, now, setup.seed);
        let mut disk = Disk::default();
        disk.put_generation(generation);
        let of_gossip = GossipSetup {
            config: setup.config.gossip.clone(),
            cluster: loaded.cluster.cluster,
            member: Member { id, generation, revision: 0, addr: setup.addr },
            keyring: believed(loaded.keyring.clone()),
            seed: setup.seed,
            entropy: setup.entropy,
        };
        let mut gossip = Gossip::new(of_gossip, now);
        gossip.hear_newcomers_under(Vec::new());
        gossip.set_identity(setup.identity.clone());
        let mut node = Self {
            keys: setup.identity.public(),
            identity: setup.identity,
            id,
            name: setup.name,
            cluster: loaded.cluster.cluster,
            gossip,
            rng: decisions(setup.seed ^ 0x6e_6574_6462),
            clock: Clock::resume(loaded.clock),
            phase: Phase::Starting { commit: disk.next_commit() },
            presences: Shared::default(),
            networks: BTreeMap::new(),
            admitted: Shared::default(),
            roll: Shared::default(),
            erased: BTreeMap::new(),
            evictions: super::evictions::EvictionState::new(loaded.evictions.clone()),
            absences: alloc::boxed::Box::default(),
            lease: super::lease::Lease::resume(loaded.lease, now.wall),
            marked: loaded.marked.clone(),
            dismissed: BTreeMap::new(),
            attachments: Shared::default(),
            own_attachments: loaded.attachments.clone(),
            saved_peers: Shared::new(by_id(&loaded.peers)),
            cluster_name: cluster_name()?,
            watchers: Watchers::default(),
            outbox: Outbox::default(),
            relayed_pushes: RelayedPushes::default(),
            outputs: alloc::collections::VecDeque::new(),
            disk,
            unsaved: alloc::collections::BTreeSet::new(),
            timers: Timers::default(),
            rotation: Rotation::default(),
            exchanges: super::keyrings::Exchanges::default(),
            versions: super::versions::Versions::default(),
            signing: super::signing::Signing::new(loaded.signing),
            boot_until: now.mono + BOOT_WAIT,
            reborn_at: None,
            next_pull: 0,
            question_limit: super::inspect::RateLimit::default(),
            further: Vec::new(),
            last_addr: loaded.last_addr,
            duplicates: super::duplicate::Duplicates::default(),
            claims: Vec::new(),
            requests: super::requests::Requests::default(),
            stats: NodeStats::default(),
            config: setup.config,
        };
        node.restore(now, loaded);
        Ok(node)
    }

    /// Opens the networks that this node was attached to, and loads their rows.
    fn restore(&mut self, now: Now, loaded: Loaded) {
        let Loaded { mut rows, mut writers, attachments, manifests, latest, .. } = loaded;
        if !self.saved_peers.is_empty() {
            // Only the clock at boot says that these have expired. If it is wrong, peers still have them,
            // and would discard a row that is created here below their stamp: they get one more life.
            let life = self.config.tombstone_life;
            for row in rows.values_mut().flatten().filter(|row| row.age >= life) {
                row.age = Duration::ZERO;
            }
        }
        let cluster = Arc::clone(&self.cluster_name);
        // Earlier releases keep a record of every network that was ever attached.
        for (name, _) in attachments.iter().filter(|(_, a)| !a.attached) {
            self.forget_attachment(name);
        }
        let attached = attachments.into_iter().filter(|(_, a)| a.attached);
        let attached = attached.map(|(name, _)| Arc::new(name));
        for name in core::iter::once(cluster).chain(attached) {
            let network = self.open_network(now, &name);
            let rows = rows.remove(&*name).unwrap_or_default();
            let writers = writers.remove(&*name).unwrap_or_default();
            let mut surplus: Vec<_> = writers.iter().map(|stored| stored.writer).collect();
            let expired = fill(network, now, rows, writers);
            // The digest keeps a limited number of retired writers, and so does the disk.
            surplus.retain(|writer| network.replica.digest().progress(writer).is_none());
            for writer in &surplus {
                self.disk.remove_writer(&name, writer);
            }
            for expired in expired {
                self.disk.remove_row(&name, &expired.row);
                self.unsaved.insert((Arc::clone(&name), expired.dot.writer));
            }
            self.schedule_purge(&name);
        }
        // Earlier releases leave expired tombstones behind when they detach.
        for (name, rows) in rows {
            for row in rows {
                self.disk.remove_row(&name, &row.entry.row);
            }
        }
        self.restore_manifests(manifests, latest);
        self.read_roll();
    }

    fn restore_manifests(
        &mut self,
        of_rows: Vec<(Name, Arc<Manifest>)>,
        latest: Vec<(Name, Arc<Manifest>)>,
    ) {
        for (name, manifest) in of_rows {
            if !self.networks.get(&name).is_some_and(|n| n.replica.holds_any_of(&manifest)) {
                self.disk.remove_manifest(&name, &manifest);
            }
        }
        for (name, manifest) in latest {
            if let Some(network) = self.networks.get_mut(&name) {
                network.replica.digest_mut().note_manifest(&manifest);
            }
        }
    }

    /// Takes part in the cluster, once the generation is durable.
    pub(super) fn begin(&mut self, now: Now) {
        self.phase = Phase::Running;
        self.boot_until = now.mono + BOOT_WAIT;
        self.timers.set(self.boot_until, Timer::Boot);
        self.timers.set(now.mono + HOUSEKEEPING, Timer::Housekeeping);
        self.timers.set(now.mono, Timer::Keys);
        self.timers.set(now.mono, Timer::Versions);
        let me = *self.gossip.me();
        self.presences.seen(now.mono, me, Seen::Alive);
        self.mark_changed(self.id);
        if self.signing.is_on() {
            // A member may have lowered the row that says so.
            self.follow_version(now, SIGNED_SINCE);
            self.sign_stored(now);
            self.publish_signing(now);
        }
        let rows: Vec<_> = self.own_records();
        for change in rows {
            self.record_changed(now, &change);
        }
        self.gossip.end_grace();
        self.expel(now);
        self.timers.set(now.mono, Timer::Evictions);
        // They may have left just before this node ended.
        self.drop_peers_that_left();
        self.publish_everything(now);
        if self.gossip.is_silent() {
            return;
        }
        self.save_own_addr();
        self.contact_saved_peers(now);
    }

    /// The stored rows of the cluster network, as changes.
    fn own_records(&self) -> Vec<crate::replica::Change> {
        let Some(cluster) = self.networks.get(&*self.cluster_name) else { return Vec::new() };
        let rows = cluster.replica.rows_from(core::ops::Bound::Unbounded);
        rows.map(|e| crate::replica::Change { old: None, new: Some(Arc::clone(e)) }).collect()
    }

    /// After the wait for stored peers: if none has answered, there is none.
    pub(super) fn boot_due(&mut self, now: Now) {
        if now.mono >= self.boot_until {
            let names: Vec<_> = self.networks.keys().cloned().collect();
            for name in names {
                self.check_alone(now, &name);
            }
        }
    }
}

fn cluster_name() -> Result<Arc<Name>, StartError> {
    let damaged = |_| StartError::Damaged { what: "name of the cluster network" };
    Name::new(CLUSTER_NETWORK).map(Arc::new).map_err(damaged)
}

/// The generation of a start after one with this generation.
///
/// The clock keeps two starts from one backup apart. If it is behind, a random step does: under one generation, the writes of
/// the one would replace those of the other.
fn next_generation(last: Generation, now: Now, seed: u64) -> Generation {
    /// Quick restarts may take the generation so many seconds ahead of a clock that is right.
    const AHEAD_S: u64 = 60;
    /// The largest step. A clock that is set right passes it in about an hour.
    const MAX_STEP: u64 = 4_096;
    // A clock beyond all believable generations would keep the node out.
    let clock = Some(now.wall.unix_secs()).filter(|secs| *secs < Generation::MAX_AHEAD);
    let clock = clock.unwrap_or_default();
    // After a generation that was forged near the bound, a step could lead beyond it.
    let is_behind = last.0.saturating_sub(clock) > AHEAD_S && last.0 < Generation::MAX_AHEAD / 2;
    let step = if is_behind { decisions(seed).random_range(1..=MAX_STEP) } else { 1 };
    Generation(last.0.saturating_add(step).max(clock))
}

/// Sorted by id, without repetitions.
fn by_id(peers: &[Member]) -> Vec<Member> {
    let by_id: BTreeMap<_, _> = peers.iter().map(|member| (member.id, *member)).collect();
    by_id.into_values().collect()
}

/// Loads a network. Returns the tombstones that expired on disk.
fn fill(
    network: &mut Network,
    now: Now,
    rows: Vec<LoadedRow>,
    writers: Vec<LoadedWriter>,
) -> Vec<Arc<Entry>> {
    let mut expired = Vec::new();
    for LoadedRow { entry, age } in rows {
        let age = Clock::tombstone_age(now.wall, &entry, age);
        // Writes accepted once are accepted again, whatever the clock says at boot.
        network.replica.apply(now.mono, Wall(u64::MAX), Arc::clone(&entry), age);
        if entry.is_tombstone() && network.replica.get(&entry.row).is_none() {
            expired.push(entry);
        }
    }
    for LoadedWriter { writer, contiguous, purged, retired } in writers {
        let digest = network.replica.digest_mut();
        digest.restore(writer, contiguous, purged);
        if retired {
            digest.retire(&writer);
        }
    }
    expired
}
