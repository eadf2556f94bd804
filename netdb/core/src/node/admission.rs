//! Founding a cluster, letting nodes in, and processing the welcome on the joiner's side.

use alloc::{string::ToString, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    codec,
    evictions::Evictions,
    gossip::{Member, MemberState as Seen},
    identity::{ClusterId, Generation, Name, NodeId, PublicIdentity},
    keyring::Keyring,
    packet::{FIRST_VERSION, LAST_VERSION, SIGNED_SINCE},
    time::{Now, Time, Wall, micros},
    token::{Token, TokenId},
};
use rand::CryptoRng;
use serde::{Deserialize, Serialize};

use super::{
    DiskOp, MemberState, Node, Refusal, TokenAnswer, TokenInfo,
    disk::{self, ClusterRecord, Disk},
    io::CLUSTER_NETWORK,
    signing::Since,
};
use crate::{
    clock::MAX_AHEAD,
    entry::{Dot, Entry, Lifetime, MAX_VALUE, RowKey, Writer},
    presence::Presence,
    records::{self, AdmittedRecord, KeyRecord, KeyStage, ProtocolRecord, TokenRecord},
    replica::Replica,
    wire::{Batch, BatchBuilder},
};

/// The most peers in a welcome; the joiner learns of the rest by gossip.
const MAX_WELCOME_PEERS: usize = 2048;

/// The most peers of a welcome that a member contacts when it joins again.
const MAX_REJOIN_PEERS: usize = 16;

/// How long a join token is valid unless somebody says otherwise.
pub const TOKEN_LASTS: Duration = Duration::from_hours(24);

/// The request of a joiner.
#[derive(Debug, Serialize, Deserialize)]
struct JoinRequest {
    name: Name,
    addr: SocketAddr,
    wall: Wall,
}

/// The answer to an admitted joiner.
#[derive(Debug, Serialize, Deserialize)]
struct Welcome {
    cluster: ClusterId,
    you: NodeId,
    keyring: Keyring,
    admitted: Batch,
    peers: Vec<Member>,
    /// Cluster time.
    wall: Wall,
    /// The highest known generation of the joiner.
    generation: Generation,
    /// A live node already has the joiner's name.
    name_taken: bool,
}

/// A decoded welcome, ready to be stored.
#[derive(Debug)]
pub struct Adopted {
    /// Changes to commit to disk before the first start.
    pub ops: Vec<DiskOp>,
    /// The cluster.
    pub cluster: ClusterId,
    /// How far the joiner's clock is ahead of cluster time, in microseconds, if it is off by more than
    /// a minute.
    pub clock_off: Option<i64>,
    /// A live node already has the joiner's name; both keep working, and the conflict is reported.
    pub name_taken: bool,
    /// The other admitted nodes named in the welcome.
    pub(super) admitted: Vec<AdmittedRecord>,
}

/// The welcome was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the response to the join request is malformed or comes from a different cluster; check the address, and \
     that both hosts run compatible versions"
)]
pub struct JoinRejected;

impl Node {
    /// [Founds](Self::found_at) a cluster at the first version of the protocol.
    pub fn found(
        cluster: ClusterId,
        entropy: &mut dyn CryptoRng,
        identity: &PublicIdentity,
        name: &Name,
        now: Wall,
    ) -> Vec<DiskOp> {
        Self::found_at(FIRST_VERSION, cluster, entropy, identity, name, now)
    }

    /// Founds a new cluster of one node that follows this version of the protocol, or the nearest one that exists: the
    /// changes to commit to its disk before the first start.
    pub fn found_at(
        version: u8,
        cluster: ClusterId,
        entropy: &mut dyn CryptoRng,
        identity: &PublicIdentity,
        name: &Name,
        now: Wall,
    ) -> Vec<DiskOp> {
        let keyring = Keyring::generate(entropy);
        let token = Token::generate(cluster, entropy);
        let id = identity.node_id();
        let admitted = AdmittedRecord { identity: *identity, name: name.clone(), admitted: true };
        let key = KeyRecord {
            epoch: keyring.primary().epoch(),
            stage: KeyStage::RemoveOlder,
            made_at: now.0,
        };
        let expires = Some(now.0.saturating_add(micros(TOKEN_LASTS)));
        let token = TokenRecord { secret: *token.secret(), expires };
        let rows = [
            (records::ADMITTED, id.0.to_vec(), records::encode(&admitted)),
            (records::KEYS, keyring.primary().id().0.to_vec(), records::encode(&key)),
            (records::TOKENS, records::CURRENT_TOKEN.to_vec(), records::encode(&token)),
        ];
        let protocol = records::encode(&ProtocolRecord { version: version.min(LAST_VERSION) });
        let protocol = (records::PROTOCOL, records::AGREED.to_vec(), protocol);
        let rows = rows.into_iter().chain((version > FIRST_VERSION).then_some(protocol));
        let mut disk = first_disk(ClusterRecord { cluster, node: id }, &keyring, &[]);
        let generation = Generation(now.unix_secs());
        disk.put_generation(generation);
        if version >= SIGNED_SINCE {
            // These rows are signed at the first start.
            disk.put_signing(Since::Founding);
        }
        let writer = Writer { node: id, lifetime: Lifetime::Cluster, generation, attachment: 1 };
        let mut replica = Replica::new(Duration::MAX, usize::MAX);
        if let Ok(network) = Name::new(CLUSTER_NETWORK) {
            for (sequence, (table, key, value)) in (1..).zip(rows) {
                let row = RowKey::shared(table, &key);
                let at = now.0 + sequence;
                let entry = Entry::new(row, Dot { writer, sequence }, at, Some(value.into()));
                disk.put_row(&network, &entry, Duration::ZERO, now);
                replica.apply(Time(0), now, entry, Duration::ZERO);
            }
            disk.put_writer(&network, &writer, replica.digest().contiguous(&writer), 0, false);
        }
        disk.take().map(|(_, ops)| ops).unwrap_or_default()
    }

