//! An indexed copy of foca's member list, which the rest of the crate reads.
//!
//! foca's state is authoritative. The view only mirrors it, and generates all membership events from the
//! changes.

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::{net::SocketAddr, time::Duration};

use foca::Incarnation;

use super::{
    Member, MemberEvent, MemberState,
    addresses::Addresses,
    codec::{self, Update},
};
use crate::{
    copy_on_write::Shared,
    identity::NodeId,
    nodes::{NodeMap, Seed},
    time::Time,
};

/// Maximum number of address conflicts remembered, so that each is reported once a minute.
pub(crate) const MAX_CONFLICTS: usize = 64;
/// Interval between repeated reports of the same address conflict.
pub(crate) const CONFLICT_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The state of one member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberEntry {
    pub(crate) member: Member,
    pub(crate) incarnation: Incarnation,
    pub(crate) state: MemberState,
    /// When the member entered `state`.
    pub(crate) since: Time,
}

impl MemberEntry {
    pub(crate) fn is_active(&self) -> bool {
        self.state != MemberState::Down
    }

    pub(crate) fn update(&self) -> Update {
        Update::new(self.member, self.incarnation, self.state.into())
    }
}

/// A change to a member's entry. If `before` equals `after`, only its identity or incarnation changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberChange {
    pub(crate) id: NodeId,
    pub(crate) before: Option<MemberState>,
    pub(crate) after: Option<MemberState>,
}

#[derive(Debug)]
pub(crate) struct View {
    me: NodeId,
    roster: Shared<Roster>,
    changed: Time,
    conflicts: BTreeMap<(NodeId, NodeId), Time>,
    events: VecDeque<MemberEvent>,
}

/// The member list. It includes this node, so that simulated nodes with equal lists can share one copy.
/// [`View`] hides this node from its callers.
#[derive(Clone, Debug)]
struct Roster {
    /// The entries are behind pointers to save memory, because about half of a hash map's slots are empty.
    known: NodeMap<Arc<MemberEntry>>,
    /// IDs of members that are not down, sorted.
    active: Vec<NodeId>,
    digest: u32,
    addresses: Addresses,
}

impl View {
    pub(crate) fn new(seed: Seed, me: &Member) -> Self {
        let roster = Roster {
            known: NodeMap::with_hasher(seed),
            active: Vec::new(),
            digest: 0,
            addresses: Addresses::default(),
        };
        let mut this = Self {
            me: me.id,
            roster: Shared::new(roster),
            changed: Time::default(),
            conflicts: BTreeMap::new(),
            events: VecDeque::new(),
        };
        this.set_identity(me);
        this
    }

    /// Replaces this node's own entry in the member list.
    pub(crate) fn set_identity(&mut self, me: &Member) {
        let (state, since) = (MemberState::Alive, Time::default());
        self.roster.put(me.id, Some(MemberEntry { member: *me, incarnation: 0, state, since }));
    }

    /// Copies the members of `other`, if they include this node's current identity. Produces no events.
    pub(crate) fn take_over(&mut self, now: Time, other: &Self) -> bool {
        let of = |view: &Self| view.roster.known.get(&self.me).map(|known| known.member);
        let known = of(other) == of(self);
        if known {
            (self.roster, self.changed) = (other.roster.clone(), now);
        }
        known
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&MemberEntry> {
        self.roster.known.get(&id).filter(|_| id != self.me).map(|known| &**known)
    }

    /// Whether a member is neither down nor suspected.
    pub(crate) fn is_alive(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|known| known.state == MemberState::Alive)
    }

    /// Whether the view already matches `update`.
    pub(crate) fn is_current(&self, update: &Update) -> bool {
        self.get(update.id().id).is_some_and(|known| known.update() == *update)
    }

