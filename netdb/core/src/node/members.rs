//! Members joining, failing, restarting and leaving, and the effect on their rows.

use alloc::{collections::BTreeSet, string::ToString, sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    gossip::{Member, MemberEvent, MemberState as Seen},
    identity::{Name, NodeId},
    time::Now,
};

use super::{
    MemberState, Node, NodeEvent, Output, io::CLUSTER_NETWORK, start::HOUSEKEEPING, timers::Timer,
};
use crate::{
    entry::{Entry, Lifetime, Writer},
    presence::{Presence, Transition},
    records::{self, AttachmentRecord, NodeRecord, NodeStatus},
    replica::Change,
    view::DeleteReason,
};

/// A record younger than this proves that its node is alive, even if the gossip has not met it yet.
const RECORD_IS_NEWS: u64 = 10_000_000;

/// A node that was failed for this long and returns under the same generation was in another partition.
const APART: Duration = Duration::from_millis(500);

/// How long the list of peers may change before it is saved.
pub(super) const PEERS_SETTLE: Duration = Duration::from_secs(1);
/// With fewer peers than this on disk, a new one is saved at once.
const FEW_PEERS: usize = 16;

impl Node {
    pub(super) fn member_event(&mut self, now: Now, event: MemberEvent) {
        match event {
            MemberEvent::Up(member) | MemberEvent::Trusted(member) => {
                self.member_seen(now, member, Seen::Alive);
            }
            MemberEvent::Renewed { old, new } => {
                self.member_seen(now, new, Seen::Alive);
                if old.addr != new.addr {
                    self.member_moved(now, new.id);
                }
            }
            MemberEvent::Suspected(member) => self.member_seen(now, member, Seen::Suspect),
            MemberEvent::Down(member) => {
                self.outputs.push_back(Output::Disconnect { peer: member.id });
                self.member_seen(now, member, Seen::Down);
            }
            MemberEvent::AddressConflict { address, one, other } => {
                self.check_claim_later(now, address.to_string(), [one, other]);
            }
            MemberEvent::GenerationSeen(generation) => self.take_generation_above(now, generation),
            MemberEvent::Elsewhere(addr) => self.suspect_duplicate(now, addr),
        }
    }

    fn member_seen(&mut self, now: Now, member: Member, seen: Seen) {
        if seen != Seen::Down {
            self.forget_unproven(now, member.id);
        }
        let known = self.presences.get(member.id);
        // After a partition, updates from the other side can make nodes of this one look failed for a
        // moment.
        let was_apart = known.is_some_and(|known| {
            known.failed_for(now.mono) >= APART && known.member.generation == member.generation
        });
        let transition = self.presences.seen(now.mono, member, seen);
        self.mark_changed(member.id);
        if seen == Seen::Alive {
            self.expect_purged_rows(now, member);
        }
        self.transition(now, transition);
        if was_apart && seen == Seen::Alive {
            self.compare_returned(now, member.id);
        }
    }

    /// Handles a node that returns under a generation whose rows were purged: they count as new. Its
    /// record in the cluster network is one of them, so that writer can't wait for the record.
    fn expect_purged_rows(&mut self, now: Now, member: Member) {
        let Member { id: node, generation, .. } = member;
        let writer = Writer { node, lifetime: Lifetime::Owner, generation, attachment: 1 };
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in names {
            let current = match name.as_str() {
                CLUSTER_NETWORK => Some(writer),
                _ => self.current_stream(&name, node).map(|(current, _)| current),
            };
            if let Some(current) = current.filter(|c| c.generation == generation) {
                self.expect_writer(now, &name, &current);
            }
        }
    }