    /// The request that a joiner sends with the transport's join.
    pub fn join_request(name: &Name, addr: SocketAddr, wall: Wall) -> Vec<u8> {
        codec::encode(&JoinRequest { name: name.clone(), addr, wall })
    }

    /// Decodes the welcome on the joiner's side.
    ///
    /// # Errors
    /// The welcome does not decode.
    pub fn adopt(welcome: &[u8], wall: Wall) -> Result<Adopted, JoinRejected> {
        let (welcome, later): (Welcome, _) =
            codec::decode_prefix(welcome).map_err(|_| JoinRejected)?;
        let record = ClusterRecord { cluster: welcome.cluster, node: welcome.you };
        let mut disk = first_disk(record, &welcome.keyring, &welcome.peers);
        disk.put_generation(disk::believed(welcome.generation, welcome.wall));
        if !later.is_empty() {
            let (evictions, later): (Evictions, _) =
                codec::decode_prefix(later).map_err(|_| JoinRejected)?;
            disk.put_evictions(&evictions);
            if !later.is_empty() {
                disk.put_signing(codec::decode(later).map_err(|_| JoinRejected)?);
            }
        }
        let network = Name::new(CLUSTER_NETWORK).map_err(|_| JoinRejected)?;
        let unpacked = welcome.admitted.unpack_signed(|table| table.into());
        let (rows, manifests) = unpacked.map_err(|_| JoinRejected)?;
        // A joiner believes the member that lets it in, and keeps the signatures for others.
        for manifest in manifests {
            let keys = manifest.keys.ok_or(JoinRejected)?;
            manifest.accept(keys, &rows);
        }
        let mut admitted = Vec::new();
        for row in rows {
            let record = row.entry.value.as_ref().and_then(|value| records::decode(value).ok());
            let is_other = |record: &AdmittedRecord| record.identity.node_id() != welcome.you;
            admitted.extend(
                record.filter(|record: &AdmittedRecord| record.admitted && is_other(record)),
            );
            disk.put_row(&network, &row.entry, row.age, welcome.wall);
        }
        let ahead = i128::from(wall.0) - i128::from(welcome.wall.0);
        let off = ahead.unsigned_abs() > u128::from(micros(MAX_AHEAD));
        let saturated = if ahead < 0 { i64::MIN } else { i64::MAX };
        Ok(Adopted {
            ops: disk.take().map(|(_, ops)| ops).unwrap_or_default(),
            cluster: welcome.cluster,
            clock_off: off.then(|| i64::try_from(ahead).unwrap_or(saturated)),
            name_taken: welcome.name_taken,
            admitted,
        })
    }

