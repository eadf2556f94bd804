//! Audits: this node's copy of an owner's rows, held against the inventory that the owner has signed.
//!
//! A peer can't show writes that were replaced, so it only says that there is nothing more up to some sequence. That is
//! believed up to a sequence that the owner has signed, and then audited. If the peer has held a row back, or sent a deleted
//! one, the copy is compared with the owner itself.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};

use super::{Node, timers::Timer};
use crate::{
    entry::{Lifetime, Writer},
    presence::Presence,
    replica::Replica,
};

/// The pause before an audit is repeated; it doubles up to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The most owners that are asked at once; further ones follow after the first pause.
const MAX_ASKED: usize = 16;

/// Writers whose audit has not passed yet: when the next one is due, and the pause after that.
pub(super) type Audits = BTreeMap<Writer, (Time, Duration)>;

enum Outcome {
    Passed,
    /// There is no inventory that could still matter.
    Needless,
    Failed,
    /// Writes are on their way, and the inventory is of another moment than the copy.
    Open,
}

fn audit(replica: &Replica, writer: &Writer) -> Outcome {
    let digest = replica.digest();
    let mut writers = digest.writers_of(writer.node).map(|(other, _)| other);
    // The rows of a later writer replace some of this one's, and soon all.
    let is_replaced = writers.any(|other| other.lifetime == Lifetime::Owner && other > writer);
    let latest = digest.manifest(writer).filter(|_| !is_replaced && !digest.is_abandoned(writer));
    let Some(statement) = latest.map(|latest| latest.statement) else { return Outcome::Needless };
    match statement.inventory.filter(|_| statement.through == digest.contiguous(writer)) {
        None => Outcome::Open,
        Some(signed) if signed == replica.inventory(writer, statement.through) => Outcome::Passed,
        Some(_) => Outcome::Failed,
    }
}

/// Whether this copy of a writer's rows is the latest that the writer is known to have signed.
pub(super) fn is_as_signed(replica: &Replica, writer: &Writer) -> bool {
    matches!(audit(replica, writer), Outcome::Passed)
}

impl Node {
    /// Audits a writer whose rows were changed on the word of somebody else.
    pub(super) fn audit_soon(&mut self, now: Now, name: &Arc<Name>, writer: Writer) {
        let Some(network) = self.networks.get_mut(name) else { return };
        if writer.lifetime == Lifetime::Cluster || writer.node == self.id {
            return;
        }
        if matches!(audit(&network.replica, &writer), Outcome::Passed | Outcome::Needless) {
            network.audits.remove(&writer);
        } else {
            network.audits.insert(writer, (now.mono, FIRST_PAUSE));
            self.timers.set(now.mono, Timer::Audit(Arc::clone(name)));
        }
    }

    /// Repeats the open audits of an owner that is back.
    pub(super) fn audit_returned(&mut self, now: Now, name: &Arc<Name>, node: NodeId) {
        let first = Writer::first_of(node, Lifetime::Owner);
        let audits = self.networks.get(name).into_iter().flat_map(|n| n.audits.range(first..));
        let open = audits.map(|(writer, _)| *writer).take_while(|writer| writer.node == node);
        for writer in open.collect::<Vec<_>>() {
            self.audit_soon(now, name, writer);
        }
    }

    pub(super) fn audits_due(&mut self, now: Now, name: &Arc<Name>) {
        let Some(network) = self.networks.get_mut(name) else { return };
        let (mut passed, mut failed) = (Vec::new(), Vec::new());
        for (writer, (at, pause)) in
            network.audits.iter_mut().filter(|(_, (at, _))| *at <= now.mono)
        {
            if failed.len() == MAX_ASKED {
                *at = now.mono + FIRST_PAUSE;
                continue;
            }
            (*at, *pause) = (now.mono + *pause, (*pause * 2).min(LONGEST_PAUSE));
            let is_up = self.presences.get(writer.node).is_some_and(Presence::is_up);
            match audit(&network.replica, writer) {
                Outcome::Passed | Outcome::Needless => passed.push(*writer),
                Outcome::Failed if is_up => failed.push(writer.node),
                Outcome::Failed | Outcome::Open => {}
            }
        }
        for writer in &passed {
            network.audits.remove(writer);
        }
        if let Some(next) = network.audits.values().map(|(at, _)| *at).min() {
            self.timers.set(next, Timer::Audit(Arc::clone(name)));
        }
        for writer in passed {
            self.expect_replacement(now, name, writer.node);
        }
        for owner in failed {
            self.stats.differences += 1;
            self.compare_held(now, owner, name);
        }
    }
}
