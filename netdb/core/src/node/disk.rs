//! The layout of a node's disk: one ordered map from bytes to bytes.

use alloc::{boxed::Box, collections::BTreeMap, string::String, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    codec,
    evictions::Evictions,
    gossip::Member,
    identity::{ClusterId, Generation, Name, NodeId},
    keyring::Keyring,
    time::Wall,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    CLUSTER_NETWORK, DiskOp, StartError,
    store::{MarkedWriters, SignedSince},
};
use crate::{
    entry::{
        Entry, RowKey, Writer,
        manifest::{Lists, Manifest},
    },
    wire::{Batch, BatchBuilder, Include},
};

/// The highest value accepted for a network's stored attachment counter. The counter increases each time the node
/// starts or attaches to the network.
const MAX_ATTACHMENT: u32 = u32::MAX / 2;

/// The first byte of a key: the kind of record.
mod kind {
    pub(super) const CLUSTER: u8 = b'c';
    pub(super) const GENERATION: u8 = b'g';
    pub(super) const CLOCK: u8 = b't';
    pub(super) const KEYRING: u8 = b'k';
    pub(super) const PEER: u8 = b'p';
    pub(super) const ATTACHMENT: u8 = b'a';
    pub(super) const ROW: u8 = b'r';
    pub(super) const WRITER: u8 = b'w';
    pub(super) const LAST_ADDRESS: u8 = b'h';
    pub(super) const EVICTIONS: u8 = b'e';
    pub(super) const LEASE: u8 = b'l';
    pub(super) const MARKED_WRITERS: u8 = b'm';
    pub(super) const RESTART: u8 = b'x';
    pub(super) const MISSED_DELETIONS: u8 = b'd';
    pub(super) const NEWCOMER: u8 = b'j';
    pub(super) const SIGNING: u8 = b's';
    /// The key prefix of a signed manifest that is needed to verify stored rows.
    pub(super) const MANIFEST: u8 = b'n';
    /// The latest manifest of a writer.
    pub(super) const LATEST_MANIFEST: u8 = b'z';
}

/// The IDs of the cluster and the node that the stored state belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClusterRecord {
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
}

/// The stored attachment state of one network: this node's attachment counter, and whether the node is currently
/// attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attachment {
    pub(super) number: u32,
    pub(super) attached: bool,
}

/// The last restart that this node announced to its peers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct AnnouncedRestart {
    /// The generation that ended.
    pub(super) generation: Generation,
    pub(super) at: Wall,
}

/// A row of `Cluster` lifetime.
#[derive(Debug, Serialize, Deserialize)]
struct StoredRow {
    batch: Batch,
    /// The cluster time at which the row was stored. After a restart, the time since then is added to a tombstone's
    /// age.
    stored_at: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredWriter {
    contiguous: u64,
    purged: u64,
    retired: bool,
}

/// A row read from disk.
pub(super) struct LoadedRow {
    pub(super) entry: Arc<Entry>,
    pub(super) age: Duration,
}

/// A writer's progress read from disk.
pub(super) struct LoadedWriter {
    pub(super) writer: Writer,
    pub(super) contiguous: u64,
    pub(super) purged: u64,
    pub(super) retired: bool,
}

/// The decoded content of a disk.
pub(crate) struct LoadedState {
    pub(super) cluster: ClusterRecord,
    pub(super) generation: Generation,
    pub(super) clock: u64,
    pub(super) keyring: Keyring,
    /// The address at which the node last took part, if it is stored.
    pub(super) last_addr: Option<SocketAddr>,
    /// The known evictions; empty if no node was ever evicted.
    pub(super) evictions: Evictions,
    /// When this node last renewed its lease, which lets it keep its resources for a limited time without contact with
    /// the majority.
    pub(super) lease: Option<Wall>,
    pub(super) restart: Option<AnnouncedRestart>,
    pub(super) is_newcomer: bool,
    pub(super) marked: Option<MarkedWriters>,
    /// See [`Node::missed_deletions`](super::Node::missed_deletions).
    pub(super) missed_deletions: Vec<(Name, NodeId)>,
    /// `None` on a disk that was written under a protocol version without signatures.
    pub(super) signing: Option<SignedSince>,
    /// All stored row manifests, by network. The entries in `rows` are already linked to them.
    pub(super) manifests: Vec<(Name, Arc<Manifest>)>,
    pub(super) latest: Vec<(Name, Arc<Manifest>)>,
    pub(super) peers: Vec<Member>,
    pub(super) attachments: BTreeMap<Name, Attachment>,
    pub(super) rows: BTreeMap<Name, Vec<LoadedRow>>,
    pub(super) writers: BTreeMap<Name, Vec<LoadedWriter>>,
}

/// Changes waiting for the next commit.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pending: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    last_commit: u64,
}

