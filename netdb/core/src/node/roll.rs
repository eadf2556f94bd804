//! The roll: who is a member of the cluster.
//!
//! It follows the admissions in the cluster network. From version 3 of the protocol on, an admission ends
//! only with the node's own signature or an eviction. Every member can write these rows; if one deletes or
//! overwrites another's admission, the others keep to the last valid one and write it again. From version 4
//! on, admissions of the oldest former members are [deleted](super::absence).

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};

use netdb_gossip_core::{
    authority::is_signed,
    identity::{ClusterId, NodeId, PublicIdentity},
    time::Now,
};

use super::{MemberState, Node, Output, farewell::FAREWELL_TIMEOUT, timers::Timer};
use crate::{
    entry::RowKey,
    records::{self, AdmissionProof, AdmittedRecord},
    replica::Change,
};

/// The last valid admission of each node, as encoded in its row.
pub(super) type Roll = BTreeMap<NodeId, Arc<[u8]>>;

/// What the content of an admission's row says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    /// The node is a member.
    Member,
    /// The node has ended its admission.
    Left,
    /// Nothing that counts.
    Void,
}

/// What a leaving node signs.
fn farewell(cluster: ClusterId, node: NodeId) -> Vec<u8> {
    [b"netdb leave v1", cluster.0.as_slice(), &node.0].concat()
}

impl Node {
    /// Whether a node is admitted. Until this node has the admissions made while it was away, the ones
    /// it knew before count.
    pub fn is_admitted(&self, identity: &PublicIdentity) -> bool {
        self.admission(identity.node_id()).is_some_and(|record| record.identity == *identity)
    }

    /// Whether this node knows of another one's admission.
    pub(super) fn admits(&self, node: NodeId) -> bool {
        self.roll.contains_key(&node)
    }

    /// Whether a node's admission has ended. A node of which this one knows nothing may be admitted.
    pub(super) fn is_dismissed(&self, node: NodeId) -> bool {
        let row = RowKey::shared(records::ADMITTED, &node.0);
        let network = self.networks.get(&*self.cluster_name);
        let is_known = || network.is_some_and(|network| network.replica.get(&row).is_some());
        !self.admits(node) && (self.evictions.is_out(node) || is_known())
    }

    /// Whether a node left the cluster for good, or was evicted. That is on disk, so a restart knows it as well.
    pub(super) fn has_left(&self, node: NodeId) -> bool {
        if self.admits(node) {
            return false;
        }
        let row = RowKey::shared(records::ADMITTED, &node.0);
        let network = self.networks.get(&*self.cluster_name);
        let value = network.and_then(|network| network.replica.get(&row)?.value.as_ref());
        self.evictions.is_out(node)
            || value.is_some_and(|value| self.judge_admission(node, value) == Word::Left)
    }

    pub(super) fn admission(&self, node: NodeId) -> Option<AdmittedRecord> {
        records::decode(self.roll.get(&node)?).ok()
    }

    /// Reads the stored admissions.
    pub(super) fn read_roll(&mut self) {
        for entry in self.record_rows(records::ADMITTED) {
            let node = (&*entry.row.key).try_into().map(NodeId);
            if let (Ok(node), Some(value)) = (node, &entry.value)
                && self.judge_admission(node, value) == Word::Member
            {
                self.roll.insert(node, Arc::clone(value));
            }
        }
    }

    fn judge_admission(&self, node: NodeId, value: &[u8]) -> Word {
        let Ok((record, proof)) = records::decode_with::<AdmittedRecord, AdmissionProof>(value)
        else {
            return Word::Void;
        };
        let AdmissionProof { voucher, farewell: signature } = proof.unwrap_or_default();
        let identity = &record.identity;
        if identity.node_id() != node {
            return Word::Void;
        }
        if record.admitted {
            let is_member = self.evictions.admits(identity, voucher);
            return if is_member { Word::Member } else { Word::Void };
        }
        let signed = || is_signed(&identity.sign, &farewell(self.cluster, node), &signature);
        if !self.proves() || signed() { Word::Left } else { Word::Void }
    }

    /// Whether the last valid admission of a node still counts, after an eviction.
    pub(super) fn is_vouched_for(&self, node: NodeId) -> bool {
        self.roll.get(&node).is_some_and(|value| self.is_admission(node, value))
    }

