//! Chooses the relays for indirect probes, so that a member counts as alive while any other member can reach it.
//!
//! Random relays, as in SWIM, rarely include the only neighbour of a member behind a firewall. So a relay that worked
//! is asked again, and suspicions and refutations travel along with indirect pings. This module must never delay the
//! detection of a member that is unreachable from all nodes.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use foca::ProbeNumber;

use super::{
    Member, MemberState, Membership,
    codec::{Message, Update},
    health::MAX_SCORE,
    view::MemberEntry,
};
use crate::{identity::NodeId, time::Time};

/// Number of probe periods for which a direct contact with a member counts as recent. This is long enough for two
/// probes even at the worst local health score, which slows probing down.
const NEIGHBOUR_PERIODS: u32 = 2 * (MAX_SCORE as u32 + 1);
/// Multiplier for the number of indirect probes when searching for a working relay.
const RELAY_SEARCH_FACTOR: usize = 5;

/// Recently working direct and relayed paths to members. Each map has at most one entry per member.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// The time of the last direct probe or announcement exchange with each member.
    neighbours: BTreeMap<NodeId, Time>,
    /// The sender of the latest message.
    last_heard: Option<NodeId>,
    /// The relay that last forwarded an ack, by target.
    relays: BTreeMap<NodeId, NodeId>,
    /// The relay that last forwarded an ack for any target.
    last_relay: Option<NodeId>,
}

impl Paths {
    pub(crate) fn remove(&mut self, id: NodeId) {
        self.neighbours.remove(&id);
        self.relays.remove(&id);
    }
}

impl Membership {
    /// Records the direct or relayed path over which a live member's message arrived.
    pub(super) fn record_path(&mut self, now: Time, from: NodeId, message: Message) {
        self.paths.last_heard = Some(from);
        match message {
            Message::Gossip | Message::Relay(_) => return,
            Message::ForwardedAck { origin, .. } if self.view.get(origin.id).is_some() => {
                self.paths.relays.insert(origin.id, from);
                self.paths.last_relay = Some(from);
            }
            _ => {}
        }
        self.paths.neighbours.insert(from, now);
    }

    /// Whether this node was in direct contact with a member recently.
    pub(super) fn is_neighbour(&self, now: Time, id: NodeId) -> bool {
        let limit = self.config.probe_period * NEIGHBOUR_PERIODS;
        self.paths.neighbours.get(&id).is_some_and(|at| now.since(*at) < limit)
    }

    /// Asks other members to ping an unresponsive target. `first` is set after the probe's first timeout.
    pub(super) fn request_indirect_pings(
        &mut self,
        target: Member,
        probe_number: ProbeNumber,
        first: bool,
    ) {
        let usual = self.config.indirect_probes;
        // A member that was suspected before and refuted it may be reachable from only a few nodes. Ask more nodes to
        // ping such a member.
        let has_refuted = self.view.get(target.id).is_some_and(|known| known.incarnation > 0);
        let random = match (first, has_refuted) {
            (true, _) => usual,
            (false, true) => usual * RELAY_SEARCH_FACTOR,
            (false, false) => 0,
        };
        let mut asked = BTreeSet::from([target.id]);
        while asked.len() <= random {
            let Some(relay) = self.random_active(&asked) else { break };
            asked.insert(relay.id);
            self.send(relay, Message::PingReq { target, probe_number }, &[]);
        }
        // This node itself may be able to reach only one peer, so also try the last peer that it heard from.
        let last_heard = self.paths.last_heard.filter(|_| !first);
        for relay in [self.known_relay(target.id), last_heard].into_iter().flatten() {
            if asked.insert(relay) {
                self.ping_through(relay, target, probe_number);
            }
        }
    }

    /// The relay that is most likely to reach a target.
    pub(super) fn known_relay(&self, target: NodeId) -> Option<NodeId> {
        self.paths.relays.get(&target).copied().or(self.paths.last_relay)
    }

    /// Asks `relay` to ping `target`, piggybacking any suspicion of the target.
    pub(super) fn ping_through(
        &mut self,
        relay: NodeId,
        target: Member,
        probe_number: ProbeNumber,
    ) {
        if self.config.indirect_probes == 0 || relay == target.id {
            return;
        }
        if let Some(relay) = self.view.get(relay).filter(|known| known.is_active()) {
            let request = Message::PingReq { target, probe_number };
            self.send(relay.member, request, &self.suspect_update(target.id));
        }
    }

    /// Returns the `Suspect` update to piggyback for `id`, or nothing if the member is not suspected.
    pub(super) fn suspect_update(&self, id: NodeId) -> Vec<Update> {
        let suspect = self.view.get(id).filter(|known| known.state == MemberState::Suspect);
        suspect.map(MemberEntry::update).into_iter().collect()
    }

    /// Returns the `Alive` update to piggyback for `id`, if the member has refuted a suspicion.
    pub(super) fn alive_update(&self, id: NodeId) -> Vec<Update> {
        let has_refuted =
            |known: &&MemberEntry| known.state == MemberState::Alive && known.incarnation > 0;
        self.view.get(id).filter(has_refuted).map(MemberEntry::update).into_iter().collect()
    }
}
