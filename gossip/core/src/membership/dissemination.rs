//! Dissemination of membership updates to all nodes.
//!
//! An update is a suspicion, a failure report or a change of a node's identity. The node where it originates broadcasts
//! it along a tree over all members ([`crate::relay`]), which delivers one copy to each node within milliseconds.
//! Copies can be lost and inner nodes of the tree may be down, so every node also sends a few copies to random members
//! in its next round of gossip.
//!
//! While many updates are pending, and for updates that arrived by gossip, only gossip is used. All updates then share
//! one frame, and each node sends each update O(log n) times.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use foca::State;

use super::{
    Membership, Timer,
    codec::{self, Message, Update},
    renewal::LEAVE_INCARNATION,
    view::MemberEntry,
};
use crate::{
    identity::NodeId,
    relay::{self, Span},
    time::Time,
};

/// Once this many membership updates are pending, further updates are spread by random gossip instead of by a tree
/// broadcast.
const MAX_PENDING_FOR_TREE: usize = 8;
/// Number of random peers to which each node gossips an update that is also broadcast by tree.
const GOSSIP_COPIES_AFTER_TREE: u8 = 2;
/// Fan-out of the broadcast tree. Two levels reach 300 members, and three levels reach 5,000.
const TREE_FANOUT: usize = 16;

/// The pending updates, by member. An update is removed once all of its copies have been sent.
#[derive(Debug, Default)]
pub(crate) struct Dissemination {
    pending: BTreeMap<NodeId, Pending>,
}

#[derive(Debug)]
struct Pending {
    /// Number of remaining transmissions to random members.
    remaining: u8,
    /// Whether this node has already forwarded the update along the broadcast tree. This is tracked separately, because
    /// the copy from the tree may arrive after a copy from gossip, or more than once.
    relayed: bool,
}

impl Dissemination {
    pub(crate) fn clear(&mut self) {
        self.pending.clear();
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.pending.remove(&id);
    }

    fn add(&mut self, id: NodeId, remaining: u8) {
        self.pending.insert(id, Pending { remaining, relayed: false });
    }

    fn record_transmission(&mut self, id: NodeId) {
        if let Some(one) = self.pending.get_mut(&id) {
            one.remaining = one.remaining.saturating_sub(1);
        }
    }

    /// Marks the update about `id` as forwarded down the broadcast tree. Returns `false` if it already was.
    fn relay(&mut self, id: NodeId) -> bool {
        let one = self.pending.entry(id).or_insert(Pending { remaining: 0, relayed: false });
        !core::mem::replace(&mut one.relayed, true)
    }

    /// The members with pending updates, sorted by remaining transmissions in descending order.
    fn pending_ids(&self) -> Vec<NodeId> {
        let mut remaining: Vec<(u8, NodeId)> = self
            .pending
            .iter()
            .filter(|(_, one)| one.remaining > 0)
            .map(|(id, one)| (one.remaining, *id))
            .collect();
        remaining.sort_by_key(|(remaining, _)| core::cmp::Reverse(*remaining));
        remaining.into_iter().map(|(_, id)| id).collect()
    }
}

impl Membership {
    /// Disseminates a locally originated update about `id`.
    pub(super) fn publish(&mut self, now: Time, id: NodeId) {
        if self.dissemination.pending_ids().len() >= MAX_PENDING_FOR_TREE {
            return self.gossip_to_all(now, [id]);
        }
        self.gossip_as_backup(now, [id]);
        let update = self.current_update(id);
        self.relay(Span::all_but(self.me().id), update.into_iter().collect());
    }