    /// Whether the content of a row makes a node a member.
    pub(super) fn is_admission(&self, node: NodeId, value: &[u8]) -> bool {
        self.judge_admission(node, value) == Word::Member
    }

    /// Handles a changed row of the admission table; returns the node concerned.
    pub(super) fn admission_changed(&mut self, now: Now, change: &Change) -> Option<NodeId> {
        let node = NodeId((&*change.entry()?.row.key).try_into().ok()?);
        let value = change.new.as_ref().and_then(|new| new.value.as_ref());
        let word = value.map_or(Word::Void, |value| self.judge_admission(node, value));
        match change.new.as_ref().filter(|_| word == Word::Left) {
            Some(row) => self.absences.left.insert(node, row.at),
            None => self.absences.left.remove(&node),
        };
        if word == Word::Left {
            // At once: the timer that decides it anew comes after further packets.
            self.gossip.hear_newcomers_under(Vec::new());
        }
        match (word, value) {
            (Word::Member, Some(value)) => {
                self.roll.insert(node, Arc::clone(value));
                self.erased.remove(&node);
            }
            (Word::Void, None) if self.may_forget(node) => {
                self.roll.remove(&node);
                if self.presences.state(node) == MemberState::Failed {
                    self.purge_presence(now, node);
                }
            }
            (Word::Void, _)
                if self.proves() && self.admits(node) && !self.evictions.is_out(node) =>
            {
                self.erased.entry(node).or_insert(now.mono);
                self.timers.set(now.mono, Timer::Roll);
            }
            _ => drop(self.roll.remove(&node)),
        }
        self.follow_roll(now, node);
        Some(node)
    }

    /// Acts on the beginning or the end of a node's admission.
    pub(super) fn follow_roll(&mut self, now: Now, node: NodeId) {
        if self.admits(node) {
            self.admitted.insert(node);
            self.dismissed.remove(&node);
            if self.gossip.is_unmet(node)
                && let Some(record) = self.admission(node)
            {
                self.gossip.meet(now, &record.identity);
            }
        } else if self.admitted.remove(&node) && node != self.id {
            // The last writes of a leaving node may still be on their way.
            let end = now.mono + FAREWELL_TIMEOUT;
            self.dismissed.insert(node, end);
            self.timers.set(end, Timer::Dismissed);
        }
    }

    /// Ends the streams of nodes that are no longer admitted, and forgets the secrets shared with them.
    pub(super) fn dismissed_due(&mut self, now: Now) {
        let due: Vec<NodeId> = self
            .dismissed
            .extract_if(.., |_, end| *end <= now.mono)
            .map(|(peer, _)| peer)
            .collect();
        for peer in due {
            self.gossip.part(peer);
            self.outputs.push_back(Output::Disconnect { peer });
        }
        if let Some(next) = self.dismissed.values().min() {
            self.timers.set(*next, Timer::Dismissed);
        }
    }

    /// Writes admissions again that somebody else erased: first the node that ranks first for each.
    pub(super) fn roll_due(&mut self, now: Now) {
        let erased: Vec<_> = self.erased.iter().map(|(node, since)| (*node, *since)).collect();
        for (node, since) in erased {
            let at = since + self.turn_delay(&node.0);
            if at > now.mono {
                self.timers.set(at, Timer::Roll);
                continue;
            }
            self.erased.remove(&node);
            if let Some(value) = self.roll.get(&node).map(|value| value.to_vec()) {
                self.stats.admissions_restored += 1;
                self.write_record(now, records::ADMITTED, &node.0, Some(value));
            }
        }
    }

    /// Ends this node's own admission.
    pub(super) fn give_up_admission(&mut self, now: Now) {
        let Some(record) = self.admission(self.id) else { return };
        let record = AdmittedRecord { admitted: false, ..record };
        let signature = self.identity.sign(&farewell(self.cluster, self.id));
        let proof = AdmissionProof { voucher: None, farewell: signature.to_vec() };
        let value = self.encode_proven(&record, &proof);
        let id = self.id;
        self.write_record(now, records::ADMITTED, &id.0, Some(value));
    }

    /// The content of the row that admits a node, as this one writes it.
    pub(super) fn admission_of(&self, record: &AdmittedRecord) -> Vec<u8> {
        match self.evictions.voucher(&record.identity) {
            None => records::encode(record),
            voucher => {
                let proof = AdmissionProof { voucher, farewell: Vec::new() };
                records::encode_with(record, &proof)
            }
        }
    }
}
