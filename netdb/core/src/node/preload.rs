//! Hooks for simulations: starting thousands of nodes as an already converged cluster, and making a member misbehave.
//!
//! The simulator loads the members and their writes into one node, and the other nodes copy that node's state.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    gossip::{Member, MemberState as Seen},
    identity::{Name, NodeId},
    time::Now,
};

use super::{MemberState, Node, context::cx, env::Phase, timers::Timer};
use crate::{
    digest::Progress,
    entry::{Dot, Entry, Lifetime, Writer},
    wire::Message,
};

impl Node {
    /// Writes any row of an internal table, as a malicious member could.
    pub fn write_own_table(&mut self, now: Now, table: &str, key: &[u8], value: Option<Vec<u8>>) {
        self.write_record(now, table, key, value);
    }

    /// Sends an arbitrary message to another node.
    pub fn say(&mut self, now: Now, to: NodeId, message: &Message) {
        cx!(self).send(now, to, message);
    }

    /// Signs any write with this node's key, whether it is its own or not.
    pub fn sign_for(&self, network: &Name, entry: &Arc<Entry>) {
        self.store.manifest_for(
            &self.env,
            network,
            (entry.dot.writer, entry.dot.sequence),
            core::slice::from_ref(entry),
            None,
        );
    }

    /// Removes the `hidden` writes from a replica and inserts the `shown` ones, as a malicious member could.
    /// Watchers are not notified.
    pub fn falsify(&mut self, now: Now, network: &Name, hidden: &[Dot], shown: &[Arc<Entry>]) {
        let Some(network) = self.store.get_mut(network) else { return };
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
        let known = self.store.get(network).map(|network| Arc::clone(&network.name));
        let Some(name) = known.filter(|_| !self.env.is_starting()) else { return };
        let others = members.iter().filter(|member| member.id != self.env.id);
        let others: Vec<_> = others.map(|member| (*member, Seen::Alive)).collect();
        self.env.gossip.contact(now, &others);
        self.drain_gossip(now);
        for entry in writes {
            if self.handle_row(now, &name, entry, Duration::ZERO) {
                self.expect_replacement(now, &name, entry.dot.writer.node);
            }
        }
        for (writer, sequence) in received.iter().filter(|(writer, _)| writer.node != self.env.id) {
            if let Some(network) = self.store.get_mut(&name)
                && network.replica.digest_mut().advance(writer, *sequence)
                && writer.lifetime == Lifetime::Cluster
            {
                self.store.mark_unsaved(&name, *writer);
            }
        }
        // Retire the writers that have no rows left here, instead of at the next periodic clean-up. Otherwise, every
        // node that copies this state would have to repeat the work.
        self.store.retire_writers(&self.members, &name);
    }

    /// Adopts what `other` knows of the cluster: members, attachments, and all rows of the cluster
    /// network. Both share this state until either changes it. No event is reported, no peer is told,
    /// and nothing is written to disk.
    ///
    /// Returns false and does nothing while this node is starting, or if `other` does not know it
    /// exactly as it is, with all that it wrote.
    pub fn take_over(&mut self, now: Now, other: &Self) -> bool {
        let name = Arc::clone(&self.env.cluster_name);
        let (Some(network), Some(known)) = (self.store.get_mut(&name), other.store.get(&name))
        else {
            return false;
        };
        let (own, theirs) = (network.replica.digest(), known.replica.digest());
        let holds =
            |(writer, own): (&Writer, &Progress)| theirs.contiguous(writer) >= own.contiguous();
        let starting = matches!(self.env.phase, Phase::Starting { .. });
        let whole = own.writers_of(self.env.id).all(holds);
        if starting || !whole || !self.env.gossip.take_over(now, &other.env.gossip) {
            return false;
        }
        network.share_rows(known);
        self.members.share_members(&other.members);
        self.keys.share_leaves(&other.keys);
        self.follow_version(now, other.protocol_version());
        self.store.observe_clock(&self.env, now, &other.store);
        let names = self.store.names();
        for name in &names {
            self.store.forget_targets(name);
            self.repair.compare_soon(&mut self.env, now, name);
        }
        self.env.timers.set(now.mono, Timer::Keys);
        true
    }

    /// Whether this node and `other` share the same copy-on-write state for `network`, and so certainly show the same
    /// rows. A `false` result proves nothing, because separate copies may still be equal.
    pub fn shares_view(&self, other: &Self, network: &Name) -> bool {
        let replicas = self.store.get(network).zip(other.store.get(network));
        // Both nodes must be alive for their views to match. A node always shows its own rows, but a peer shows those
        // rows according to whether it considers that node alive.
        let alive = |node| self.members.presences().state(node) == MemberState::Alive;
        replicas.is_some_and(|(here, there)| here.replica.is(&there.replica))
            && self.members.is_shared_with(&other.members)
            && alive(self.env.id)
            && alive(other.env.id)
    }
}