    /// Forwards membership updates to all members in the ID range `span`. Updates that this node has already forwarded
    /// along a broadcast tree are skipped.
    pub(super) fn relay(&mut self, span: Span, mut updates: Vec<Update>) {
        updates.retain(|update| self.dissemination.relay(update.id().id));
        if updates.is_empty() {
            return;
        }
        let mut updates = &updates[..];
        let view = &self.view;
        let trusted = |id| view.is_alive(id);
        let hops = relay::split(span, view.active_ids(), self.me().id, TREE_FANOUT, trusted);
        while !updates.is_empty() {
            let room = self.room - codec::SPAN_LEN;
            let (now, later) = updates.split_at(codec::count_fitting(updates, room).max(1));
            for hop in &hops {
                if let Some(to) = self.view.get(hop.to).map(|known| known.member) {
                    self.send(to, Message::Relay(hop.rest), now);
                }
            }
            updates = later;
        }
    }

    /// Schedules a few gossip transmissions of the updates about `ids`, in case the tree broadcast misses a
    /// node.
    pub(super) fn gossip_as_backup(&mut self, now: Time, ids: impl IntoIterator<Item = NodeId>) {
        ids.into_iter().for_each(|id| self.dissemination.add(id, GOSSIP_COPIES_AFTER_TREE));
        if !self.dissemination.pending.is_empty() {
            self.timers.set_if_earlier(now + self.config.gossip_period, Timer::Gossip);
        }
    }

    /// Schedules the updates about `ids` for dissemination by gossip alone, with O(log n) transmissions per
    /// node.
    pub(super) fn gossip_to_all(&mut self, now: Time, ids: impl IntoIterator<Item = NodeId>) {
        let bits = (self.view.active_count() + 1).bit_width();
        let copies = u8::try_from(4 + bits).unwrap_or(u8::MAX);
        ids.into_iter().for_each(|id| self.dissemination.add(id, copies));
        if !self.dissemination.pending.is_empty() {
            let next = self.last_gossip.map_or(now, |last| last + self.config.gossip_period);
            self.timers.set_if_earlier(next.max(now), Timer::Gossip);
        }
    }

    /// Runs one gossip round: sends one frame of pending updates to each of `gossip_fanout` random members.
    pub(super) fn gossip(&mut self, now: Time) {
        self.last_gossip = Some(now);
        // Discard updates while there are no live peers, because they would be stale when a peer returns.
        let alone = self.view.active_count() == 0;
        self.dissemination.pending.retain(|_, one| one.remaining > 0 && !alone);
        let mut targets = BTreeSet::new();
        while targets.len() < self.config.gossip_fanout {
            let remaining = self.dissemination.pending_ids();
            let Some(to) = self.random_active(&targets).filter(|_| !remaining.is_empty()) else {
                break;
            };
            targets.insert(to.id);
            let mut updates: Vec<Update> =
                remaining.iter().filter_map(|id| self.current_update(*id)).collect();
            updates.truncate(codec::count_fitting(&updates, self.room));
            self.send(to, Message::Gossip, &updates);
            for update in &updates {
                self.dissemination.record_transmission(update.id().id);
            }
        }
        if !self.dissemination.pending.is_empty() {
            self.timers.set(now + self.config.gossip_period, Timer::Gossip);
        }
    }

    /// The current state of `id` as an update.
    fn current_update(&self, id: NodeId) -> Option<Update> {
        let me = *self.me();
        if id == me.id {
            let (incarnation, state) = if self.leaving {
                (LEAVE_INCARNATION, State::Down)
            } else {
                (self.incarnation, State::Alive)
            };
            return Some(Update::new(me, incarnation, state));
        }
        self.view.get(id).map(MemberEntry::update)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::Config,
        identity::Generation,
        membership::{Member, MemberState, Outgoing, testing},
    };

    const NODES: usize = 100;
    const NOW: Time = Time(1);

    fn member(n: usize) -> Member {
        let n = u8::try_from(n).unwrap();
        Member {
            id: NodeId([n; 16]),
            generation: Generation(1),
            revision: 0,
            addr: ([10, 0, 0, n], 1).into(),
        }
    }

