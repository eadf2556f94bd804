//! Comparing networks with peers, and narrowing down the differences.

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, micros},
};

use super::{
    Node,
    io::CLUSTER_NETWORK,
    network::{SETTLE, Schedule, Sync},
    timers::Timer,
};
use crate::{
    config::Config,
    digest::MAX_SEQUENCE,
    entry::{Dot, Writer},
    sync::{self, narrow},
    wire::{self, Compare, Message, Part, PartContent, PullWhat, Reached, Want},
};

/// The most networks in one comparison message; further ones follow in the next.
const MAX_COMPARED: usize = 64;
/// Agreements with peers that are not in sync themselves before this copy counts as in sync.
const MAX_DOUBTS: u32 = 3;

impl Node {
    /// Compares a network that is due, and with the same peer all others that are due soon.
    pub(super) fn compare_due(&mut self, now: Now, name: &Arc<Name>) {
        let Some(network) = self.networks.get(name) else { return };
        if network.schedule.at > now.mono {
            let at = network.schedule.at;
            self.timers.set(at, Timer::Compare(Arc::clone(name)));
            return;
        }
        self.check_alone(now, name);
        let Some(peer) = self.pick_peer(name) else {
            self.reschedule(now, name);
            return;
        };
        self.compare_with(now, name, peer);
    }

    /// Picks a random peer: first those that returned from a partition, then those not compared with
    /// lately, and unsuspected ones if there are any.
    fn pick_peer(&mut self, name: &Name) -> Option<NodeId> {
        let returned = core::mem::take(&mut self.networks.get_mut(name)?.returned);
        if let Some(peer) = self.pick(&returned)
            && self.targets(name).contains(&peer)
        {
            return Some(peer);
        }
        let alive = self.alive_targets(name);
        let peers = if alive.is_empty() { self.targets(name) } else { alive };
        let due = self.networks.get(name)?.compared.due(&peers);
        self.pick(&due)
    }

    /// Compares a network with a peer, together with other networks that are due about now and shared
    /// with it.
    pub(super) fn compare_with(&mut self, now: Now, name: &Arc<Name>, peer: NodeId) {
        let mut names = alloc::vec![Arc::clone(name)];
        let soon = now.mono + self.config.compare_interval / 2;
        for (other, network) in &self.networks {
            let due = network.schedule.at <= soon && self.is_in_sync(network);
            let room = names.len() < MAX_COMPARED;
            if due && other != name && room && self.takes_part(other, peer) {
                names.push(Arc::clone(other));
            }
        }
        for name in &names {
            self.reschedule(now, name);
            self.note_compared(name, peer);
        }
        if self.fetch_all_if_empty(now, name, peer) {
            return;
        }
        let items: Vec<Compare> = names.iter().filter_map(|n| self.compare_item(now, n)).collect();
        self.stats.compares += 1;
        self.send(now, peer, &Message::Compare(items));
    }

    fn compare_item(&self, now: Now, name: &Name) -> Option<Compare> {
        let network = self.networks.get(name)?;
        let replica = &network.replica;
        // A copy that is not in sync yet may lack recent writes too, so they are not left out.
        let settled = self.cluster_time(now).0.saturating_sub(micros(SETTLE));
        let cutoff = if self.is_in_sync(network) { settled } else { u64::MAX };
        let as_of = replica.recent().as_of(cutoff, replica.digest(), replica.hash());
        let (received, held) = (as_of.received, as_of.held);
        Some(Compare { network: name.clone(), cutoff, received, held })
    }

    fn note_compared(&mut self, name: &Name, peer: NodeId) {
        if let Some(network) = self.networks.get_mut(name) {
            network.compared.note(peer);
        }
    }

    fn reschedule(&mut self, now: Now, name: &Name) {
        let (spread, synced) = (self.random_byte(), self.is_synced(name));
        self.plan_compare(name, |schedule, _| schedule.advance(now.mono, synced, spread));
    }

    /// Schedules a comparison after a write, once that has had time to arrive everywhere.
    pub(super) fn compare_written(&mut self, now: Now, name: &Name) {
        self.plan_compare(name, |schedule, config| schedule.written(now.mono, config));
    }

    /// Handles that a node returned without a restart: there was a partition, and the other side has
    /// writes that this one lacks.
    pub(super) fn compare_returned(&mut self, now: Now, node: NodeId) {
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in names {
            if self.takes_part(&name, node) {
                if let Some(network) = self.networks.get_mut(&name) {
                    network.returned.push(node);
                }
                self.plan_compare(&name, |schedule, config| schedule.returned(now.mono, config));
            }
        }
    }

