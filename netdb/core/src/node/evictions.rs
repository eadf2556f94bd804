//! Throwing nodes out: signing an eviction, telling everybody, and acting on it.
//!
//! The set of evictions is no table, since every member could delete its rows. Each node keeps it beside
//! its keyring, and shows a hash of it with the versions that it speaks. Whoever sees another hash gives
//! that node its own set on a stream, and gets the other's if that one knows more.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{ops::Deref, time::Duration};

use netdb_gossip_core::{
    authority::{Authority, AuthorityId},
    evictions::{self, AdmissionSecret, Eviction, Evictions, MAX_NAMED},
    identity::{Name, NodeId},
    pauses::Pauses,
    time::{Now, Time},
};

use super::{MemberState, Node, Output, Phase, timers::Timer};
use crate::{
    entry::Entry,
    records::{self, AdmittedRecord, KnownEvictions, VersionsRecord},
    wire::{self, Message},
};

/// How often nodes that don't know all evictions are told, and how many at once. Those tell others.
const TELL_EVERY: Duration = Duration::from_millis(250);
const TELL_AT_ONCE: usize = 16;

/// The evictions that this node knows, and whom it told lately.
#[derive(Debug, Default)]
pub(super) struct EvictionState {
    set: Evictions,
    /// When this node learnt of the latest.
    since: Time,
    told: Pauses,
    /// Members that told of evictions by an authority that this node does not obey. It takes no keys from them, which it
    /// would hand to the evicted, and gives them none that the evicted have.
    pub(super) estranged: BTreeSet<NodeId>,
    /// The authority's key, if this node holds it.
    key: Option<Authority>,
}

impl EvictionState {
    pub(super) fn new(set: Evictions) -> Self {
        Self { set, ..Self::default() }
    }

    pub(super) fn since(&self) -> Time {
        self.since
    }
}

impl Deref for EvictionState {
    type Target = Evictions;

    fn deref(&self) -> &Evictions {
        &self.set
    }
}

/// Why nobody was evicted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvictError {
    /// The node does not take part yet, or is leaving.
    #[error("this host is still starting; try again in a moment")]
    Starting,
    /// Older releases can't follow an eviction.
    #[error(
        "the cluster uses protocol version {0}, but eviction requires version 3; upgrade all hosts first"
    )]
    Version(u8),
    /// The key is not that of the cluster's authority.
    #[error("this cluster trusts a different authority key, {0}")]
    OtherAuthority(AuthorityId),
    /// No node is named.
    #[error("specify at least one host to evict")]
    Nobody,
    /// The node itself is named.
    #[error("a host can't evict itself; leave the cluster instead")]
    Oneself,
    /// There is no such member.
    #[error("host {0} is not in this cluster")]
    NoMember(NodeId),
    /// More nodes would go than stay.
    #[error("only {stay} of {members} hosts would remain, which is fewer than half")]
    FewWouldStay {
        /// The nodes that would stay.
        stay: usize,
        /// All members.
        members: usize,
    },
    /// An eviction names all members.
    #[error("eviction is not supported in clusters of more than {MAX_NAMED} hosts")]
    TooManyMembers,
}

/// The evictions of a cluster, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionsInfo {
    /// The evicted nodes, with their names as far as known.
    pub evicted: Vec<(NodeId, Option<Name>)>,
    /// The number of members.
    pub members: usize,
    /// Members that have not confirmed all evictions: they may still talk to the evicted.
    pub unconfirmed: Vec<NodeId>,
    /// The authority, in a cluster that was founded without one.
    pub authority: Option<AuthorityId>,
    /// Another authority that some member obeys.
    pub other_authority: Option<AuthorityId>,
}