    /// Handles the welcome that this node got for a [join request](Self::join_request) although it is a member already. It
    /// learns the keys, members and addresses that it has missed, and keeps its own state. Returns the member that answered,
    /// or `None` if that node was evicted or has left.
    ///
    /// # Errors
    /// The welcome does not decode, or is not meant for this node. Or this node is still starting.
    pub fn rejoin(&mut self, now: Now, welcome: &[u8]) -> Result<Option<NodeId>, JoinRejected> {
        let (Welcome { cluster, you, keyring, admitted, peers, .. }, later) =
            codec::decode_prefix(welcome).map_err(|_| JoinRejected)?;
        let from = peers.first().ok_or(JoinRejected)?.id;
        if (cluster, you) != (self.cluster, self.id) || self.is_starting() {
            return Err(JoinRejected);
        }
        if !later.is_empty() {
            // First, because the admissions of later members are checked against them.
            let (evictions, _): (Evictions, _) =
                codec::decode_prefix(later).map_err(|_| JoinRejected)?;
            let (told, secret) = evictions.to_tell();
            self.learn_evictions(now, told, secret);
        }
        if self.is_dismissed(from) {
            return Ok(None);
        }
        self.handle_keys(now, from, keyring, admitted);
        for peer in peers.into_iter().take(MAX_REJOIN_PEERS) {
            if peer.id == self.id || !self.admits(peer.id) || !self.gossip.may_contact(peer.addr) {
                continue;
            }
            if self.gossip.member(peer.id).is_none() {
                // It counts as a member at once, or this node could take itself for the last one.
                self.gossip.contact(now, &[(peer, Seen::Alive)]);
            }
            self.gossip.announce_at(peer.id, peer.addr);
        }
        self.drain_gossip(now);
        Ok(Some(from))
    }

    fn token_record(&self) -> Option<(Token, Option<Wall>)> {
        let record = self.current_record(records::TOKENS).filter(|_| !self.evictions.are_split());
        let (_, record): (_, TokenRecord) = record?;
        let secret = self.evictions.token_secret(record.secret);
        Some((Token::new(self.cluster, secret), self.token_expiry()))
    }

    /// The answer about a token id that a joiner presents.
    pub fn token_answer(&self, id: TokenId, wall: Wall) -> TokenAnswer {
        let now = wall.offset_by(self.gossip.cluster_offset());
        match self.token_record() {
            Some((token, expires)) if token.id() == id => {
                if expires.is_some_and(|at| at <= now) {
                    TokenAnswer::Expired
                } else {
                    TokenAnswer::Psk(*token.psk())
                }
            }
            _ => TokenAnswer::Unknown,
        }
    }

    /// The token with which nodes join; `None` until the cluster's tables have arrived, and while evictions are
    /// [split](Self::are_evictions_split).
    pub fn token(&self) -> Option<TokenInfo> {
        let (token, expires) = self.token_record()?;
        Some(TokenInfo { text: token.to_text().to_string(), id: token.id(), expires })
    }

    /// Replaces the token: the old one is refused by every node that knows of this. The second value is
    /// the commit that makes it durable.
    pub fn rotate_token(&mut self, now: Now, lasts: Option<Duration>) -> (TokenInfo, u64) {
        let mut secret = [0; 16];
        self.gossip.entropy().fill_bytes(&mut secret);
        let token = Token::new(self.cluster, self.evictions.token_secret(secret));
        let expires = lasts.map(|lasts| self.cluster_time(now) + lasts);
        let record = TokenRecord { secret, expires: expires.map(|at| at.0) };
        let value = records::encode(&record);
        self.write_record(now, records::TOKENS, records::CURRENT_TOKEN, Some(value));
        self.begin_token_term(now);
        let info = TokenInfo { text: token.to_text().to_string(), id: token.id(), expires };
        (info, self.disk.next_commit())
    }

    /// Replaces the token with one that expires at the same time.
    pub(super) fn replace_token_secret(&mut self, now: Now) {
        let Some((_, mut record)) = self.current_record::<TokenRecord>(records::TOKENS) else {
            return;
        };
        self.gossip.entropy().fill_bytes(&mut record.secret);
        self.write_record(
            now,
            records::TOKENS,
            records::CURRENT_TOKEN,
            Some(records::encode(&record)),
        );
    }

    /// Admits a node that has proven its token. Returns the welcome, to be sent to that node alone, or
    /// the answer to a question that it asks before joining (see [`Node::predecessor_request`]).
    ///
    /// # Errors
    /// See [`Refusal`]; nothing changed then.
    pub fn admit(
        &mut self,
        now: Now,
        identity: &PublicIdentity,
        request: &[u8],
    ) -> Result<Vec<u8>, Refusal> {
        if let Some(answer) = self.answer_predecessor(identity.node_id(), request) {
            return Ok(answer);
        }
        let (joiner, request) = self.let_in(now, identity, request)?;
        let peers = self.welcome_peers(joiner);
        Ok(self.welcome(now, joiner, &request, self.admitted_batch(), peers))
    }

    /// The same for a node that starts alone: the welcome names no other member and no other admission.
    /// For nodes that [take over](Node::take_over) the state of another one.
    ///
    /// # Errors
    /// See [`Refusal`]; nothing changed then.
    pub fn admit_alone(
        &mut self,
        now: Now,
        identity: &PublicIdentity,
        request: &[u8],
    ) -> Result<Vec<u8>, Refusal> {
        let (joiner, request) = self.let_in(now, identity, request)?;
        let mut admitted = self.batch_with_version(BatchBuilder::new(MAX_VALUE));
        let row = RowKey::shared(records::ADMITTED, &joiner.0);
        let network = self.networks.get(&*self.cluster_name);
        if let Some(entry) = network.and_then(|network| network.replica.get(&row)) {
            admitted.add(entry, Duration::ZERO);
        }
        Ok(self.welcome(now, joiner, &request, admitted.finish(), Vec::new()))
    }

