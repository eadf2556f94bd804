//! Running suspicions: their timeouts, and reminders to the suspects.
//!
//! The accuser uses the configured timeout. Other nodes use a longer timeout, in case the accuser fails, and
//! ping the suspect before declaring it down. A node with poor local health waits longer.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use foca::{Incarnation, State};

use super::{
    MemberState, Membership, Timer,
    codec::{Message, Update},
};
use crate::{identity::NodeId, time::Time};

/// Cap on the health score that extends a suspicion timeout, so that failed nodes are still removed promptly.
const MAX_HEALTH_PENALTY: u8 = 3;
/// A node reminds a suspected member of the suspicion, so that the member can refute it. Above this many concurrent
/// suspicions, as in a partition, reminders are not sent through a relay node, because they would flood that node.
const MAX_RELAYED_SUSPICIONS: usize = 8;

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    incarnation: Incarnation,
    accuser: bool,
    since: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    running: BTreeMap<NodeId, Suspicion>,
    /// The member that this node is marking as suspect because its own probe failed. This is `Some` only while
    /// `mark_suspect` runs.
    accusing: Option<NodeId>,
}

impl Suspicions {
    pub(crate) fn remove(&mut self, id: NodeId) {
        self.running.remove(&id);
    }

    pub(crate) fn clear(&mut self) {
        self.running.clear();
    }
}

impl Membership {
    /// Marks `id` as suspect after a local probe failed.
    pub(super) fn mark_suspect(&mut self, now: Time, id: NodeId) {
        let Some(known) = self.view.get(id).copied() else { return };
        let running = self.suspicions.running.get(&id);
        let has_accused =
            running.is_some_and(|it| it.accuser && it.incarnation == known.incarnation);
        match known.state {
            MemberState::Down => {}
            // Random probes also go to suspects, and their failures must not postpone the verdict.
            MemberState::Suspect if has_accused => {}
            // Another node already suspects the member, and this node's own probe has failed too. Switch to the shorter
            // timeout that applies to the node that raises a suspicion.
            MemberState::Suspect => self.arm_suspicion_timer(now, id, known.incarnation, true),
            MemberState::Alive => {
                let update = Update::new(known.member, known.incarnation, State::Suspect);
                self.suspicions.accusing = Some(id);
                self.apply_verdict(now, update);
                self.suspicions.accusing = None;
            }
        }
    }

    /// Applies and disseminates this node's decision that a member is suspect or down.
    fn apply_verdict(&mut self, now: Time, update: Update) {
        let id = update.id().id;
        if self.apply_updates(now, Vec::from([update])).contains(&id) {
            self.publish(now, id);
        }
    }

    /// Starts the suspicion timeout of a member that was just marked as suspect.
    pub(super) fn start_suspicion(&mut self, now: Time, id: NodeId) {
        let accuser = self.suspicions.accusing == Some(id);
        if let Some(known) = self.view.get(id) {
            let incarnation = known.incarnation;
            self.arm_suspicion_timer(now, id, incarnation, accuser);
        }
    }

    fn arm_suspicion_timer(
        &mut self,
        now: Time,
        id: NodeId,
        incarnation: Incarnation,
        accuser: bool,
    ) {
        let before = self.suspicions.running.get(&id).filter(|s| s.incarnation == incarnation);
        let since = before.map_or(now, |before| before.since);
        self.suspicions.running.insert(id, Suspicion { incarnation, accuser, since });
        self.timers.set(now + self.suspicion_timeout(accuser), Timer::Suspicion(id));
        if accuser {
            self.stats.accusations += 1;
            self.remind_suspect(now, id);
        } else if self.is_neighbour(now, id) {
            // Schedule a ping that tells the member that it is suspected. This node recently had direct contact with
            // the member, and may be the only node that can reach it.
            self.timers.set(now + self.config.probe_timeout, Timer::RemindSuspect(id));
        } else {
            // By this deadline, either the accusing node should have declared the member down, or the member should
            // have refuted the suspicion. Either message may have been lost, so ping the member before declaring it
            // down.
            let verdict = now + self.suspicion_timeout(true) + self.config.gossip_period;
            self.timers.set(verdict, Timer::RemindSuspect(id));
        }
    }

    /// Whether member `id` has been suspected for long enough to have refuted the suspicion. Only then is another
    /// node's report that the member is down accepted.
    pub(super) fn had_time_to_refute(&self, now: Time, id: NodeId) -> bool {
        let running = self.suspicions.running.get(&id);
        running.is_some_and(|running| now.since(running.since) >= self.config.suspicion / 2)
    }

    fn suspicion_timeout(&self, accuser: bool) -> Duration {
        let stretch = u32::from(self.health.score().min(MAX_HEALTH_PENALTY)) + 1;
        let limit = self.config.suspicion * stretch;
        if accuser { limit } else { limit * 3 / 2 }
    }

    /// Repeatedly pings the suspect with the suspicion, which may not have reached it by gossip.
    pub(super) fn remind_suspect(&mut self, now: Time, id: NodeId) {
        let suspected = self.suspicions.running.contains_key(&id);
        let Some(known) = self.view.get(id).filter(|_| suspected) else { return };
        let member = known.member;
        let number = self.probes.next_number();
        self.ping(member, number);
        if self.suspicions.running.len() <= MAX_RELAYED_SUSPICIONS
            && let Some(relay) = self.known_relay(id)
        {
            self.ping_through(relay, member, number);
        }
        let interval = self.config.probe_timeout * 2 / u32::from(self.retry_factor());
        self.timers.set(now + interval, Timer::RemindSuspect(id));
    }

    pub(super) fn expire_suspicion(&mut self, now: Time, id: NodeId, late: bool) {
        let Some(suspicion) = self.suspicions.running.get(&id).copied() else { return };
        let Some(known) = self.view.get(id).copied() else { return };
        if late || known.incarnation != suspicion.incarnation {
            // Restart the timeout. Either this node was paused and may have missed a refutation, or a newer
            // incarnation is now suspected.
            return self.arm_suspicion_timer(now, id, known.incarnation, suspicion.accuser);
        }
        let down = Update::new(known.member, known.incarnation, State::Down);
        self.apply_verdict(now, down);
        // Tell the member that it was declared down. If the member is in fact alive, it immediately rejoins with a new
        // revision.
        self.send(known.member, Message::TurnUndead, &[]);
    }
}
