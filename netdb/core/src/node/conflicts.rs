//! Detects two nodes that have the same name or address. A conflict is reported only once both nodes are known to be
//! alive.
//!
//! A starting node assumes that all stored members are alive until it has probed them. One of those members may be a
//! dead host that was replaced by a new node with the same name and address.

use alloc::{
    string::{String, ToString},
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    identity::NodeId,
    time::{Now, Time},
};

use super::{NodeEvent, env::Env, membership::Membership, timers::Timer};
use crate::{presence::Presence, records::NodeRecord};

/// The maximum number of suspected name or address conflicts that are waiting to be confirmed. Further conflicts are
/// checked when they are next noticed.
const MAX_PENDING_CLAIMS: usize = 64;

/// Suspected conflicts that are waiting to be confirmed.
#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    claims: Vec<Claim>,
}

/// A name or address claimed by two nodes that seem to be alive.
#[derive(Debug)]
struct Claim {
    due: Time,
    claimed: String,
    nodes: [NodeId; 2],
}

impl Conflicts {
    /// Schedules a check that both nodes are alive and still claim the name or address.
    pub(crate) fn check_claim_later(
        &mut self,
        env: &mut Env,
        now: Now,
        claimed: String,
        nodes: [NodeId; 2],
    ) {
        let is_known = |claim: &Claim| claim.claimed == claimed && claim.nodes == nodes;
        if self.claims.len() < MAX_PENDING_CLAIMS && !self.claims.iter().any(is_known) {
            let due = now.mono + failure_detection_time(env);
            self.claims.push(Claim { due, claimed, nodes });
            env.timers.set(due, Timer::Claims);
        }
    }

    pub(crate) fn confirm_conflicts(&mut self, env: &mut Env, members: &Membership, now: Now) {
        let due: Vec<Claim> = self.claims.extract_if(.., |claim| claim.due <= now.mono).collect();
        if let Some(next) = self.claims.iter().map(|claim| claim.due).min() {
            env.timers.set(next, Timer::Claims);
        }
        for Claim { claimed, nodes, .. } in due {
            if nodes.iter().all(|node| still_claims(members, *node, &claimed)) {
                env.emit(NodeEvent::Conflict { claimed, nodes });
            }
        }
    }

    pub(crate) fn check_name_conflict(
        &mut self,
        env: &mut Env,
        members: &Membership,
        now: Now,
        record: &NodeRecord,
    ) {
        let id = record.member.id;
        if members.presences().record(id).is_some_and(|known| known.name == record.name) {
            return;
        }
        let is_up = |node: NodeId| members.presences().get(node).is_some_and(Presence::is_up);
        let other =
            members.presences().named(&record.name).find(|node| *node != id && is_up(*node));
        if let Some(other) = other {
            let claimed = record.name.to_string();
            self.check_claim_later(env, now, claimed, [id.min(other), id.max(other)]);
        }
    }
}

/// An upper bound on the time that the failure detector takes to declare a dead member down.
fn failure_detection_time(env: &Env) -> Duration {
    (env.config.gossip.probe_period + env.config.gossip.suspicion) * 2
}

fn still_claims(members: &Membership, node: NodeId, claimed: &str) -> bool {
    let Some(known) = members.presences().get(node).filter(|known| known.is_up()) else {
        return false;
    };
    let name = known.record.as_ref().map(|(_, record)| record.name.as_str());
    name == Some(claimed) || known.member.addr.to_string() == claimed
}
