//! The SWIM failure detector: chooses probe targets and decides when to suspect them.
//!
//! A probe sends up to three pings, one probe timeout apart, and requests indirect pings with the last two.
//! Any packet from the target completes the probe. After three timeouts the target is suspected. If there are
//! other peers and none was heard either, this node first worsens its own health score and probes again.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use foca::ProbeNumber;

use super::{
    Member, MemberState, Membership, Outgoing, Timer,
    codec::{self, Header, Message, Update},
    expects_reply,
};
use crate::{identity::NodeId, time::Time};

/// Maximum number of concurrent probes.
const MAX_PROBES: usize = 8;
/// Number of ping timeouts after which a probe fails.
const PROBE_ATTEMPTS: u8 = 3;
/// How many times more often an unanswered ping to the only peer is repeated. The deadlines stay the same.
const ONLY_PEER_RETRY_FACTOR: u8 = 3;

#[derive(Debug)]
struct Probe {
    target: Member,
    number: ProbeNumber,
    started: Time,
    timeouts: u8,
    heard_others: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Probes {
    running: BTreeMap<NodeId, Probe>,
    number: ProbeNumber,
    ticks: u32,
    /// Members whose last probe failed while no packets arrived from any node, so that the fault may be local. Such a
    /// member is suspected only after a second failed probe.
    failed_once: BTreeSet<NodeId>,
}

impl Probes {
    /// Records a packet from `id`. Returns whether the packet completes a probe.
    pub(crate) fn record_packet_from(&mut self, id: NodeId) -> bool {
        if self.running.contains_key(&id) {
            return true;
        }
        self.running.values_mut().for_each(|probe| probe.heard_others = true);
        false
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.running.remove(&id);
        self.failed_once.remove(&id);
    }

    pub(crate) fn clear(&mut self) {
        self.running.clear();
        self.failed_once.clear();
    }

    pub(super) fn next_number(&mut self) -> ProbeNumber {
        self.number = self.number.wrapping_add(1);
        self.number
    }
}

impl Membership {
    pub(super) fn probe_tick(&mut self, now: Time) {
        let period = self.health.scale_timeout(self.config.probe_period);
        let jitter = self.random_delay(period / 16);
        self.timers.set(now + period + jitter, Timer::ProbeTick);
        let neighbour = self
            .view
            .ring()
            .find(|known| {
                known.state == MemberState::Alive
                    && !self.probes.running.contains_key(&known.member.id)
            })
            .map(|known| known.member);
        if let Some(target) = neighbour {
            self.start_probe(now, target);
        }
        self.probes.ticks = self.probes.ticks.wrapping_add(1);
        if self.probes.ticks.is_multiple_of(self.config.random_probe_every) {
            let running: BTreeSet<NodeId> = self.probes.running.keys().copied().collect();
            if let Some(target) = self.random_active(&running) {
                self.start_probe(now, target);
            }
        }
    }

    fn start_probe(&mut self, now: Time, target: Member) {
        if self.probes.running.len() >= MAX_PROBES {
            return;
        }
        self.stats.probes += 1;
        let number = self.probes.next_number();
        let probe = Probe { target, number, started: now, timeouts: 0, heard_others: false };
        self.probes.running.insert(target.id, probe);
        self.ping(target, number);
        let timeout = self.health.scale_timeout(self.config.probe_timeout);
        self.timers.set(now + timeout, Timer::ProbeStep(target.id));
    }

    pub(super) fn handle_ping_timeout(&mut self, now: Time, id: NodeId, late: bool) {
        let Some(probe) = self.probes.running.get_mut(&id) else { return };
        let (target, number) = (probe.target, probe.number);
        let known = self.view.get(id);
        if !known.is_some_and(|known| known.is_active() && known.member == target) {
            self.probes.remove(id);
            return;
        }
        if late {
            self.probes.running.remove(&id);
            return self.start_probe(now, target);
        }
        probe.timeouts += 1;
        let (timeouts, heard_others) = (probe.timeouts, probe.heard_others);
        let factor = self.retry_factor();
        if timeouts > (PROBE_ATTEMPTS - 1) * factor {
            self.probes.running.remove(&id);
            return self.handle_probe_failure(now, target, heard_others);
        }
        self.ping(target, number);
        self.request_indirect_pings(target, number, timeouts == 1);
        let timeout = self.health.scale_timeout(self.config.probe_timeout);
        self.timers.set(now + timeout / u32::from(factor), Timer::ProbeStep(id));
    }

    /// No node can relay pings to the only peer, so more direct pings must make up for packet loss.
    pub(super) fn retry_factor(&self) -> u8 {
        if self.view.active_count() > 1 { 1 } else { ONLY_PEER_RETRY_FACTOR }
    }

    /// Suspects the target of a failed probe, or retries once if the fault may be local.
    fn handle_probe_failure(&mut self, now: Time, target: Member, heard_others: bool) {
        self.stats.probes_failed += 1;
        // Silence is evidence of a local fault only if another peer could have been heard.
        if !heard_others && self.view.active_count() > 1 {
            self.health.worsen();
            if self.probes.failed_once.insert(target.id) {
                return self.start_probe(now, target);
            }
        }
        self.probes.failed_once.remove(&target.id);
        self.mark_suspect(now, target.id);
        // Several members often fail together, so probe the next member on the ring immediately.
        self.timers.set_if_earlier(now, Timer::ProbeTick);
    }

    pub(super) fn complete_probe(&mut self, id: NodeId) {
        self.end_probe(id);
        self.health.improve();
    }

    fn end_probe(&mut self, id: NodeId) {
        self.probes.remove(id);
        self.timers.cancel(Timer::ProbeStep(id));
    }

    /// Handles an ack; returns the round trip that it measured.
    pub(super) fn handle_probe_ack(
        &mut self,
        now: Time,
        id: NodeId,
        number: ProbeNumber,
    ) -> Option<Duration> {
        let probe = self.probes.running.get(&id).filter(|probe| probe.number == number)?;
        // Take an RTT sample only if a single ping was sent. Otherwise, the ack could belong to any of the pings.
        let rtt = (probe.timeouts == 0).then(|| now.since(probe.started));
        self.complete_probe(id);
        rtt
    }

    /// Handles a relayed ack. The target is alive, but this node's direct path may be faulty, so the local
    /// health score doesn't improve.
    pub(super) fn handle_indirect_ack(&mut self, id: NodeId, number: ProbeNumber) {
        if self.probes.running.get(&id).is_some_and(|probe| probe.number == number) {
            self.end_probe(id);
        }
    }

    /// Sends a ping. Any suspicion of the target is piggybacked, so that the target can refute it.
    pub(super) fn ping(&mut self, target: Member, number: ProbeNumber) {
        self.send(target, Message::Ping(number), &self.suspect_update(target.id));
    }

    /// Queues a message. Messages to this node itself, which a peer can cause with an indirect ping, are
    /// dropped.
    pub(super) fn send(&mut self, to: Member, message: Message, updates: &[Update]) {
        if to.id == self.me().id {
            return;
        }
        let expects_reply = expects_reply(&message);
        let acked = matches!(message, Message::Relay(_)) && self.view.is_alive(to.id);
        let (src, src_incarnation) = (*self.me(), self.incarnation);
        let header = Header { src, src_incarnation, dst: to, message };
        let frame = codec::encode(&header, self.digest(), updates);
        self.outgoing.push_back(Outgoing { to, frame, expects_reply, acked });
    }
}