    fn drain(node: &mut Membership) -> Vec<Outgoing> {
        core::iter::from_fn(|| node.poll_outgoing()).collect()
    }

    /// A node that knows all others and has nothing to send.
    fn settled(n: usize) -> Membership {
        let mut node = Membership::new(&Config::lan(), member(n), 1, Time(0));
        let others = (0..NODES).filter(|other| *other != n);
        let others: Vec<_> = others.map(|n| (member(n), MemberState::Alive)).collect();
        node.contact(Time(0), &others);
        drain(&mut node);
        node.dissemination.clear();
        node
    }

    /// Delivers the messages that the nodes have queued. Returns how many copies each node received by tree broadcast.
    fn deliver(nodes: &mut [Membership]) -> Vec<usize> {
        let mut copies = alloc::vec![0; nodes.len()];
        while let Some(from) = nodes.iter().position(|node| !node.outgoing.is_empty()) {
            let src = *nodes[from].me();
            for Outgoing { to, frame, acked, .. } in drain(&mut nodes[from]) {
                let to = usize::from(to.id.0[0]);
                copies[to] += usize::from(acked);
                nodes[to].handle_frame(NOW, src.id, src.generation, &frame);
            }
        }
        copies
    }

    #[test]
    fn a_broadcast_membership_update_reaches_every_node_immediately_and_exactly_once() {
        let mut nodes: Vec<Membership> = (0..NODES).map(settled).collect();
        nodes[7].mark_suspect(NOW, member(50).id);
        let copies = deliver(&mut nodes);
        // The suspected node immediately broadcasts a refutation. Every node other than the accuser and the suspect
        // therefore receives two updates: the suspicion and the refutation.
        let of = |n: usize| copies[n];
        assert!((0..NODES).filter(|n| ![7, 50].contains(n)).all(|n| of(n) == 2));
        assert_eq!((of(7), of(50)), (1, 0), "nothing is repeated to a suspect");
        for node in nodes.iter().filter(|node| node.me().id != member(50).id) {
            let known = node.view.get(member(50).id).unwrap();
            assert_eq!((known.state, known.incarnation), (MemberState::Alive, 1));
        }
    }

    #[test]
    fn an_update_already_received_by_gossip_is_still_forwarded_once_down_the_broadcast_tree() {
        let (me, src, last) = (member(1), member(0), member(2));
        let mut node = settled(1);
        node.expect_leave(member(9).id, member(9).generation);
        let down = [testing::update_of(member(9), LEAVE_INCARNATION, 2)];
        let mut tell = |kind| {
            let frame = testing::message(src, me, kind, &down);
            node.handle_frame(NOW, src.id, src.generation, &frame);
            let sent = drain(&mut node).into_iter();
            sent.map(|sent| (sent.to, sent.acked)).collect::<Vec<_>>()
        };
        let (gossip, relay) = (8, 11);
        assert_eq!(tell(gossip), []);
        assert_eq!(tell(relay), [(last, true)]);
        assert_eq!(tell(relay), [], "it was repeated because the ack was lost");
    }

    #[test]
    fn a_burst_of_membership_updates_is_gossiped_in_one_frame_instead_of_broadcast_singly() {
        let mut node = settled(0);
        for n in 1..=MAX_PENDING_FOR_TREE {
            node.mark_suspect(NOW, member(n).id);
            assert!(drain(&mut node).iter().any(|sent| sent.acked));
        }
        node.mark_suspect(NOW, member(MAX_PENDING_FOR_TREE + 1).id);
        assert!(!drain(&mut node).iter().any(|sent| sent.acked));
        node.gossip(NOW);
        let round = drain(&mut node);
        assert_eq!(round.len(), Config::lan().gossip_fanout);
        let said = codec::decode(&round[0].frame, member(0).id, Generation(1), &round[0].to);
        assert_eq!(said.unwrap().updates.len(), MAX_PENDING_FOR_TREE + 1);
    }
}