    fn let_in(
        &mut self,
        now: Now,
        identity: &PublicIdentity,
        request: &[u8],
    ) -> Result<(NodeId, JoinRequest), Refusal> {
        if self.is_starting() || self.gossip.is_silent() {
            return Err(Refusal::Starting);
        }
        let request: JoinRequest = codec::decode(request).map_err(|_| Refusal::Malformed)?;
        let id = identity.node_id();
        if self.evictions.is_out(id) {
            return Err(Refusal::Evicted);
        }
        let others = || self.counted().filter(|node| *node != id).count();
        if self.admitted.len() >= self.config.max_members && others() >= self.config.max_members {
            return Err(Refusal::Full(self.config.max_members));
        }
        let record =
            AdmittedRecord { identity: *identity, name: request.name.clone(), admitted: true };
        if self.admission(id).is_none_or(|known| known != record) {
            let value = self.admission_of(&record);
            self.write_record(now, records::ADMITTED, &id.0, Some(value));
        }
        self.sign_waiting();
        Ok((id, request))
    }

    fn welcome(
        &self,
        now: Now,
        joiner: NodeId,
        request: &JoinRequest,
        admitted: Batch,
        peers: Vec<Member>,
    ) -> Vec<u8> {
        let generation = self.presences.get(joiner).map_or(Generation(0), |p| p.member.generation);
        let mut welcome = codec::encode(&Welcome {
            cluster: self.cluster,
            you: joiner,
            keyring: self.gossip.keyring().clone(),
            admitted,
            peers,
            wall: self.cluster_time(now),
            generation,
            name_taken: self.name_is_taken(&request.name, joiner),
        });
        // A joiner that does not know what follows does not speak this version either.
        if self.proves() {
            welcome.extend(codec::encode::<Evictions>(&self.evictions));
            welcome.extend(self.signing.since.iter().flat_map(codec::encode::<Since>));
        }
        welcome
    }

    fn welcome_peers(&self, joiner: NodeId) -> Vec<Member> {
        let me = *self.gossip.me();
        let others = self
            .gossip
            .members()
            .filter(|(m, state)| m.id != joiner && m.id != me.id && *state == Seen::Alive);
        // No row tells of these voters any more. Without them, a joiner would take a minority for the cluster.
        let is_untold = |node: &NodeId| {
            *node != joiner && !self.is_heard(*node) && !self.absences.records.contains_key(node)
        };
        let failed = self.states().filter(|(n, s)| *s == MemberState::Failed && is_untold(n));
        let failed = failed.filter_map(|(node, _)| self.last_known(node));
        let all = core::iter::once(me).chain(others.map(|(m, _)| *m)).chain(failed);
        all.take(MAX_WELCOME_PEERS).collect()
    }

    fn name_is_taken(&self, name: &Name, joiner: NodeId) -> bool {
        let is_up = |node| self.presences.get(node).is_some_and(Presence::is_up);
        self.presences.named(name).any(|node| node != joiner && is_up(node))
    }
}

fn first_disk(cluster: ClusterRecord, keyring: &Keyring, peers: &[Member]) -> Disk {
    let mut disk = Disk::default();
    disk.put_cluster(cluster);
    disk.put_generation(Generation(0));
    disk.put_clock(0);
    disk.put_keyring(keyring);
    disk.put_peers(&[], peers);
    disk
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_chacha::ChaCha20Rng;

    use super::*;

    fn adopted(generation: u64) -> Generation {
        let welcome = Welcome {
            cluster: ClusterId([7; 16]),
            you: NodeId([1; 16]),
            keyring: Keyring::generate(&mut ChaCha20Rng::seed_from_u64(1)),
            admitted: Batch::default(),
            peers: Vec::new(),
            wall: Wall(0),
            generation: Generation(generation),
            name_taken: false,
        };
        let ops = Node::adopt(&codec::encode(&welcome), Wall(0)).unwrap().ops;
        let stored = ops.into_iter().find(|op| op.key == b"g").unwrap();
        codec::decode(&stored.value.unwrap()).unwrap()
    }

    #[test]
    fn a_joiner_believes_no_generation_without_a_next() {
        assert_eq!(adopted(5), Generation(5));
        assert_eq!(adopted(u64::MAX), Generation(0));
        assert_eq!(adopted(Generation::highest_at(Wall(0)).0 + 1), Generation(0));
    }
}