impl Disk {
    /// The id of the commit that will contain the pending changes.
    pub(super) fn next_commit(&self) -> u64 {
        self.last_commit + 1
    }

    /// Takes the pending changes, if there are any, for a commit.
    pub(super) fn take(&mut self) -> Option<(u64, Vec<DiskOp>)> {
        if self.pending.is_empty() {
            return None;
        }
        self.last_commit += 1;
        let ops = core::mem::take(&mut self.pending).into_iter();
        Some((self.last_commit, ops.map(|(key, value)| DiskOp { key, value }).collect()))
    }

    fn put<T: Serialize>(&mut self, key: Vec<u8>, record: &T) {
        self.pending.insert(key, Some(codec::encode(record)));
    }

    pub(super) fn put_cluster(&mut self, record: ClusterRecord) {
        self.put(alloc::vec![kind::CLUSTER], &record);
    }

    /// Removes the records that tie the disk to a cluster.
    pub(super) fn remove_cluster(&mut self) {
        self.pending.insert(alloc::vec![kind::CLUSTER], None);
        self.pending.insert(alloc::vec![kind::KEYRING], None);
        self.pending.insert(alloc::vec![kind::EVICTIONS], None);
        self.pending.insert(alloc::vec![kind::SIGNING], None);
    }

    pub(super) fn put_evictions(&mut self, evictions: &Evictions) {
        self.put(alloc::vec![kind::EVICTIONS], evictions);
    }

    pub(super) fn put_signing(&mut self, since: SignedSince) {
        self.put(alloc::vec![kind::SIGNING], &since);
    }

    pub(super) fn put_manifest(&mut self, network: &Name, manifest: &Manifest) {
        let pending = self.pending.entry(manifest_key(network, manifest)).or_default();
        pending.get_or_insert_with(|| codec::encode(manifest));
    }

    pub(super) fn remove_manifest(&mut self, network: &Name, manifest: &Manifest) {
        self.pending.insert(manifest_key(network, manifest), None);
    }

    pub(super) fn put_latest_manifest(&mut self, network: &Name, manifest: &Manifest) {
        let key = writer_key(kind::LATEST_MANIFEST, network, &manifest.statement.writer);
        self.put(key, &manifest.with_leaves(Lists::Nothing, Box::default()));
    }

    pub(super) fn put_lease(&mut self, renewed: Wall) {
        self.put(alloc::vec![kind::LEASE], &renewed);
    }

    pub(super) fn put_newcomer(&mut self, is_newcomer: bool) {
        self.pending.insert(alloc::vec![kind::NEWCOMER], is_newcomer.then(Vec::new));
    }

    pub(super) fn put_restart(&mut self, restart: AnnouncedRestart) {
        self.put(alloc::vec![kind::RESTART], &restart);
    }

    pub(super) fn put_marked_writers(&mut self, marked: Option<&MarkedWriters>) {
        self.pending.insert(alloc::vec![kind::MARKED_WRITERS], marked.map(codec::encode));
    }

    pub(super) fn put_missed_deletions(&mut self, missed: &[(Name, NodeId)]) {
        let record = (!missed.is_empty()).then(|| codec::encode(&missed));
        self.pending.insert(alloc::vec![kind::MISSED_DELETIONS], record);
    }

    pub(super) fn put_generation(&mut self, generation: Generation) {
        self.put(alloc::vec![kind::GENERATION], &generation);
    }

    pub(super) fn put_clock(&mut self, last: u64) {
        self.put(alloc::vec![kind::CLOCK], &last);
    }

    pub(super) fn put_last_addr(&mut self, addr: SocketAddr) {
        self.put(alloc::vec![kind::LAST_ADDRESS], &addr);
    }

    pub(super) fn put_keyring(&mut self, keyring: &Keyring) {
        self.put(alloc::vec![kind::KEYRING], keyring);
    }