    /// Applies a node's new state to its rows in all networks.
    pub(super) fn transition(&mut self, now: Now, transition: Option<Transition>) {
        let Some(Transition { node, before, after }) = transition else { return };
        self.mark_changed(node);
        let reason = match after {
            MemberState::Left => DeleteReason::OwnerLeft,
            _ => DeleteReason::OwnerFailed,
        };
        // The rows of an unknown node are treated as those of a failed one.
        let before = before.unwrap_or(MemberState::Failed).as_owner();
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in &names {
            let attached = self.takes_part(name, node);
            if attached {
                self.show_owner(name, node, before, after.as_owner(), reason);
            }
            if attached && after == MemberState::Alive {
                self.audit_returned(now, name, node);
                self.expect_replacement(now, name, node);
            }
        }
        if after == MemberState::Left && node != self.id {
            self.drop_everywhere(now, node, reason);
        }
        if after == MemberState::Alive {
            self.versions.follows(node);
        }
        if after == MemberState::Restarting
            && let Some(at) = self.presences.next_hold()
        {
            self.timers.set(at, Timer::Hold);
        }
        if matches!(after, MemberState::Alive | MemberState::Failed | MemberState::Left) {
            self.timers.set(now.mono, Timer::Keys);
            // After a crash, a peer that is not on disk isn't counted. In a small cluster that changes the majority.
            let is_urgent = self.saved_peers.len() < FEW_PEERS && self.saved_peer(node).is_none();
            let settle = if is_urgent { Duration::ZERO } else { PEERS_SETTLE };
            self.timers.set(now.mono + settle, Timer::Peers);
        }
        if matches!(after, MemberState::Failed | MemberState::Left) {
            self.fail_requests(node);
        }
        self.emit(NodeEvent::Member { node, state: after });
    }

    /// Drops all `Owner` rows of a node, in the cluster network last, since its rows there say where it
    /// is attached.
    pub(super) fn drop_everywhere(&mut self, now: Now, node: NodeId, reason: DeleteReason) {
        let (cluster, others): (Vec<_>, Vec<_>) =
            self.networks.keys().cloned().partition(|name| name.as_str() == CLUSTER_NETWORK);
        for name in others.iter().chain(&cluster) {
            self.drop_rows(now, name, node, None, reason);
        }
    }

    pub(super) fn holds_due(&mut self, now: Now) {
        for transition in self.presences.expire_holds(now.mono) {
            self.transition(now, Some(transition));
        }
        if let Some(at) = self.presences.next_hold() {
            self.timers.set(at, Timer::Hold);
        }
    }

    /// Acts on a changed row of the cluster network, if it is one of the node's own records.
    pub(super) fn record_changed(&mut self, now: Now, change: &Change) {
        let Some(entry) = change.entry() else { return };
        match &*entry.row.table {
            records::NODES => self.node_record_changed(now, entry),
            records::ATTACHMENTS => self.attachment_changed(now, change),
            records::ADMITTED => {
                if let Some(node) = self.admission_changed(now, change) {
                    self.mark_changed(node);
                }
                self.timers.set(now.mono, Timer::Keys);
            }
            records::ABSENT => self.absence_changed(now, change),
            records::LEAVES => self.leave_changed(now, change),
            records::PROTOCOL => self.protocol_changed(now),
            records::KEYS | records::SEALED_KEYS => self.timers.set(now.mono, Timer::Keys),
            records::VERSIONS => self.compare_evictions(now, entry),
            records::ADDRESSES => self.further_changed(change),
            _ => {}
        }
    }

    fn node_record_changed(&mut self, now: Now, entry: &Arc<Entry>) {
        let record = entry.value.as_ref().and_then(|value| records::decode(value).ok());
        let Some(record): Option<NodeRecord> = record else { return };
        let Writer { node, generation, .. } = entry.dot.writer;
        if (record.member.id, record.member.generation) != (node, generation) {
            self.stats.malformed += 1;
            return;
        }
        if !self.signing.unproven.contains(&node) {
            self.contact_from_record(now, entry, &record);
            if matches!(record.status, NodeStatus::Left | NodeStatus::ShuttingDown) {
                self.gossip.expect_leave(node, generation);
            }
        }
        self.notice_name(now, &record);
        // The restart was announced that long ago already.
        let age = self.cluster_time(now).0.saturating_sub(entry.at);
        let hold = self.config.restart_hold.saturating_sub(Duration::from_micros(age));
        let transition = self.presences.said(now.mono, hold, generation, record);
        self.mark_changed(node);
        self.transition(now, transition);
        let cluster = Arc::clone(&self.cluster_name);
        self.expect_replacement(now, &cluster, node);
        self.timers.set(now.mono, Timer::Keys);
    }

    /// Handles a record that arrives before the gossip's news of its node. A fresh record of an unknown
    /// generation is enough to contact the node at once.
    fn contact_from_record(&mut self, now: Now, entry: &Entry, record: &NodeRecord) {
        let fresh = self.cluster_time(now).0.saturating_sub(entry.at) < RECORD_IS_NEWS;
        let known = self.gossip.member(record.member.id).map(|(member, seen)| (*member, seen));
        if let Some((member, seen)) = known {
            self.member_seen(now, member, seen);
        }
        let newer = known.is_none_or(|(member, _)| record.member.generation > member.generation);
        if fresh && newer && record.status == NodeStatus::Active && record.member.id != self.id {
            self.gossip.contact(now, &[(record.member, Seen::Alive)]);
            self.drain_gossip(now);
        }
    }

