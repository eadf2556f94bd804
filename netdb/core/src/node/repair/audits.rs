//! Audits check the local copy of a node's `Owner` rows against the inventory, a hash over all of those rows that the
//! owning node has signed.
//!
//! A peer can't deliver writes that were overwritten, so it can only claim that nothing is missing up to some sequence
//! number. The claim is accepted up to a sequence number that the owner has signed, and is then audited. If the peer
//! withheld a row or sent a deleted row, this node compares its rows with the owner directly.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};

use super::Repair;
use crate::{
    entry::{Lifetime, Writer},
    node::{context::Context, store::Store, timers::Timer},
    presence::Presence,
    replica::Replica,
};

/// The initial delay before an audit is repeated. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The maximum number of nodes that are asked for their rows after one round of failed audits. The remaining audits are
/// retried after [`INITIAL_BACKOFF`].
const MAX_OWNERS_PER_ROUND: usize = 16;

/// Writers whose audit has not passed yet, with the time of the next attempt and the backoff after it.
pub(super) type Audits = BTreeMap<Writer, (Time, Duration)>;

enum Outcome {
    Passed,
    /// No audit is needed: the writer was replaced or dropped, or has no manifest.
    Obsolete,
    Failed,
    /// The audit can't be decided yet, because writes are in flight: the owner's signed hash and the local rows reflect
    /// different sequence numbers.
    Inconclusive,
}

impl Repair {
    /// Schedules a check of the local rows of `writer` against the hash that the writer has signed. Call this after
    /// those rows were changed on the basis of another node's unverified claim.
    pub(crate) fn audit_soon(
        &mut self,
        cx: &mut Context<'_>,
        now: Now,
        name: &Arc<Name>,
        writer: Writer,
    ) {
        let Some((network, state)) = cx.store.get(name).zip(self.networks.get_mut(name)) else {
            return;
        };
        if writer.lifetime == Lifetime::Cluster || writer.node == cx.env.id {
            return;
        }
        if matches!(audit(&network.replica, &writer), Outcome::Passed | Outcome::Obsolete) {
            state.audits.remove(&writer);
        } else {
            state.audits.insert(writer, (now.mono, INITIAL_BACKOFF));
            cx.env.timers.set(now.mono, Timer::Audit(Arc::clone(name)));
        }
    }

    /// Retries the pending audits of a node that has become reachable again.
    pub(crate) fn retry_audits_of(
        &mut self,
        cx: &mut Context<'_>,
        now: Now,
        name: &Arc<Name>,
        node: NodeId,
    ) {
        let first = Writer::first_of(node, Lifetime::Owner);
        let audits = self.networks.get(name).into_iter().flat_map(|n| n.audits.range(first..));
        let open = audits.map(|(writer, _)| *writer).take_while(|writer| writer.node == node);
        for writer in open.collect::<Vec<_>>() {
            self.audit_soon(cx, now, name, writer);
        }
    }

    /// Runs the audits that are due, each of which checks a writer's rows against the hash that the writer signed.
    /// Returns the writers that passed, and the live nodes whose rows failed the check.
    pub(crate) fn run_audits(
        &mut self,
        cx: &mut Context<'_>,
        now: Now,
        name: &Arc<Name>,
    ) -> Option<(Vec<Writer>, Vec<NodeId>)> {
        let (network, state) = (cx.store.get(name)?, self.networks.get_mut(name)?);
        let (mut passed, mut failed) = (Vec::new(), Vec::new());
        for (writer, (at, pause)) in state.audits.iter_mut().filter(|(_, (at, _))| *at <= now.mono)
        {
            if failed.len() == MAX_OWNERS_PER_ROUND {
                *at = now.mono + INITIAL_BACKOFF;
                continue;
            }
            (*at, *pause) = (now.mono + *pause, (*pause * 2).min(MAX_BACKOFF));
            let is_up = cx.members.presences().get(writer.node).is_some_and(Presence::is_up);
            match audit(&network.replica, writer) {
                Outcome::Passed | Outcome::Obsolete => passed.push(*writer),
                Outcome::Failed if is_up => failed.push(writer.node),
                Outcome::Failed | Outcome::Inconclusive => {}
            }
        }
        for writer in &passed {
            state.audits.remove(writer);
        }
        if let Some(next) = state.audits.values().map(|(at, _)| *at).min() {
            cx.env.timers.set(next, Timer::Audit(Arc::clone(name)));
        }
        Some((passed, failed))
    }

    /// Whether a writer has an audit that has not passed yet.
    pub(crate) fn is_auditing(&self, name: &Name, writer: &Writer) -> bool {
        self.networks.get(name).is_some_and(|state| state.audits.contains_key(writer))
    }
}

fn audit(replica: &Replica, writer: &Writer) -> Outcome {
    let digest = replica.digest();
    let mut writers = digest.writers_of(writer.node).map(|(other, _)| other);
    // Skip the audit if the same node has a newer writer ID, as after a restart. The newer writer's rows gradually
    // replace this writer's rows, so the signed hash would not match.
    let is_replaced = writers.any(|other| other.lifetime == Lifetime::Owner && other > writer);
    let latest = digest.manifest(writer).filter(|_| !is_replaced && !digest.is_abandoned(writer));
    let Some(statement) = latest.map(|latest| latest.statement) else { return Outcome::Obsolete };
    match statement.inventory.filter(|_| statement.through == digest.contiguous(writer)) {
        None => Outcome::Inconclusive,
        Some(signed) if signed == replica.inventory(writer, statement.through) => Outcome::Passed,
        Some(_) => Outcome::Failed,
    }
}

/// Whether the local rows of `writer` match the latest inventory hash that the writer is known to have signed.
pub(crate) fn passes_audit(store: &Store, name: &Name, writer: &Writer) -> bool {
    store.get(name).is_some_and(|it| matches!(audit(&it.replica, writer), Outcome::Passed))
}