    /// Writes the differences between `before` and `peers`; both sorted by id.
    pub(super) fn put_peers(&mut self, before: &[Member], peers: &[Member]) {
        let mut before = before.iter().peekable();
        for peer in peers {
            while let Some(gone) = before.next_if(|old| old.id < peer.id) {
                self.pending.insert(peer_key(gone.id), None);
            }
            if before.next_if(|old| old.id == peer.id) != Some(peer) {
                self.put(peer_key(peer.id), peer);
            }
        }
        for gone in before {
            self.pending.insert(peer_key(gone.id), None);
        }
    }

    pub(super) fn put_attachment(&mut self, network: &Name, attachment: Attachment) {
        self.put(attachment_key(network), &attachment);
    }

    pub(super) fn remove_attachment(&mut self, network: &Name) {
        self.pending.insert(attachment_key(network), None);
    }

    pub(super) fn put_row(&mut self, network: &Name, entry: &Entry, age: Duration, now: Wall) {
        if let Some(manifest) = entry.manifest() {
            self.put_manifest(network, manifest);
        }
        let mut builder = BatchBuilder::new(0).including(Include::None);
        builder.add(entry, age);
        let row = StoredRow { batch: builder.finish(), stored_at: now.0 };
        self.put(row_key(network, &entry.row), &row);
    }

    pub(super) fn remove_row(&mut self, network: &Name, row: &RowKey) {
        self.pending.insert(row_key(network, row), None);
    }

    pub(super) fn put_writer(
        &mut self,
        network: &Name,
        writer: &Writer,
        contiguous: u64,
        purged: u64,
        retired: bool,
    ) {
        self.put(
            writer_key(kind::WRITER, network, writer),
            &StoredWriter { contiguous, purged, retired },
        );
    }

    pub(super) fn remove_writer(&mut self, network: &Name, writer: &Writer) {
        for kind in [kind::WRITER, kind::LATEST_MANIFEST] {
            self.pending.insert(writer_key(kind, network, writer), None);
        }
    }
}

fn peer_key(node: NodeId) -> Vec<u8> {
    [&[kind::PEER], node.0.as_slice()].concat()
}

/// Decodes a disk record as a peer. Returns `None` for other or malformed records.
pub(super) fn decode_peer((key, value): &(Vec<u8>, Vec<u8>)) -> Option<Member> {
    codec::decode(value).ok().filter(|_| key.first() == Some(&kind::PEER))
}

fn attachment_key(network: &Name) -> Vec<u8> {
    [&[kind::ATTACHMENT], network.as_str().as_bytes()].concat()
}

fn row_key(network: &Name, row: &RowKey) -> Vec<u8> {
    let mut key = alloc::vec![kind::ROW];
    key.extend(codec::encode(&(network, &*row.table, serde_bytes::Bytes::new(&row.key))));
    key
}

impl DiskOp {
    /// Whether the record is only a hint for the next start. A stop that fails to write it loses no data.
    pub fn is_optional(&self) -> bool {
        self.key == [kind::RESTART]
    }

    /// Whether the record describes the cluster rather than this node, so that it is identical on all nodes
    /// that are in sync.
    pub fn is_common(&self) -> bool {
        let Some((kind, rest)) = self.key.split_first() else { return false };
        let network = || codec::decode_prefix::<Name>(rest).map(|(network, _)| network);
        match *kind {
            kind::PEER => true,
            kind::ROW | kind::WRITER | kind::MANIFEST | kind::LATEST_MANIFEST => {
                network().is_ok_and(|n| n.as_str() == CLUSTER_NETWORK)
            }
            _ => false,
        }
    }
}

fn manifest_key(network: &Name, manifest: &Manifest) -> Vec<u8> {
    let [first_half, _] = manifest.signature;
    [&[kind::MANIFEST], codec::encode(network).as_slice(), &first_half].concat()
}

fn writer_key(kind: u8, network: &Name, writer: &Writer) -> Vec<u8> {
    [&[kind], codec::encode(&(network, writer)).as_slice()].concat()
}

fn damaged(what: &'static str) -> impl Fn(codec::Malformed) -> StartError {
    move |_| StartError::Damaged { what }
}