    fn notice_name(&mut self, now: Now, record: &NodeRecord) {
        let id = record.member.id;
        if self.presences.record(id).is_some_and(|known| known.name == record.name) {
            return;
        }
        let is_up = |node: NodeId| self.presences.get(node).is_some_and(Presence::is_up);
        let other = self.presences.named(&record.name).find(|node| *node != id && is_up(*node));
        if let Some(other) = other {
            let claimed = record.name.to_string();
            self.check_claim_later(now, claimed, [id.min(other), id.max(other)]);
        }
    }

    pub(super) fn attachment_changed(&mut self, now: Now, change: &Change) {
        let Some(entry) = change.entry() else { return };
        let node = entry.dot.writer.node;
        let text = core::str::from_utf8(&entry.row.key).ok();
        let Some(name) = text.and_then(|text| Name::new(text).ok()) else { return };
        let record = change.new.as_ref().and_then(|new| new.value.as_ref());
        let record: Option<AttachmentRecord> = record.and_then(|v| records::decode(v).ok());
        self.forget_targets(&name);
        self.mark_changed(node);
        if let Some(AttachmentRecord { attachment, .. }) = record {
            let (lifetime, generation) = (Lifetime::Owner, entry.dot.writer.generation);
            self.drop_left_behind(now, &name, Writer { node, lifetime, generation, attachment });
        }
        let before = self.node_state(&name, node);
        let nodes = self.attachments.entry(name.clone()).or_default();
        match record {
            Some(record) => nodes.insert(node, (entry.dot.writer.generation, record)),
            None => nodes.remove(&node),
        };
        if nodes.is_empty() {
            self.attachments.remove(&name);
        }
        let Some(name) = self.networks.get(&name).map(|network| Arc::clone(&network.name)) else {
            return;
        };
        if node == self.id {
            return;
        }
        if let Some((current, _)) = self.current_stream(&name, node) {
            self.expect_writer(now, &name, &current);
        }
        let after = self.node_state(&name, node);
        self.show_owner(&name, node, before, after, DeleteReason::Detached);
        match record {
            None => self.drop_detached(now, &name, &entry.dot.writer),
            Some(_) => self.expect_replacement(now, &name, node),
        }
        // The node may have written before it knew about this one.
        self.compare_soon(now, &name);
    }

    /// Exchanges a writer again whose node was thought to be gone. If its rows were dropped (it had
    /// failed for long, or its attachment was unknown for a while), they count as new.
    fn expect_writer(&mut self, now: Now, name: &Name, current: &Writer) {
        let Some(network) = self.networks.get_mut(name) else { return };
        let digest = network.replica.digest_mut();
        let dropped = digest.is_abandoned(current);
        digest.revive(current);
        if dropped {
            self.compare_soon(now, name);
        }
    }

    /// Drops rows of a node's `Owner` writers before `keep`, or all of them.
    fn drop_rows(
        &mut self,
        now: Now,
        name: &Arc<Name>,
        node: NodeId,
        keep: Option<Writer>,
        reason: DeleteReason,
    ) {
        let Some(network) = self.networks.get_mut(name) else { return };
        if let Some(keep) = keep {
            network.replaced.insert(node, keep);
        }
        network.replacing.remove(&node);
        let stale = |writer: &Writer| keep.is_none_or(|keep| *writer < keep);
        self.drop_streams(now, name, node, stale, reason);
    }

    /// Drops the rows of those `Owner` writers of a node that are `stale`.
    pub(super) fn drop_streams(
        &mut self,
        now: Now,
        name: &Arc<Name>,
        node: NodeId,
        stale: impl Fn(&Writer) -> bool,
        reason: DeleteReason,
    ) {
        let Some(network) = self.networks.get_mut(name) else { return };
        for change in network.replica.drop_owner(node, stale) {
            self.row_changed(now, name, &change, reason);
        }
    }

