//! What only simulations need. Thousands of nodes start as a settled cluster: the owner tells one node the
//! members and their writes, and the others adopt that state. And a member can be made to lie.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    gossip::{Member, MemberState as Seen},
    identity::{Name, NodeId},
    time::Now,
};

use super::{MemberState, Node, Phase, timers::Timer};
use crate::{
    digest::Progress,
    entry::{Dot, Entry, Lifetime, Writer},
    wire::Message,
};

impl Node {
    /// Writes any row of the node's own tables, as a member with a changed program could.
    pub fn write_own_table(&mut self, now: Now, table: &str, key: &[u8], value: Option<Vec<u8>>) {
        self.write_record(now, table, key, value);
    }

    /// Says this to another node, whether it is true or not.
    pub fn say(&mut self, now: Now, to: NodeId, message: &Message) {
        self.send(now, to, message);
    }

    /// Signs any write with this node's key, whether it is its own or not.
    pub fn sign_for(&self, network: &Name, entry: &Arc<Entry>) {
        self.manifest_for(
            network,
            (entry.dot.writer, entry.dot.sequence),
            core::slice::from_ref(entry),
            None,
        );
    }

    /// Forgets these writes and holds those, known or not, as a member that lies about its copy. Watchers are not told.
    pub fn falsify(&mut self, now: Now, network: &Name, hidden: &[Dot], shown: &[Arc<Entry>]) {
        let Some(network) = self.networks.get_mut(network) else { return };
        for dot in hidden {
            network.replica.remove(dot);
        }
        for entry in shown {
            network.replica.swap(now.mono, Arc::clone(entry), Duration::ZERO);
        }
    }

    /// Adds these live members, and these writes of a network, as if peers had sent them. `received`
    /// gives the contiguous sequence of each writer (see [`Node::received`]). Nothing is forwarded,
    /// since all others are assumed to have the same. The writes are shared, not copied.
    ///
    /// Does nothing while the node is starting, or if it is not attached to the network.
    pub fn learn(
        &mut self,
        now: Now,
        members: &[Member],
        network: &Name,
        writes: &[Arc<Entry>],
        received: &[(Writer, u64)],
    ) {
        let known = self.networks.get(network).map(|network| Arc::clone(&network.name));
        let Some(name) = known.filter(|_| !self.is_starting()) else { return };
        let others = members.iter().filter(|member| member.id != self.id);
        let others: Vec<_> = others.map(|member| (*member, Seen::Alive)).collect();
        self.gossip.contact(now, &others);
        self.drain_gossip(now);
        for entry in writes {
            if self.handle_row(now, &name, entry, Duration::ZERO) {
                self.expect_replacement(now, &name, entry.dot.writer.node);
            }
        }
        for (writer, sequence) in received.iter().filter(|(writer, _)| writer.node != self.id) {
            if let Some(network) = self.networks.get_mut(&name)
                && network.replica.digest_mut().advance(writer, *sequence)
                && writer.lifetime == Lifetime::Cluster
            {
                self.unsaved.insert((Arc::clone(&name), *writer));
            }
        }
        // Now rather than at the next housekeeping: every node that adopts this state would have to
        // repeat it.
        self.retire_writers(&name);
    }

    /// Adopts what `other` knows of the cluster: members, attachments, and all rows of the cluster
    /// network. Both share this state until either changes it. No event is reported, no peer is told,
    /// and nothing is written to disk.
    ///
    /// Returns false and does nothing while this node is starting, or if `other` does not know it
    /// exactly as it is, with all that it wrote.
    pub fn take_over(&mut self, now: Now, other: &Self) -> bool {
        let name = Arc::clone(&self.cluster_name);
        let (Some(network), Some(known)) =
            (self.networks.get_mut(&name), other.networks.get(&name))
        else {
            return false;
        };
        let (own, theirs) = (network.replica.digest(), known.replica.digest());
        let holds =
            |(writer, own): (&Writer, &Progress)| theirs.contiguous(writer) >= own.contiguous();
        let starting = matches!(self.phase, Phase::Starting { .. });
        let whole = own.writers_of(self.id).all(holds);
        if starting || !whole || !self.gossip.take_over(now, &other.gossip) {
            return false;
        }
        network.replica = known.replica.clone();
        network.replaced = known.replaced.clone();
        self.presences = other.presences.clone();
        self.admitted = other.admitted.clone();
        self.roll = other.roll.clone();
        self.absences.clone_from(&other.absences);
        self.attachments = other.attachments.clone();
        self.saved_peers = other.saved_peers.clone();
        self.follow_version(now, other.protocol_version());
        self.clock.observe(self.cluster_time(now), other.clock.last());
        let names: Vec<_> = self.networks.keys().cloned().collect();
        for name in &names {
            self.forget_targets(name);
            self.compare_soon(now, name);
        }
        self.timers.set(now.mono, Timer::Keys);
        true
    }

    /// Whether this node certainly shows the same view of a network as `other`, because they share all
    /// state behind it. False says nothing: equal states may be separate copies.
    pub fn shares_view(&self, other: &Self, network: &Name) -> bool {
        let replicas = self.networks.get(network).zip(other.networks.get(network));
        // A node always shows its own rows; another one shows them by the owner's state.
        let alive = |node| self.presences.state(node) == MemberState::Alive;
        replicas.is_some_and(|(here, there)| here.replica.is(&there.replica))
            && self.presences.is(&other.presences)
            && self.attachments.is(&other.attachments)
            && alive(self.id)
            && alive(other.id)
    }
}