/// Decodes all records, in any order.
pub(super) fn load(disk: Vec<(Vec<u8>, Vec<u8>)>, now: Wall) -> Result<LoadedState, StartError> {
    let mut single: BTreeMap<u8, Vec<u8>> = BTreeMap::new();
    let (mut peers, mut attachments) = (Vec::new(), BTreeMap::new());
    let (mut rows, mut writers) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    let (mut manifests, mut latest) = (Vec::new(), Vec::new());
    for (key, value) in disk {
        let Some((kind, rest)) = key.split_first() else { continue };
        match *kind {
            kind::PEER => {
                let peer: Member = codec::decode(&value).map_err(damaged("peer record"))?;
                peers.push(Member {
                    generation: plausible_generation(peer.generation, now),
                    ..peer
                });
            }
            kind::ATTACHMENT => {
                let loaded = load_attachment(rest, &value);
                attachments
                    .extend([loaded.ok_or(StartError::Damaged { what: "list of networks" })?]);
            }
            kind::MANIFEST => manifests.push(load_manifest(rest, &value)?),
            kind::LATEST_MANIFEST => latest.push(load_manifest(rest, &value)?),
            kind::ROW => {
                let (network, row) = load_row(rest, &value, now).map_err(damaged("table row"))?;
                rows.entry(network).or_default().push(row);
            }
            kind::WRITER => {
                let what = damaged("record of received writes");
                let (network, writer): (Name, Writer) = codec::decode(rest).map_err(&what)?;
                let stored: StoredWriter = codec::decode(&value).map_err(&what)?;
                let StoredWriter { contiguous, purged, retired } = stored;
                let loaded = LoadedWriter { writer, contiguous, purged, retired };
                writers.entry(network).or_default().push(loaded);
            }
            other => {
                single.insert(other, value);
            }
        }
    }
    if !single.contains_key(&kind::CLUSTER) {
        return Err(StartError::NotAMember);
    }
    let evictions = match single.get(&kind::EVICTIONS) {
        Some(_) => record(&single, kind::EVICTIONS, "list of evictions")?,
        None => Evictions::default(),
    };
    let signing =
        single.contains_key(&kind::SIGNING).then(|| record(&single, kind::SIGNING, "version"));
    link_manifests(&rows, &manifests);
    Ok(LoadedState {
        evictions,
        signing: signing.transpose()?,
        manifests,
        latest,
        cluster: record(&single, kind::CLUSTER, "cluster identity")?,
        generation: plausible_generation(record(&single, kind::GENERATION, "generation")?, now),
        clock: record(&single, kind::CLOCK, "clock reading")?,
        keyring: record(&single, kind::KEYRING, "keyring")?,
        last_addr: single.get(&kind::LAST_ADDRESS).and_then(|bytes| codec::decode(bytes).ok()),
        lease: single.get(&kind::LEASE).and_then(|bytes| codec::decode(bytes).ok()),
        is_newcomer: single.contains_key(&kind::NEWCOMER),
        restart: single.get(&kind::RESTART).and_then(|bytes| codec::decode(bytes).ok()),
        marked: single.get(&kind::MARKED_WRITERS).and_then(|bytes| codec::decode(bytes).ok()),
        missed_deletions: record(&single, kind::MISSED_DELETIONS, "report").unwrap_or_default(),
        peers,
        attachments,
        rows,
        writers,
    })
}

fn load_attachment(key: &[u8], value: &[u8]) -> Option<(Name, Attachment)> {
    let name = Name::new(core::str::from_utf8(key).ok()?).ok()?;
    let record: Attachment = codec::decode(value).ok()?;
    (record.number <= MAX_ATTACHMENT).then_some((name, record))
}

fn load_manifest(key: &[u8], value: &[u8]) -> Result<(Name, Arc<Manifest>), StartError> {
    let what = damaged("row signature");
    let (network, _) = codec::decode_prefix(key).map_err(&what)?;
    Ok((network, Arc::new(codec::decode(value).map_err(&what)?)))
}

/// Links each row to the manifest that lists it.
fn link_manifests(rows: &BTreeMap<Name, Vec<LoadedRow>>, manifests: &[(Name, Arc<Manifest>)]) {
    let mut listed = BTreeMap::new();
    for (network, manifest) in manifests {
        let writer = &manifest.statement.writer;
        listed.extend(manifest.leaves.iter().map(|leaf| ((*leaf, writer, network), manifest)));
    }
    for (network, rows) in rows {
        for LoadedRow { entry, .. } in rows {
            if let Some(manifest) = listed.get(&(entry.leaf(), &entry.dot.writer, network)) {
                entry.set_manifest(manifest);
            }
        }
    }
}

