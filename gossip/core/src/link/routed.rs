//! Connects the address selection in [`routes`] to the links: sends address probes, replies to them, and
//! reports route changes.

use alloc::vec::Vec;
use core::net::SocketAddr;

use super::{Links, routes};
use crate::{
    identity::NodeId,
    membership::{Member, MemberState},
    packet::Draft,
    time::{Now, Time},
};

impl Links {
    /// The destination address in use for a peer, if it differs from the advertised address.
    pub(crate) fn route(&self, id: NodeId) -> Option<SocketAddr> {
        self.routes.of(id)
    }

    /// Replaces the additional addresses of a peer.
    pub(crate) fn set_further(&mut self, id: NodeId, further: Vec<SocketAddr>, is_member: bool) {
        let (before, has_some) = (self.route(id), !further.is_empty());
        self.routes.set_further(id, further);
        if self.route(id) != before {
            self.rerouted.push_back((id, true));
        }
        if has_some {
            self.schedule_route_probe(id, is_member);
        }
    }

    /// Schedules the address probes that are due. Probes can't wait for gossip traffic, because other protocols may be
    /// using the peer's address while gossip is idle.
    pub(crate) fn review_routes(&mut self, now: Time) {
        for id in self.routes.peers_to_probe(now) {
            self.schedule_route_probe(id, true);
        }
    }

    fn schedule_route_probe(&mut self, id: NodeId, is_member: bool) {
        self.peer(id, is_member).needs_route_probe = true;
        self.reindex(id);
    }

    /// Resets the address selection after a peer's advertised address changed.
    pub(crate) fn reset_route(&mut self, id: NodeId) {
        self.routes.reset_route(id);
    }

    pub(crate) fn poll_rerouted(&mut self) -> Option<(NodeId, bool)> {
        self.rerouted.pop_front()
    }

    /// Builds the reply to a probe whose source is not the address that this node uses for the peer. The reply goes to
    /// the probe's source address, because the peer may be probing after the usual path failed.
    pub(super) fn reply_to_probe(
        &mut self,
        now: Now,
        me: &Member,
        id: NodeId,
        advertised: SocketAddr,
    ) -> Option<(SocketAddr, Draft)> {
        let used = self.routes.of(id).unwrap_or(advertised);
        let peer = self.peers.get_mut(&id)?;
        let source = peer.source.filter(|source| *source != used)?;
        Some((source, peer.time_reply_packet(now, me, &self.config)?))
    }

    pub(super) fn select_route(&mut self, now: Time, id: NodeId) {
        if let Some(is_lost) = self.routes.select_best(now, id) {
            self.rerouted.push_back((id, is_lost));
        }
    }

    /// Builds the next address probe for a peer, if one is due.
    pub(super) fn probe_route(
        &mut self,
        now: Now,
        me: &Member,
        id: NodeId,
        (advertised, state): (SocketAddr, MemberState),
    ) -> Option<(SocketAddr, Draft)> {
        self.select_route(now.mono, id);
        let peer = self.peers.get_mut(&id)?;
        // Also count the peer as silent if it is suspected or down. A path may fail in the outbound direction only, and
        // without reliable frames in flight only the failure detector notices that.
        let is_silent = state != MemberState::Alive || peer.is_silent(now.mono);
        let known = routes::Peer { id, advertised, source: peer.source, is_silent };
        let (to, time) = self.routes.probe(now, known)?;
        Some((to, peer.probe(me, &self.config, time)))
    }
}
