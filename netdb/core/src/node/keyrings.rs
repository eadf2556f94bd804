//! Exchanging keyrings on streams, with nodes that missed a rotation.

use alloc::{sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    identity::NodeId,
    keyring::{Key, Keyring},
    packet::SIGNED_SINCE,
    time::{Now, Time},
};

use super::{MemberState, Node, keys::MAX_KEY_AHEAD, timers::Timer};
use crate::{
    records,
    wire::{Batch, BatchBuilder, Include, Message},
};

/// The least time between two requests for a keyring.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// The longest pause between two requests for a key that is announced.
const ASK_EVERY_MAX: Duration = Duration::from_secs(30);
/// How often all live nodes together contact a failed node that lacks the current key.
const CONTACT_EVERY: Duration = Duration::from_secs(2);
/// The longest pause between such attempts of one node.
const CONTACT_EVERY_MAX: Duration = Duration::from_mins(5);
/// The most keyrings exchanged because of packets under unknown keys, within [`UNPROVEN_PERIOD`], that
/// taught neither side anything.
///
/// Anybody can send such a packet in a member's name, and an exchange takes up to a megabyte. Honest
/// packets lead there when one side has missed a rotation, and then the exchange is worth it.
pub(super) const MAX_UNPROVEN: u32 = 8;
/// The time after which such exchanges are forgotten.
const UNPROVEN_PERIOD: Duration = Duration::from_mins(5);
/// How long failed members are called at an unknown address that sent a packet under an unknown key.
const TRY_NEW_ADDRESS: Duration = Duration::from_secs(15);
/// The most bytes of admission rows sent with a keyring.
pub(super) const ADMITTED_BUDGET: usize = 512 * 1024;

/// When this node last asked for keyrings.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    asked_at: Option<Time>,
    /// When this node last contacted failed nodes that lack the current key.
    contacted_at: Option<Time>,
    /// Exchanges because of packets under unknown keys that were of no use so far, and since when.
    pub(super) unproven: (u32, Time),
    /// The last address of no known member from which a packet under an unknown key came, and when.
    unknown_sender: Option<(SocketAddr, Time)>,
    /// Such an address while streams to failed members are opened there, and when that ends.
    new_address: Option<(SocketAddr, Time)>,
}

impl Node {
    /// Handles a packet under an unknown key: either side may have missed a rotation. They exchange
    /// keyrings over a stream, where each proves its identity.
    ///
    /// The packet does not say who sent it. If no member had its address, the sender may be any failed member that has a new
    /// one, so these are called there in turn.
    pub(super) fn unknown_key(&mut self, now: Now, from: SocketAddr) {
        let known = self.last_at(from);
        if known.is_some() {
            self.exchanges.new_address = None;
        } else {
            if !self.gossip.may_contact(from) {
                return;
            }
            self.exchanges.unknown_sender = Some((from, now.mono));
            if self.exchanges.new_address.is_some() || self.failed_members().is_empty() {
                return;
            }
        }
        let (count, since) = self.exchanges.unproven;
        if count == 0 || now.mono >= since + UNPROVEN_PERIOD {
            self.exchanges.unproven = (0, now.mono);
        } else if count >= MAX_UNPROVEN {
            self.stats.unproven_ignored += 1;
            return;
        }
        if let Some(node) = known {
            self.exchanges.unproven.0 += u32::from(self.ask_keys(now, node));
        } else {
            self.exchanges.unproven.0 += 1;
            self.exchanges.new_address = Some((from, now.mono + TRY_NEW_ADDRESS));
            self.try_new_address(now);
        }
    }

    /// The members that are down and have run before, including those that were given up.
    fn failed_members(&self) -> Vec<NodeId> {
        let saved = self.saved_peers.iter().map(|peer| peer.id);
        let all = saved.chain(self.absences.records.keys().copied());
        all.filter(|node| self.admits(*node) && self.is_failed(*node)).collect()
    }

    fn is_failed(&self, node: NodeId) -> bool {
        node != self.id && self.presences.state(node) == MemberState::Failed
    }

