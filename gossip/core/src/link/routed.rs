//! Links to peers with several addresses.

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
    /// The address that packets to a peer take instead of the one that the membership tells.
    pub(crate) fn route(&self, id: NodeId) -> Option<SocketAddr> {
        self.routes.of(id)
    }

    /// Replaces the further addresses of a peer.
    pub(crate) fn set_further(&mut self, id: NodeId, further: Vec<SocketAddr>, is_member: bool) {
        let (before, has_some) = (self.route(id), !further.is_empty());
        self.routes.set_further(id, further);
        if self.route(id) != before {
            self.rerouted.push_back((id, true));
        }
        if has_some {
            self.try_routes(id, is_member);
        }
    }

    /// Tries addresses of peers again, where it is time for that. Others that use a peer's address may send it much
    /// while there is nothing to gossip.
    pub(crate) fn review_routes(&mut self, now: Time) {
        for id in self.routes.due(now) {
            self.try_routes(id, true);
        }
    }

    fn try_routes(&mut self, id: NodeId, is_member: bool) {
        self.peer(id, is_member).route_probe_due = true;
        self.reindex(id);
    }

    /// Handles that the membership tells another address of a peer.
    pub(crate) fn moved(&mut self, id: NodeId) {
        self.routes.moved(id);
    }

    pub(crate) fn poll_rerouted(&mut self) -> Option<(NodeId, bool)> {
        self.rerouted.pop_front()
    }

    /// The answer to a probe that came from another address than packets to the peer take: it goes there, since the
    /// peer may have sent it because the present way is lost.
    pub(super) fn answer_probe(
        &mut self,
        now: Now,
        me: &Member,
        id: NodeId,
        advertised: SocketAddr,
    ) -> Option<(SocketAddr, Draft)> {
        let used = self.routes.of(id).unwrap_or(advertised);
        let peer = self.peers.get_mut(&id)?;
        let source = peer.source.filter(|source| *source != used)?;
        Some((source, peer.time_reply(now, me, &self.config)?))
    }

    pub(super) fn settle_route(&mut self, now: Time, id: NodeId) {
        if let Some(is_lost) = self.routes.settle(now, id) {
            self.rerouted.push_back((id, is_lost));
        }
    }

    /// A probe of another address of a peer, if it is time for that. `advertised`: the one that the membership tells.
    pub(super) fn probe_route(
        &mut self,
        now: Now,
        me: &Member,
        id: NodeId,
        (advertised, state): (SocketAddr, MemberState),
    ) -> Option<(SocketAddr, Draft)> {
        self.settle_route(now.mono, id);
        let peer = self.peers.get_mut(&id)?;
        // Its packets may arrive while ours don't: only the membership notices that without confirmed frames.
        let is_silent = state != MemberState::Alive || peer.is_silent(now.mono);
        let known = routes::Peer { id, advertised, source: peer.source, is_silent };
        let (to, time) = self.routes.probe(now, known)?;
        Some((to, peer.probe(me, &self.config, time)))
    }
}
