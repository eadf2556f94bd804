//! Failure detection during the run: a node that has been healthy and reachable for a while is not declared
//! failed for long, and a node that has been gone for a while is not called alive.
//!
//! `membership` checks how every run ends; this check also holds while faults happen elsewhere. "A while" is
//! long enough for two attempts to reconnect to any failed node.

use std::{collections::BTreeMap, time::Duration};

use netdb_core::node::MemberState;
use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Check, Verdict};
use crate::world::World;

/// The highest loss, in millionths, up to which failure detection is promised.
const MAX_LOSS: u32 = 50_000;
/// How long a healthy node may be declared failed by mistake.
const MAX_FALSE_FAILURE: Duration = Duration::from_secs(30);
const GRACE_MARGIN: Duration = Duration::from_secs(10);

/// Checks the members that one node sees each second, in turn.
#[derive(Default)]
pub struct Detection {
    host_cursor: usize,
    /// The start of each ongoing false positive, by (observer, subject).
    false_positives: BTreeMap<(usize, usize), Time>,
}

impl Check for Detection {
    fn name(&self) -> &'static str {
        "failure detection"
    }

    fn started(&mut self, host: usize) {
        self.false_positives.retain(|(observer, subject), _| *observer != host && *subject != host);
    }

    fn member(&mut self, world: &World, host: usize, node: NodeId, state: MemberState) -> Verdict {
        if state != MemberState::Failed
            && let Some(subject) = world.index_of(node)
        {
            self.false_positives.remove(&(host, subject));
        }
        Ok(())
    }

    fn tick(&mut self, world: &World) -> Verdict {
        let hosts = world.hosts().len();
        self.host_cursor = (self.host_cursor + 1) % hosts.max(1);
        let (observer, now) = (self.host_cursor, world.now());
        let gossip = &world.options().config.gossip;
        let grace = gossip.announce_down_max * 2 + gossip.suspicion * 2 + GRACE_MARGIN;
        let undisturbed = |host: usize| now.since(world.disturbed(host)) > grace;
        if !world.is_running(observer) || !undisturbed(observer) || is_lossy(world) {
            return Ok(());
        }
        let Some(node) = world.node(observer) else { return Ok(()) };
        for (member, state) in node.states() {
            let Some(subject) = world.index_of(member).filter(|s| undisturbed(*s)) else {
                continue;
            };
            let seen_up = matches!(state, MemberState::Alive | MemberState::Suspect);
            if !world.is_running(subject) && seen_up && !world.fabric.is_paused(subject) {
                return Err(format!(
                    "n{observer} sees n{subject} {state:?}, which has been gone for {grace:?}"
                ));
            }
            if !world.is_running(subject) || state != MemberState::Failed {
                self.false_positives.remove(&(observer, subject));
                continue;
            }
            let since = *self.false_positives.entry((observer, subject)).or_insert(now);
            if now.since(since) > MAX_FALSE_FAILURE {
                return Err(format!(
                    "n{observer} calls n{subject} failed since {since}, and nothing is wrong with it"
                ));
            }
        }
        Ok(())
    }
}

/// Whether links lose so many packets that a healthy node may rightly be declared failed.
pub(super) fn is_lossy(world: &World) -> bool {
    world.is_torn() || world.fabric.topology.link.loss > MAX_LOSS
}