impl Node {
    /// Throws nodes out of the cluster for good. The join token changes, and the cluster's key. With
    /// `force` even if fewer than half would stay.
    ///
    /// # Errors
    /// See [`EvictError`]; nothing changed then.
    pub fn evict(
        &mut self,
        now: Now,
        authority: &Authority,
        nodes: &BTreeSet<NodeId>,
        force: bool,
    ) -> Result<(), EvictError> {
        if self.phase != Phase::Running {
            return Err(EvictError::Starting);
        }
        if !self.proves() {
            return Err(EvictError::Version(self.protocol_version()));
        }
        if !self.evictions.obeys(self.cluster, authority.id()) {
            let obeyed = self.evictions.authority().unwrap_or(authority.id());
            return Err(EvictError::OtherAuthority(obeyed));
        }
        if nodes.contains(&self.id) {
            return Err(EvictError::Oneself);
        }
        let is_member = |node: &&NodeId| self.admitted.contains(node) || self.has_left(**node);
        if let Some(unknown) = nodes.iter().find(|node| !is_member(node)) {
            return Err(EvictError::NoMember(*unknown));
        }
        let stay = &self.undisputed_members() - nodes;
        let members = self.counted().count();
        let staying = self.counted().filter(|node| stay.contains(node)).count();
        match nodes.len() {
            0 => return Err(EvictError::Nobody),
            _ if self.admitted.len() + self.evictions.out().len() > MAX_NAMED => {
                return Err(EvictError::TooManyMembers);
            }
            _ if staying * 2 < members && !force => {
                return Err(EvictError::FewWouldStay { stay: staying, members });
            }
            _ => {}
        }
        self.obey(now, authority.id())?;
        self.sign_eviction(now, authority, nodes, &stay);
        Ok(())
    }

    fn sign_eviction(
        &mut self,
        now: Now,
        authority: &Authority,
        nodes: &BTreeSet<NodeId>,
        stay: &BTreeSet<NodeId>,
    ) {
        let mut secret: AdmissionSecret = [0; 32];
        self.gossip.entropy().fill_bytes(&mut secret);
        let eviction = self.evictions.sign(self.cluster, authority, nodes, stay, &secret);
        self.learn_evictions(now, [eviction].into(), Some(secret));
        // At once: the others would first wait for this node to do it.
        let _ = self.make_key(now);
    }

    /// The members, less those that a node which another side has evicted may have let in.
    fn undisputed_members(&self) -> BTreeSet<NodeId> {
        if self.evictions.are_split() {
            self.evictions.staying_in_all().chain([self.id]).collect()
        } else {
            BTreeSet::clone(&self.admitted)
        }
    }

    /// Gives this node the authority's key, or takes it away. With it, the node unites evictions that are
    /// [split](Self::are_evictions_split).
    pub fn hold_authority(&mut self, now: Now, key: Option<Authority>) {
        self.evictions.key = key;
        self.timers.set(now.mono, Timer::Evictions);
    }

    /// Whether two sides of a partition evicted different nodes, so that one of these may know the admission secret.
    /// Joins are refused until a node with the authority's key has signed an eviction of them all.
    pub fn are_evictions_split(&self) -> bool {
        self.evictions.are_split()
    }

    /// Members that would ignore an eviction, in a cluster that was founded without an authority: they don't show the one
    /// that this node obeys.
    pub fn not_obeying(&self) -> Vec<NodeId> {
        let Some(authority) = self.evictions.authority() else { return Vec::new() };
        let shows = |known: KnownEvictions| known.authority == Some(authority);
        self.not_showing(shows).collect()
    }

    /// Obeys this authority from now on, if the cluster was founded without one and none is known yet. Every node has to
    /// be told: none takes another's word for it. Returns the one that counts.
    ///
    /// # Errors
    /// The cluster follows a version of the protocol that knows no authorities.
    pub fn obey(&mut self, now: Now, authority: AuthorityId) -> Result<AuthorityId, EvictError> {
        if !self.proves() {
            return Err(EvictError::Version(self.protocol_version()));
        }
        if self.evictions.set.hear_of(self.cluster, authority) {
            self.disk.put_evictions(&self.evictions);
            self.publish_version(now);
        }
        Ok(self.evictions.authority().unwrap_or(authority))
    }