    /// After any other change: compares soon, and again once writes have had time to arrive.
    pub(super) fn compare_soon(&mut self, now: Now, name: &Name) {
        self.plan_compare(name, |schedule, config| schedule.hurry(now.mono, config));
    }

    /// Changes the schedule of a network's next comparison.
    pub(super) fn plan_compare(&mut self, name: &Name, plan: impl FnOnce(&mut Schedule, &Config)) {
        if let Some(network) = self.networks.get_mut(name) {
            plan(&mut network.schedule, &self.config);
            let at = network.schedule.at;
            self.timers.put(at, Timer::Compare(Arc::clone(&network.name)));
        }
    }

    /// Counts a network without peers as in sync, once it is certain that there are none. If peers were
    /// there, or may be attached without this node knowing, that holds only until one of them appears.
    pub(super) fn check_alone(&mut self, now: Now, name: &Name) {
        self.check_new_peers(name);
        let (certain, only) = if name.as_str() == CLUSTER_NETWORK {
            let only = self.saved_peers.is_empty();
            (only || now.mono >= self.boot_until, only)
        } else {
            (self.is_synced(&self.cluster_name), self.is_whole(&self.cluster_name))
        };
        let known = self.is_synced(name) && !only;
        if certain && !known && !self.is_whole(name) && self.targets(name).is_empty() {
            self.set_sync(name, if only { Sync::Whole } else { Sync::Among(Arc::default()) });
        }
    }

    /// Handles that a copy agreed with a peer's. If the peer is not in sync itself, others are asked
    /// too; but if all of them have just started, their common state is all there is.
    pub(super) fn agreed(&mut self, name: &Name, peer_is_whole: bool) {
        if peer_is_whole {
            return self.set_sync(name, Sync::Whole);
        }
        self.check_new_peers(name);
        let Some(network) = self.networks.get_mut(name) else { return };
        network.doubts += 1;
        if network.doubts >= MAX_DOUBTS && network.sync == Sync::Behind {
            // A few nodes that were away together may all have old copies: unless they are most of the
            // cluster, others may have gone on without them.
            let sync = if self.is_most_here() {
                Sync::Whole
            } else {
                let here = self.targets(name);
                Sync::Among(here.iter().copied().filter(|peer| self.is_heard(*peer)).collect())
            };
            self.set_sync(name, sync);
        }
    }

    /// Whether a node has published its record since this one started: at first all are assumed alive.
    pub(super) fn is_heard(&self, node: NodeId) -> bool {
        self.presences.record(node).is_some()
    }

    /// Whether more than half of the voters or of all members are here, this node included.
    fn is_most_here(&self) -> bool {
        let tally = self.tally();
        tally.voters.is_gt() || tally.members.is_gt()
    }

    pub(super) fn handle_compare(&mut self, now: Now, from: NodeId, items: Vec<Compare>) {
        let mut same = Vec::new();
        let mut seen = BTreeSet::new();
        for item in items.into_iter().take(MAX_COMPARED) {
            self.note_compared(&item.network, from);
            if !seen.insert(item.network.clone()) {
                self.stats.malformed += 1;
                continue;
            }
            let Some(network) = self.networks.get(&item.network) else {
                self.send(now, from, &Message::NotAttached(item.network));
                continue;
            };
            let replica = &network.replica;
            let as_of = replica.recent().as_of(item.cutoff, replica.digest(), replica.hash());
            if as_of.received != item.received {
                let items = sync::received_items(replica, item.cutoff);
                let parts = begin(&items, item.received);
                let Compare { network, cutoff, .. } = item;
                self.differs(now, &network);
                self.send(now, from, &Message::Received { network, cutoff, parts });
            } else if as_of.held != item.held {
                let by_content = self.signing.is_on();
                let parts = begin(&sync::contents(replica, by_content), item.held);
                self.differs(now, &item.network);
                self.send_held(now, from, &item.network, (parts, by_content));
            } else {
                self.agrees(now, &item.network);
                let whole = self.is_whole(&item.network);
                same.push((item.network, whole));
            }
        }
        if !same.is_empty() {
            // Sent once: if it is lost, the peer compares again.
            self.send_bytes(now, from, wire::encode(&Message::Same(same)), false);
        }
    }