    /// Drops a node's rows in a network after its attachment ended, up to the generation that ended.
    /// Rows of a later generation stay, hidden, until its own attachment is known: a tombstone among
    /// them may be all that keeps a late row from returning.
    fn drop_detached(&mut self, now: Now, name: &Arc<Name>, ended: &Writer) {
        let Some(network) = self.networks.get_mut(name) else { return };
        network.replacing.remove(&ended.node);
        let over = |writer: &Writer| writer.generation <= ended.generation;
        self.drop_streams(now, name, ended.node, over, DeleteReason::Detached);
    }

    /// Whether a node left the network and returned since it used this writer.
    fn is_left_behind(&self, name: &Name, writer: &Writer) -> bool {
        let attachment = self.attachment_of(name, writer.node);
        attachment.is_some_and(|(generation, AttachmentRecord { attachment, .. })| {
            writer.is_left_behind_by(&Writer { generation, attachment, ..*writer })
        })
    }

    /// Whether a writer's rows no longer count, because its node has a later one.
    pub(super) fn is_outdated(&self, name: &Name, writer: &Writer) -> bool {
        let replaced = || self.networks.get(name).is_some_and(|n| n.is_replaced(writer));
        writer.lifetime == Lifetime::Owner && (replaced() || self.is_left_behind(name, writer))
    }

    /// Whether missing writes of a writer are worth fetching from a peer now.
    pub(super) fn is_wanted(&self, now: Now, name: &Name, writer: &Writer) -> bool {
        let refused = || self.networks.get(name).is_some_and(|n| n.refuses(now.mono, writer));
        self.is_believable(now, writer.generation)
            && !self.is_outdated(name, writer)
            && self.may_write(writer)
            && !refused()
    }

    /// Drops rows from before a node left a network, which may have arrived late. Only rows of the same
    /// attachment wait for their replacement.
    fn drop_left_behind(&mut self, now: Now, name: &Name, current: Writer) {
        let Some(network) = self.networks.get(name) else { return };
        let name = Arc::clone(&network.name);
        let stale = |writer: &Writer| writer.is_left_behind_by(&current);
        self.drop_streams(now, &name, current.node, stale, DeleteReason::Detached);
    }

    /// If a node still has rows of an older generation, schedules their removal for when its new set is
    /// complete, or after a timeout.
    pub(super) fn expect_replacement(&mut self, now: Now, name: &Arc<Name>, node: NodeId) {
        if self.check_replacement(now, name, node) {
            return;
        }
        let Some((current, _)) = self.current_stream(name, node) else { return };
        let Some(network) = self.networks.get_mut(name) else { return };
        let oldest = network.replica.owned_by(node).next().map(|e| e.dot.writer);
        if oldest.is_some_and(|oldest| oldest < current) {
            let until = now.mono + self.config.replace_after;
            let until = *network.replacing.entry(node).or_insert(until);
            self.timers.set(until, Timer::Replace(Arc::clone(name)));
        }
    }

    /// Handles that this node is attached again after a restart. If its owner does not mark the set as
    /// complete in time, the node does: otherwise a peer that has not seen this generation yet could
    /// bring back rows that another one dropped.
    pub(super) fn expect_own_replacement(&mut self, now: Now, name: &Arc<Name>) {
        let until = now.mono + self.config.replace_after;
        if let Some(network) = self.networks.get_mut(name) {
            network.replacing.insert(self.id, until);
            self.timers.set(until, Timer::Replace(Arc::clone(name)));
        }
    }

    /// Drops a node's older rows if its new set is complete and has arrived. True if nothing is left to
    /// wait for.
    pub(super) fn check_replacement(&mut self, now: Now, name: &Name, node: NodeId) -> bool {
        let Some((current, complete)) = self.current_stream(name, node) else { return true };
        let Some(network) = self.networks.get(name) else { return true };
        let name = Arc::clone(&network.name);
        if network.replaced.get(&node).is_some_and(|kept| *kept >= current) {
            return true;
        }
        let reached = network.replica.digest().contiguous(&current);
        match complete {
            Some(sequence) if reached >= sequence && !network.audits.contains_key(&current) => {
                self.drop_rows(now, &name, node, Some(current), DeleteReason::Deleted);
                true
            }
            _ => false,
        }
    }