    /// The same, also in the place of another authority as long as that has evicted nobody.
    ///
    /// # Errors
    /// As [`Node::obey`].
    pub fn obey_instead(
        &mut self,
        now: Now,
        authority: AuthorityId,
    ) -> Result<AuthorityId, EvictError> {
        if self.proves() && self.evictions.is_empty() {
            self.evictions.set = Evictions::default();
        }
        self.obey(now, authority)
    }

    /// Members that say they obey an authority, in a cluster that was founded without one.
    pub fn obeying_any(&self) -> Vec<NodeId> {
        let others: BTreeSet<NodeId> =
            self.not_showing(|known| known.authority.is_some()).collect();
        self.counted().filter(|node| *node != self.id && !others.contains(node)).collect()
    }

    /// Takes in evictions, and acts on those that are new.
    pub(super) fn learn_evictions(
        &mut self,
        now: Now,
        told: Vec<Eviction>,
        secret: Option<AdmissionSecret>,
    ) -> bool {
        if !self.evictions.set.merge(self.cluster, told, secret) {
            return false;
        }
        self.evictions.since = now.mono;
        self.disk.put_evictions(&self.evictions);
        self.expel(now);
        self.limit_introductions();
        self.publish_version(now);
        self.timers.set(now.mono, Timer::Evictions);
        self.timers.set(now.mono, Timer::Keys);
        true
    }

    /// Ends the membership of whoever was evicted, and of those that only they vouched for.
    pub(super) fn expel(&mut self, now: Now) {
        for node in self.evictions.out() {
            self.roll.remove(&node);
            self.erased.remove(&node);
            if node != self.id && self.admitted.remove(&node) {
                self.dismissed.remove(&node);
                self.outputs.push_back(Output::Disconnect { peer: node });
            }
            self.gossip.exclude(now, node);
            let transition = self.presences.expel(now.mono, node);
            self.transition(now, transition);
        }
        let members: Vec<NodeId> = self.roll.keys().copied().collect();
        for node in members {
            if !self.is_vouched_for(node) {
                self.roll.remove(&node);
                self.follow_roll(now, node);
            }
        }
        self.drain_gossip(now);
    }

    pub(super) fn handle_evictions(
        &mut self,
        now: Now,
        from: NodeId,
        told: Vec<Eviction>,
        secret: Option<AdmissionSecret>,
    ) {
        let theirs = evictions::hash(&told);
        let is_obeyed = self.evictions.are_obeyed(self.cluster, &told);
        if is_obeyed {
            self.evictions.estranged.remove(&from);
        } else if self.admitted.contains(&from) {
            self.evictions.estranged.insert(from);
        }
        self.learn_evictions(now, told, secret);
        // Two nodes that obey different authorities would answer each other for ever.
        if is_obeyed && self.evictions.hash() != theirs {
            self.tell_evictions(from);
        }
    }

    /// Gives a member all evictions, and the secret that only members may have.
    pub(super) fn tell_evictions(&mut self, to: NodeId) {
        if self.admitted.contains(&to) && !self.evictions.is_empty() {
            let (known, secret) = self.evictions.to_tell();
            self.send_on_stream(to, wire::encode(&Message::Evictions(known, secret)));
        }
    }

    /// Handles what another node shows of the evictions that it knows.
    pub(super) fn compare_evictions(&mut self, now: Now, entry: &Entry) {
        let shown = entry.value.as_deref().map(known_in);
        if self.proves() && shown.is_some_and(|shown| shown.hash != self.evictions.hash()) {
            self.timers.set(now.mono + TELL_EVERY, Timer::Evictions);
        }
    }