    /// After a comparison found a difference: compares again soon.
    pub(super) fn differs(&mut self, now: Now, name: &Name) {
        self.stats.differences += 1;
        self.plan_compare(name, |schedule, config| schedule.differs(now.mono, config));
    }

    pub(super) fn handle_same(&mut self, now: Now, from: NodeId, names: &[(Name, bool)]) {
        for (name, whole) in names {
            self.agreed(name, *whole);
            self.agrees(now, name);
            if name.as_str() == CLUSTER_NETWORK {
                self.answer_roll_call(now, from);
            }
        }
    }

    /// After a comparison found no difference, whichever side began it: delays the next one.
    fn agrees(&mut self, now: Now, name: &Name) {
        if self.is_synced(name) {
            self.plan_compare(name, |schedule, config| schedule.relax(now.mono, config));
        }
    }

    pub(super) fn handle_received(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Name,
        cutoff: u64,
        parts: Vec<Part<Reached>>,
    ) {
        let Some(network) = self.networks.get(name) else { return };
        let items = sync::received_items(&network.replica, cutoff);
        let found = narrow::answer(&items, parts);
        self.differs(now, name);
        let silent = found.answer.is_empty();
        if !silent {
            let message = Message::Received { network: name.clone(), cutoff, parts: found.answer };
            self.send(now, from, &message);
        }
        let wants = self.wants(now, name, &found.theirs);
        if !wants.is_empty() {
            self.pull(now, from, name, PullWhat::Ranges(wants));
        } else if silent && !self.expects_repair(now, name, &found.theirs) {
            // Neither side will fetch anything, yet the digests differ: compare the rows as well, in
            // case they differ too.
            self.compare_held(now, from, name);
        }
    }

    /// The ranges that this node lacks of the writers that a peer knows.
    fn wants(&mut self, now: Now, name: &Name, theirs: &[Reached]) -> Vec<Want> {
        // With signatures that is no proof: this node asks for the writes, and gets one.
        let me = Some(self.id).filter(|_| !self.signing.is_on());
        for reached in theirs.iter().filter(|reached| Some(reached.writer.node) == me) {
            self.notice_own(
                now,
                name,
                &Dot { writer: reached.writer, sequence: reached.contiguous },
            );
        }
        self.revive(name, theirs);
        let Some(network) = self.networks.get(name) else { return Vec::new() };
        let digest = network.replica.digest();
        let want = |reached: &Reached| {
            let after = digest.contiguous(&reached.writer);
            let through = reached.contiguous.min(MAX_SEQUENCE);
            let lacking = after < through && self.is_wanted(now, name, &reached.writer);
            lacking.then_some(Want { writer: reached.writer, after, through })
        };
        theirs.iter().filter_map(want).collect()
    }

    /// Whether a difference between the digests will go away by itself: the peer fetches the ranges it
    /// lacks, or this node does once it has room.
    fn expects_repair(&self, now: Now, name: &Name, theirs: &[Reached]) -> bool {
        let Some(network) = self.networks.get(name) else { return false };
        let digest = network.replica.digest();
        let behind = |reached: &Reached| {
            let known = digest.contiguous(&reached.writer);
            known > reached.contiguous && !digest.is_retired(&reached.writer)
        };
        theirs.iter().any(|r| behind(r) || network.refuses(now.mono, &r.writer))
    }

    /// Exchanges writers again that a peer still counts and this node retired too early.
    fn revive(&mut self, name: &Name, theirs: &[Reached]) {
        let Some(network) = self.networks.get(name) else { return };
        if !theirs.iter().any(|r| network.replica.digest().is_retired(&r.writer)) {
            return;
        }
        let theirs = theirs.iter().map(|r| r.writer);
        let early: Vec<Writer> = theirs.filter(|w| !self.is_finished(name, w)).collect();
        if let Some(network) = self.networks.get_mut(name) {
            for writer in &early {
                network.replica.digest_mut().revive(writer);
            }
        }
    }
}

/// The first subranges for a peer whose hash over everything is `theirs`.
fn begin<T: narrow::Item>(items: &[T], theirs: u64) -> Vec<Part<T>> {
    // The hashes as of the cutoff differ, even if the current ones happen to be equal.
    let whole = Part { from: 0, through: u64::MAX, content: PartContent::Hash(theirs) };
    let parts = narrow::answer(items, alloc::vec![whole]).answer;
    if parts.is_empty() { alloc::vec![narrow::whole(items)] } else { parts }
}