    pub(super) fn replace_due(&mut self, now: Now, name: &Arc<Name>) {
        let Some(network) = self.networks.get(name) else { return };
        let due: Vec<NodeId> =
            network.replacing.iter().filter(|(_, at)| **at <= now.mono).map(|(n, _)| *n).collect();
        if let Some(at) = network.replacing.values().filter(|at| **at > now.mono).min() {
            self.timers.set(*at, Timer::Replace(Arc::clone(name)));
        }
        for node in due {
            if node != self.id && !self.presences.get(node).is_some_and(Presence::is_up) {
                // Keep the rows of a failed node. After its return, its new set gets the full time
                // again.
                if let Some(network) = self.networks.get_mut(name) {
                    network.replacing.remove(&node);
                }
                continue;
            }
            match self.current_stream(name, node) {
                Some((_, None)) if node == self.id => self.set_complete(now, name),
                Some((keep, None)) => {
                    self.drop_rows(now, name, node, Some(keep), DeleteReason::Deleted);
                }
                // Its new set is complete there, and the next comparison fetches the missing rows.
                Some((_, Some(_))) => {
                    if let Some(network) = self.networks.get_mut(name) {
                        network.replacing.remove(&node);
                    }
                    self.expect_replacement(now, name, node);
                }
                None => {}
            }
        }
    }

    pub(super) fn housekeeping_due(&mut self, now: Now) {
        self.timers.set(now.mono + HOUSEKEEPING, Timer::Housekeeping);
        self.gossip.review_routes(now);
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for node in self.presences.long_gone(now.mono, self.config.purge_failed_after) {
            self.purge_presence(now, node);
        }
        self.clear_after_leaves(now);
        self.drop_strangers(now);
        for name in &names {
            self.retire_writers(name);
        }
        self.save_peers();
        self.call_long_absent(now);
        self.review_lease(now);
        self.review_absences(now);
        self.review_retired(now);
    }

    /// Drops all that is kept in memory for the return of a node that is down.
    pub(super) fn purge_presence(&mut self, now: Now, node: NodeId) {
        self.drop_everywhere(now, node, DeleteReason::OwnerLeft);
        self.presences.forget(node);
        self.signing.unproven.remove(&node);
        self.versions.follows(node);
        self.mark_changed(node);
        for network in self.networks.values_mut() {
            network.replaced.remove(&node);
        }
    }

    /// Notes a change of a node that may allow its writers to be retired.
    pub(super) fn mark_changed(&mut self, node: NodeId) {
        for network in self.networks.values_mut() {
            network.replica.digest_mut().mark_changed(node);
        }
    }

    /// Retires writers that are finished and hold no rows any more. Looks only at nodes with changes:
    /// for all others the result is the same as last time.
    pub(super) fn retire_writers(&mut self, name: &Arc<Name>) {
        let Some(network) = self.networks.get_mut(name) else { return };
        let mut changed = BTreeSet::new();
        if network.replica.digest().has_changed_nodes() {
            changed = network.replica.digest_mut().take_changed();
        }
        let Some(network) = self.networks.get(name) else { return };
        let digest = network.replica.digest();
        let writers = changed.iter().flat_map(|node| digest.writers_of(*node));
        let is_finished = |writer: &&Writer| self.is_finished(name, writer);
        let finished: Vec<Writer> =
            writers.map(|(writer, _)| writer).filter(is_finished).copied().collect();
        debug_assert!(
            digest.writers().map(|(writer, _)| writer).filter(is_finished).all(|writer| {
                changed.contains(&writer.node) || !network.replica.owns_nothing(writer)
            }),
            "a writer was finished by something that changed nobody"
        );
        if let Some(network) = self.networks.get_mut(name).filter(|_| !finished.is_empty()) {
            let done = network.replica.retire_finished(&finished).into_iter();
            let shared = done.filter(|writer| writer.lifetime == Lifetime::Cluster);
            self.unsaved.extend(shared.map(|writer| (Arc::clone(name), writer)));
        }
    }

    /// Whether a writer will write nothing more: its generation is over, its node is not admitted (any
    /// more), or it is an `Owner` writer of a node that is not present with it.
    pub(super) fn is_finished(&self, name: &Name, writer: &Writer) -> bool {
        if !self.admitted.contains(&writer.node) {
            return true;
        }
        let Some(presence) = self.presences.get(writer.node) else {
            return writer.lifetime == Lifetime::Owner;
        };
        let is_current = || {
            let stream = self.current_stream(name, writer.node);
            presence.is_up() && stream.is_some_and(|(stream, _)| *writer >= stream)
        };
        writer.generation < presence.member.generation
            || (writer.lifetime == Lifetime::Owner && !is_current())
    }
}