    /// Unites split evictions, and tells some of the live nodes that know other ones.
    pub(super) fn evictions_due(&mut self, now: Now) {
        if !self.proves() || self.evictions.is_empty() {
            return;
        }
        if let Some(key) = self.evictions.key.clone().filter(|_| self.evictions.are_split())
            && self.evictions.obeys(self.cluster, key.id())
            && self.admitted.contains(&self.id)
        {
            self.sign_eviction(now, &key, &BTreeSet::new(), &self.undisputed_members());
        }
        let mut others = self.unconfirmed(|state| state == MemberState::Alive);
        if !others.is_empty() {
            self.timers.set(now.mono + TELL_EVERY, Timer::Evictions);
        }
        for _ in 0..TELL_AT_ONCE {
            let Some(node) = self.pick(&others) else { break };
            others.retain(|other| *other != node);
            if self.evictions.told.is_over(now.mono, node) {
                self.tell_evictions(node);
            }
        }
    }

    /// Members in such a state that don't show the evictions that this node knows.
    fn unconfirmed(&self, state: impl Fn(MemberState) -> bool) -> Vec<NodeId> {
        let hash = self.evictions.hash();
        let members = self.not_showing(|known| known.hash == hash);
        members.filter(|node| state(self.presences.state(*node))).collect()
    }

    /// The other members, less those whose row of versions shows this.
    fn not_showing(&self, wanted: impl Fn(KnownEvictions) -> bool) -> impl Iterator<Item = NodeId> {
        let rows = self.record_rows(records::VERSIONS).into_iter();
        let rows = rows.filter(|row| row.value.as_deref().map(known_in).is_some_and(&wanted));
        let showing: BTreeSet<NodeId> = rows.map(|row| row.dot.writer.node).collect();
        self.counted().filter(move |node| *node != self.id && !showing.contains(node))
    }

    /// The members that a node let in, according to their admissions.
    pub fn let_in_by(&self, node: NodeId) -> Vec<NodeId> {
        let rows = self.record_rows(records::ADMITTED).into_iter();
        let by_it = rows.filter(|row| row.dot.writer.node == node);
        let let_in = by_it.filter_map(|row| (&*row.row.key).try_into().ok().map(NodeId));
        let_in.filter(|other| *other != node && self.admitted.contains(other)).collect()
    }

    /// All nodes that were let in, and the names that they had then: also those that never ran.
    pub fn admitted(&self) -> Vec<(NodeId, Name)> {
        let all = self.names_at_admission().into_iter();
        all.filter(|(node, _)| self.admitted.contains(node)).collect()
    }

    /// The same with those that are out again.
    pub(super) fn names_at_admission(&self) -> BTreeMap<NodeId, Name> {
        let rows = self.record_rows(records::ADMITTED).into_iter();
        let records = rows.filter_map(|row| records::decode(row.value.as_ref()?).ok());
        records.map(|record: AdmittedRecord| (record.identity.node_id(), record.name)).collect()
    }

    /// The evictions that this node knows, and who has not confirmed them.
    pub fn evictions(&self) -> EvictionsInfo {
        let names = self.names_at_admission();
        let name = |node: &NodeId| {
            let known = self.presences.record(*node).map(|known| &known.name);
            known.or_else(|| names.get(node)).cloned()
        };
        let authority = self.evictions.authority();
        let shown = self.record_rows(records::VERSIONS);
        let shown = shown.iter().filter_map(|row| known_in(row.value.as_deref()?).authority);
        let mut others = shown.filter(|other| authority.is_some_and(|own| own != *other));
        let unconfirmed =
            if self.evictions.is_empty() { Vec::new() } else { self.unconfirmed(|_| true) };
        EvictionsInfo {
            evicted: self.evictions.out().iter().map(|node| (*node, name(node))).collect(),
            members: self.counted().count(),
            unconfirmed,
            authority,
            other_authority: others.next(),
        }
    }

    /// What this node shows of the evictions that it knows.
    pub(super) fn known_evictions(&self) -> KnownEvictions {
        KnownEvictions { hash: self.evictions.hash(), authority: self.evictions.authority() }
    }
}

fn known_in(versions: &[u8]) -> KnownEvictions {
    let decoded = records::decode_with::<VersionsRecord, KnownEvictions>(versions);
    decoded.ok().and_then(|(_, known)| known).unwrap_or_default()
}