    /// Calls one of the failed members at the address that is being tried, until its time is over.
    pub(super) fn try_new_address(&mut self, now: Now) {
        self.exchanges.new_address.take_if(|(_, until)| *until <= now.mono);
        if self.exchanges.new_address.is_some() {
            if let Some(node) = self.pick_to_call(&self.failed_members()) {
                self.ask_keys(now, node);
            }
            self.timers.set(now.mono + ASK_EVERY * 2, Timer::Keys);
        }
    }

    /// The address that is being tried for a member.
    pub(super) fn new_address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.exchanges.new_address.filter(|_| self.is_failed(node)).map(|(addr, _)| addr)
    }

    /// The address of a node that seems to belong to this cluster, although this node knows neither it nor its key. It sent
    /// a packet within the last five minutes. Anybody can forge such a packet, so this is only a hint for the user.
    ///
    /// `None` in a cluster with evictions, because evicted nodes send such packets too.
    pub fn unknown_sender(&self, now: Now) -> Option<SocketAddr> {
        let (addr, at) = self.exchanges.unknown_sender.filter(|_| self.evictions.is_empty())?;
        (now.mono < at + UNPROVEN_PERIOD && self.last_at(addr).is_none()).then_some(addr)
    }

    /// Exchanges keyrings with a node, unless that was just done with any.
    pub(super) fn ask_keys(&mut self, now: Now, node: NodeId) -> bool {
        if self.exchanges.asked_at.is_some_and(|at| now.mono < at + ASK_EVERY) {
            return false;
        }
        self.exchanges.asked_at = Some(now.mono);
        self.send_keys(node);
        self.send_on_stream(node, crate::wire::encode(&Message::KeysWanted))
    }

    /// Asks for an announced key that this node has lacked since then; more and more rarely, since it may not exist.
    pub(super) fn ask_anyone(&mut self, now: Now, since: Time) {
        let pause = (now.mono.since(since) / 4).clamp(ASK_EVERY * 2, ASK_EVERY_MAX);
        if let Some(at) =
            self.exchanges.asked_at.filter(|at| *at >= since && now.mono < *at + pause)
        {
            return self.timers.set(at + pause, Timer::Keys);
        }
        let peers: Vec<NodeId> = self.live().filter(|node| *node != self.id).collect();
        if let Some(peer) = self.pick(&peers) {
            self.ask_keys(now, peer);
        }
        self.timers.set(now.mono + pause, Timer::Keys);
    }

    /// Asks stored peers for their keyring if none is alive: they may have rotated it meanwhile.
    pub(super) fn ask_if_isolated(&mut self, now: Now) {
        if self.has_live_peers() {
            return;
        }
        let peers: Vec<NodeId> =
            self.saved_peers.iter().map(|m| m.id).filter(|node| *node != self.id).collect();
        if let Some(peer) = self.pick_to_call(&peers) {
            self.ask_keys(now, peer);
            self.timers.set(now.mono + ASK_EVERY * 4, Timer::Keys);
        }
    }

    /// Sends the keyring to failed nodes that lack the current key: they can't read this node's
    /// announcements, and may be back without a live node to ask. All live nodes together do this about
    /// every two seconds.
    pub(super) fn contact_outdated(&mut self, now: Now) {
        let primary = self.gossip.keyring().primary().id();
        let lacks = |node: &NodeId| {
            self.presences.record(*node).is_none_or(|record| !record.keys.contains(&primary))
        };
        let admitted = |node: &NodeId| self.admitted.contains(node);
        let outdated: Vec<NodeId> =
            self.presences.failed().filter(admitted).filter(lacks).collect();
        if outdated.is_empty() {
            return;
        }
        let live = u32::try_from(self.live().count()).unwrap_or(u32::MAX);
        let every = CONTACT_EVERY.saturating_mul(live).min(CONTACT_EVERY_MAX);
        let at = self.exchanges.contacted_at.map_or(now.mono + every, |called| called + every);
        if now.mono < at {
            self.exchanges.contacted_at.get_or_insert(now.mono);
            self.timers.set(at, Timer::Keys);
            return;
        }
        self.exchanges.contacted_at = Some(now.mono);
        if let Some(node) = self.pick(&outdated) {
            self.ask_keys(now, node);
        }
        self.timers.set(now.mono + every, Timer::Keys);
    }

    /// Sends the keyring to an admitted node, together with the admission rows.
    pub(super) fn send_keys(&mut self, to: NodeId) {
        if !self.admitted.contains(&to) {
            return;
        }
        // Evictions travel ahead of the keys that were made for them: the receiver may hand these on.
        self.tell_evictions(to);
        if self.evictions.estranged.contains(&to) {
            return;
        }
        let keyring = self.gossip.keyring().clone();
        if self.signing.is_upgraded() && !self.is_spoken_by(to, SIGNED_SINCE) {
            // An older release can't read a message with manifests, and has to learn that it is too old.
            let version = self.batch_with_version(BatchBuilder::new(0).including(Include::None));
            let keys = Message::Keys { keyring: keyring.clone(), admitted: version.finish() };
            self.send_on_stream(to, crate::wire::encode(&keys));
        }
        self.sign_waiting();
        let admitted = self.admitted_batch();
        self.send_on_stream(to, crate::wire::encode(&Message::Keys { keyring, admitted }));
    }

    /// The admission rows, as many as fit.
    pub(super) fn admitted_batch(&self) -> Batch {
        let mut batch = self.batch_with_version(BatchBuilder::new(ADMITTED_BUDGET));
        for entry in self.record_rows(records::ADMITTED) {
            if !batch.add(&entry, Duration::ZERO) {
                break;
            }
        }
        batch.finish()
    }

    pub(super) fn handle_keys(
        &mut self,
        now: Now,
        from: NodeId,
        mut keyring: Keyring,
        admitted: Batch,
    ) {
        if self.evictions.estranged.contains(&from) {
            return;
        }
        let cluster = Arc::clone(&self.cluster_name);
        if !self.is_too_young_for(from)
            && let Some(checked) = self.unpack(now, Some(from), &cluster, admitted)
        {
            self.handle_rows(now, from, &cluster, checked.rows);
        }
        let before = self.gossip.keyring().clone();
        let believable = before.highest_epoch().saturating_add(MAX_KEY_AHEAD);
        if keyring.primary().epoch() > believable {
            self.stats.malformed += 1;
            return;
        }
        keyring.forget_above(believable);
        // Above its primary, no honest node removes a key, or holds one that was not announced.
        let announced = self.key_records();
        keyring.forget_newer_unless(|key| announced.iter().any(|(id, _)| *id == key.id()));
        let held = self.gossip.keyring();
        let mut new = keyring.iter().map(Key::id).filter(|id| held.get(*id).is_none());
        if new.any(|id| self.unseal(id).is_some_and(|(_, depth)| depth > self.evictions.depth())) {
            // The evictions that it was made for got lost on the way. They come again, and so does it.
            return;
        }
        self.gossip.keyring_mut().merge(&keyring);
        self.keyring_changed(now, &before);
        self.timers.set(now.mono, Timer::Keys);
        if keyring != before {
            // One side had missed something: the exchange was not in vain.
            self.exchanges.unproven.0 = self.exchanges.unproven.0.saturating_sub(1);
        }
        if *self.gossip.keyring() != before {
            // Writes sealed with a key that this node lacked were lost to it, as in a partition.
            self.compare_returned(now, from);
        }
        if let Some(addr) = self.new_address_of(from) {
            self.gossip.announce_at(from, addr);
        } else if !self.has_live_peers() {
            // The reason for being cut off is gone: contact all stored peers at once.
            self.contact_saved_peers(now);
        } else if self.gossip.member(from).is_none()
            && let Some(peer) = self.last_known(from)
        {
            self.gossip.announce_at(from, peer.addr);
        }
    }
}