    /// All other nodes, by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &MemberEntry> {
        let all = self.roster.known.values().map(|known| &**known);
        let mut all: Vec<&MemberEntry> = all.filter(|known| known.member.id != self.me).collect();
        all.sort_unstable_by_key(|known| known.member.id);
        all.into_iter()
    }

    pub(crate) fn len(&self) -> usize {
        self.roster.known.len() - 1
    }

    /// IDs of members that are not down, this node included, sorted.
    pub(crate) fn active_ids(&self) -> &[NodeId] {
        &self.roster.active
    }

    /// How many other nodes are not down.
    pub(crate) fn active_count(&self) -> usize {
        self.roster.active.len() - 1
    }

    /// The peer at index `count` among the peers that are not down, sorted by ID.
    pub(crate) fn nth_active(&self, count: usize) -> Option<&MemberEntry> {
        let behind_me = count >= self.roster.position(self.me);
        self.get(*self.roster.active.get(count + usize::from(behind_me))?)
    }

    /// The index of `id` among the active peers, in ID order.
    pub(crate) fn active_index(&self, id: NodeId) -> Option<usize> {
        let position = self.roster.active.binary_search(&id).ok().filter(|_| id != self.me)?;
        Some(position - usize::from(self.me < id))
    }

    /// A hash over the live members and this node, equal at all nodes with the same member list.
    pub(crate) fn digest(&self) -> u32 {
        self.roster.digest
    }

    /// Finds the live member whose own hash equals `digest`. This identifies the one member by which two member lists
    /// differ.
    pub(crate) fn find_by_digest(&self, digest: u32) -> Option<&MemberEntry> {
        let mut active = self.roster.active.iter().filter_map(|id| self.get(*id));
        active.find(|known| codec::digest(&known.member) == digest)
    }

    /// When the set of live members last changed.
    pub(crate) fn last_change(&self) -> Time {
        self.changed
    }

    /// Live members in ring order, starting after this node.
    pub(crate) fn ring(&self) -> impl Iterator<Item = &MemberEntry> {
        let (before, behind) = self.roster.active.split_at(self.roster.position(self.me));
        behind.iter().chain(before).filter_map(|one| self.get(*one))
    }

    pub(crate) fn push_event(&mut self, event: MemberEvent) {
        self.events.push_back(event);
    }

    pub(crate) fn poll_event(&mut self) -> Option<MemberEvent> {
        self.events.pop_front()
    }

    /// Copies foca's current state of the nodes in `touched`.
    pub(crate) fn sync<'a>(
        &mut self,
        now: Time,
        touched: &BTreeSet<NodeId>,
        members: impl Iterator<Item = &'a Update>,
    ) -> Vec<MemberChange> {
        if touched.is_empty() {
            return Vec::new();
        }
        let mut found: BTreeMap<NodeId, Update> = members
            .filter(|update| touched.contains(&update.id().id))
            .take(touched.len())
            .map(|update| (update.id().id, update.clone()))
            .collect();
        touched.iter().filter_map(|id| self.handle_change(now, *id, found.remove(id))).collect()
    }

    fn handle_change(
        &mut self,
        now: Time,
        id: NodeId,
        update: Option<Update>,
    ) -> Option<MemberChange> {
        let old = self.get(id).copied();
        let before = old.map(|old| old.state);
        let new = update.map(|update| {
            let state = MemberState::from(update.state());
            let since = old.filter(|old| old.state == state).map_or(now, |old| old.since);
            MemberEntry { member: *update.id(), incarnation: update.incarnation(), state, since }
        });
        if let Some(new) = &new {
            self.report_change(old, new.member, new.state);
        }
        let after = new.map(|new| new.state);
        if self.roster.put(id, new) {
            self.changed = now;
        }
        let changed = old.map(|old| old.update()) != new.map(|new| new.update());
        changed.then_some(MemberChange { id, before, after })
    }

    fn report_change(&mut self, old: Option<MemberEntry>, new: Member, state: MemberState) {
        use MemberState::{Alive, Down, Suspect};
        let was = old.map_or(Down, |old| old.state);
        if was == Down {
            if state != Down {
                self.push_event(MemberEvent::Up(new));
            }
            if state == Suspect {
                self.push_event(MemberEvent::Suspected(new));
            }
            return;
        }
        if state == Down {
            self.push_event(MemberEvent::Down(new));
            return;
        }
        if let Some(old) = old.filter(|old| old.member != new) {
            self.push_event(MemberEvent::Renewed { old: old.member, new });
        }
        match (was, state) {
            (Alive, Suspect) => self.push_event(MemberEvent::Suspected(new)),
            (Suspect, Alive) => self.push_event(MemberEvent::Trusted(new)),
            _ => {}
        }
    }

    /// Reports live nodes that share an address, this one included, each pair once in
    /// [`CONFLICT_REPORT_INTERVAL`]. Returns whether there are any.
    pub(crate) fn check_conflicts(&mut self, now: Time) -> bool {
        let pairs = self.roster.addresses.conflicting_pairs();
        for (address, one, other) in &pairs {
            self.report_conflict(now, *address, *one, *other);
        }
        if pairs.is_empty() {
            self.conflicts.clear();
        }
        !pairs.is_empty()
    }

    fn report_conflict(&mut self, now: Time, address: SocketAddr, one: NodeId, other: NodeId) {
        let due = |reported_at: &Time| now >= *reported_at + CONFLICT_REPORT_INTERVAL;
        self.conflicts.retain(|pair, reported_at| *pair == (one, other) || !due(reported_at));
        let reported_at = self.conflicts.get(&(one, other));
        let room = reported_at.is_some() || self.conflicts.len() < MAX_CONFLICTS;
        if room && reported_at.is_none_or(due) {
            self.conflicts.insert((one, other), now);
            self.push_event(MemberEvent::AddressConflict { address, one, other });
        }
    }
}

impl Roster {
    /// The index of `id` among the live members, or where it would be inserted.
    fn position(&self, id: NodeId) -> usize {
        self.active.partition_point(|one| *one < id)
    }

    /// Sets or removes the entry of member `id`. Returns whether that changed the hash of the member list.
    fn put(&mut self, id: NodeId, new: Option<MemberEntry>) -> bool {
        let new = new.map(Arc::new);
        let old = match &new {
            Some(new) => self.known.insert(id, Arc::clone(new)),
            None => self.known.remove(&id),
        };
        let live = |known: Option<Arc<MemberEntry>>| known.filter(|known| known.is_active());
        let (old, new) = (live(old), live(new));
        let addr = |known: &Option<Arc<MemberEntry>>| known.as_ref().map(|known| known.member.addr);
        if addr(&old) != addr(&new) {
            self.reindex(id, addr(&old), addr(&new));
        }
        let digest =
            |known: Option<Arc<MemberEntry>>| known.map(|known| codec::digest(&known.member));
        let (was, is) = (digest(old), digest(new));
        self.digest ^= was.unwrap_or(0) ^ is.unwrap_or(0);
        was != is
    }

    /// Updates the address and live-member indexes for `id`. An address of `None` means down or absent.
    fn reindex(&mut self, id: NodeId, was: Option<SocketAddr>, is: Option<SocketAddr>) {
        if let Some(addr) = was {
            self.addresses.remove(addr, id);
        }
        if let Some(addr) = is {
            self.addresses.insert(addr, id);
        }
        match (self.active.binary_search(&id), is.is_some()) {
            (Err(position), true) => self.active.insert(position, id),
            (Ok(position), false) => {
                self.active.remove(position);
            }
            _ => {}
        }
    }
}