/// Validates a node's generation (restart counter) that was read from disk or from a join response. An impossibly high
/// value must have been forged and is replaced with zero, because peers would reject it. If zero is too low, peers tell
/// the node which generation to exceed.
pub(super) fn plausible_generation(generation: Generation, now: Wall) -> Generation {
    if generation <= Generation::highest_at(now) { generation } else { Generation(0) }
}

fn record<T: DeserializeOwned>(
    single: &BTreeMap<u8, Vec<u8>>,
    kind: u8,
    what: &'static str,
) -> Result<T, StartError> {
    let bytes = single.get(&kind).ok_or(StartError::Damaged { what })?;
    codec::decode(bytes).map_err(damaged(what))
}

fn load_row(key: &[u8], value: &[u8], now: Wall) -> Result<(Name, LoadedRow), codec::Malformed> {
    let (network, _table, _key): (Name, String, serde_bytes::ByteBuf) = codec::decode(key)?;
    let stored: StoredRow = codec::decode(value)?;
    let rows = stored.batch.unpack(|table| Arc::from(table))?;
    let row = rows.into_iter().next().ok_or(codec::Malformed)?;
    let on_disk = Duration::from_micros(now.0.saturating_sub(stored.stored_at));
    Ok((network, LoadedRow { entry: row.entry, age: row.age + on_disk }))
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Identity;
    use rand::SeedableRng;
    use rand_chacha::ChaCha20Rng;

    use super::*;
    use crate::node::Node;

    fn founders() -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut entropy = ChaCha20Rng::seed_from_u64(1);
        let identity = Identity::generate(&mut entropy).public();
        let name = Name::new("n").unwrap();
        let cluster = ClusterId([7; 16]);
        let ops = Node::found(cluster, &mut entropy, &identity, &name, Wall(1_000_000));
        ops.into_iter().map(|op| (op.key, op.value.unwrap())).collect()
    }

    /// Loads the disk of a newly founded cluster with the record at `key` replaced by `value`. Returns the resulting
    /// error, if any.
    fn loaded(key: &[u8], value: Vec<u8>) -> Option<StartError> {
        let mut disk = founders();
        disk.insert(key.to_vec(), value);
        load(disk.into_iter().collect(), Wall(2_000_000)).err()
    }

    #[test]
    fn saving_the_peer_list_writes_only_changed_peers_and_loading_returns_the_whole_list() {
        let peer = |(id, generation): &(u8, u64)| Member {
            id: NodeId([*id; 16]),
            generation: Generation(*generation),
            revision: 0,
            addr: ([127, 0, 0, 1], 1).into(),
        };
        let (mut stored, mut before) = (founders(), Vec::new());
        let lists: [(&[(u8, u64)], usize); 4] =
            [(&[(2, 1), (4, 1)], 2), (&[(1, 1), (2, 1), (4, 2)], 2), (&[(2, 1)], 2), (&[], 1)];
        for (peers, changes) in lists {
            let peers: Vec<Member> = peers.iter().map(peer).collect();
            let mut disk = Disk::default();
            disk.put_peers(&before, &peers);
            let ops = disk.take().unwrap().1;
            assert_eq!(ops.len(), changes);
            for DiskOp { key, value } in ops {
                match value {
                    Some(value) => stored.insert(key, value),
                    None => stored.remove(&key),
                };
            }
            let pairs = stored.clone().into_iter().collect();
            assert_eq!(load(pairs, Wall(2_000_000)).ok().unwrap().peers, peers);
            before = peers;
        }
    }

    #[test]
    fn an_implausibly_high_restart_counter_on_disk_is_loaded_as_zero() {
        let generation = |number| {
            let mut disk = founders();
            disk.insert(b"g".to_vec(), codec::encode(&Generation(number)));
            load(disk.into_iter().collect(), Wall(2_000_000)).ok().unwrap().generation.0
        };
        let highest = Generation::highest_at(Wall(2_000_000)).0;
        assert_eq!([5, highest, highest + 1, u64::MAX].map(generation), [5, highest, 0, 0]);
    }

    #[test]
    fn a_network_attachment_counter_above_the_maximum_is_reported_as_disk_corruption() {
        let damaged = |what| Some(StartError::Damaged { what });
        let attachment =
            |number| loaded(b"anet", codec::encode(&Attachment { number, attached: false }));
        assert_eq!(attachment(MAX_ATTACHMENT), None);
        assert_eq!(attachment(MAX_ATTACHMENT + 1), damaged("list of networks"));
    }
}
