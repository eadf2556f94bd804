//! Generations: publishing this node's records under the current one, and taking a new one when peers
//! have writes in its name that it never made.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    gossip::Member,
    identity::{Generation, Name},
    time::Now,
};

use super::{Node, NodeEvent, Phase, io::CLUSTER_NETWORK, timers::Timer};
use crate::{
    entry::{Dot, Lifetime, Writer},
    records::{self, AttachmentRecord, NodeRecord, NodeStatus},
};

/// The least time between two new generations: a lasting reason will be seen again.
const REBIRTH_GAP: Duration = Duration::from_secs(5);

impl Node {
    /// Publishes this node's attachments and record, and marks the set as complete.
    pub(super) fn publish_everything(&mut self, now: Now) {
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in names.iter().filter(|name| name.as_str() != CLUSTER_NETWORK) {
            self.publish_attachment(now, name);
            self.expect_own_replacement(now, name);
        }
        // Before the record that marks the set as complete.
        self.publish_version(now);
        self.publish_further(now);
        self.publish_lease(now);
        self.publish_self(now, NodeStatus::Active);
        for name in names {
            self.timers.set(now.mono, Timer::Compare(Arc::clone(&name)));
            self.expect_replacement(now, &name, self.id);
        }
    }

    /// Writes this node's own record, if it changed.
    pub(super) fn publish_self(&mut self, now: Now, status: NodeStatus) {
        let Some(cluster) = self.networks.get_mut(&*self.cluster_name) else { return };
        let next = cluster.written(Lifetime::Owner) + 1;
        let complete = *cluster.complete.get_or_insert(next);
        let keyring = self.gossip.keyring();
        let record = NodeRecord {
            name: self.name.clone(),
            member: *self.gossip.me(),
            status,
            complete,
            keys: keyring.iter().map(netdb_gossip_core::keyring::Key::id).collect(),
            primary: keyring.primary().id(),
        };
        let known = self.presences.get(self.id).and_then(|p| p.record.as_ref());
        let generation = record.member.generation;
        if known.is_some_and(|(g, known)| *g == generation && *known == record) {
            return;
        }
        self.write_record(now, records::NODES, records::SELF_KEY, Some(records::encode(&record)));
    }

    /// Writes the record of this node's attachment to a network.
    pub(super) fn publish_attachment(&mut self, now: Now, name: &Name) {
        let Some(network) = self.networks.get(name) else { return };
        let record =
            AttachmentRecord { attachment: network.attachment, complete: network.complete };
        let value = records::encode(&record);
        self.write_record(now, records::ATTACHMENTS, name.as_str().as_bytes(), Some(value));
    }

    /// Marks this node's `Owner` rows in a network as complete: older rows that were not written again
    /// leave every view.
    ///
    /// # Errors
    /// The node is not attached to the network, or is starting.
    pub fn mark_complete(&mut self, now: Now, name: &Name) -> Result<(), super::AttachError> {
        if self.is_starting() {
            return Err(super::AttachError::Starting);
        }
        if name.as_str() == CLUSTER_NETWORK || !self.networks.contains_key(name) {
            return Err(super::AttachError::NotAttached(name.clone()));
        }
        self.set_complete(now, name);
        Ok(())
    }

    pub(super) fn set_complete(&mut self, now: Now, name: &Name) {
        let Some(network) = self.networks.get_mut(name) else { return };
        if network.complete.is_none() {
            network.complete = Some(network.written(Lifetime::Owner));
            self.publish_attachment(now, name);
            self.check_replacement(now, name, self.id);
        }
    }

    /// Handles a dot of this node that a peer has. If this node never made it, an older copy of its
    /// disk was restored, or its disk was copied: a new generation keeps the two histories apart.
    pub(super) fn notice_own(&mut self, now: Now, name: &Name, dot: &Dot) {
        let Some(network) = self.networks.get(name) else { return };
        let mine = network.writer(self.id, self.gossip.me().generation, dot.writer.lifetime);
        let foreign = dot.writer > mine
            || (dot.writer == mine && dot.sequence > network.written(dot.writer.lifetime));
        if dot.writer.node == self.id && foreign {
            self.take_generation_above(now, dot.writer.generation);
        }
    }

    /// Whether this generation is possible. One that was forged near the end of the range would leave
    /// no room for later ones.
    pub(super) fn is_believable(&self, now: Now, generation: Generation) -> bool {
        generation <= Generation::highest_at(self.cluster_time(now))
    }

    /// Continues under a generation above `seen`, once that is on disk.
    pub(super) fn take_generation_above(&mut self, now: Now, seen: Generation) {
        if !self.is_believable(now, seen) || self.is_aside_of(seen) {
            return;
        }
        if let Some(last) = self.reborn_at.filter(|last| now.mono < *last + REBIRTH_GAP) {
            // Peers report each generation only once.
            self.timers.set(last + REBIRTH_GAP, Timer::Generation);
            return;
        }
        if self.phase != Phase::Running {
            return;
        }
        self.reborn_at = Some(now.mono);
        // The tables may be as outdated as the generation was.
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in &names {
            self.mark_behind(name);
        }
        let above = seen.0.max(self.gossip.me().generation.0).saturating_add(1);
        let generation = Generation(above);
        self.disk.put_generation(generation);
        self.phase = Phase::Reborn { commit: self.disk.next_commit(), generation };
    }

    /// Takes the new generation that had to wait for the [`REBIRTH_GAP`].
    pub(super) fn generation_due(&mut self, now: Now) {
        let seen = self.duplicates.surpass;
        if seen >= self.gossip.me().generation {
            self.take_generation_above(now, seen);
        }
    }

    /// The new generation is on disk: publishes all rows of this node again under it.
    pub(super) fn resume_as(&mut self, now: Now, generation: Generation) {
        self.phase = Phase::Running;
        self.sign_waiting();
        let former = self.gossip.me().generation;
        self.gossip.renew(now, generation);
        self.drain_gossip(now);
        let me: Member = *self.gossip.me();
        let alive = netdb_gossip_core::gossip::MemberState::Alive;
        self.presences.seen(now.mono, me, alive);
        self.mark_changed(self.id);
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in &names {
            let mut own = self.own_rows(name, former);
            // The node's own records are published separately.
            own.retain(|e| e.row.lifetime == Lifetime::Cluster || name.as_str() != CLUSTER_NETWORK);
            let Some(network) = self.networks.get_mut(&**name) else { continue };
            let was_complete = network.complete.is_some() && name.as_str() != CLUSTER_NETWORK;
            network.restart_streams();
            self.write_again(now, name, own);
            let network = self.networks.get_mut(&**name).filter(|_| was_complete);
            if let Some(network) = network {
                network.complete = Some(network.written(Lifetime::Owner));
            }
        }
        self.publish_everything(now);
        for name in &names {
            self.check_replacement(now, name, self.id);
        }
        self.emit(NodeEvent::Reborn(generation));
    }

    /// A node's current `Owner` writer in a network, according to the cluster network, and the sequence
    /// from which its set of rows is complete.
    pub(super) fn current_stream(
        &self,
        name: &Name,
        node: netdb_gossip_core::identity::NodeId,
    ) -> Option<(Writer, Option<u64>)> {
        let presence = self.presences.get(node)?;
        let lifetime = Lifetime::Owner;
        if name.as_str() == CLUSTER_NETWORK {
            let (generation, record) = presence.record.as_ref()?;
            let writer = Writer { node, lifetime, generation: *generation, attachment: 1 };
            return Some((writer, Some(record.complete)));
        }
        let (generation, record) = self.attachment_of(name, node)?;
        let writer = Writer { node, lifetime, generation, attachment: record.attachment };
        Some((writer, record.complete))
    }
}
