//! Selects the destination address for peers that have several addresses.
//!
//! A peer may have additional addresses, for example in a private network. These are preferred, in order,
//! over its advertised address. Each round sends a time probe to every address and selects the most preferred
//! address that responds. A new round starts when acks stop arriving or the peer is suspected, and
//! periodically while a less preferred address is in use.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use crate::{
    identity::NodeId,
    time::{Now, Time},
};

/// Maximum number of additional addresses of a node.
pub const MAX_FURTHER: usize = 3;

/// Minimum interval between probe rounds.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Limit of the exponential backoff between rounds while the preferred address doesn't respond.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait for the current address to respond before switching to a less preferred address.
const FAILOVER_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct Routes(BTreeMap<NodeId, Route>);

#[derive(Debug, Default)]
struct Route {
    extra_addrs: Vec<SocketAddr>,
    /// The peer's advertised address during the latest round.
    advertised: Option<SocketAddr>,
    /// The address in use, if it differs from the advertised address.
    selected: Option<SocketAddr>,
    /// The addresses of the latest probe round, each with the timestamp that identifies its probe.
    candidates: Vec<(SocketAddr, u64)>,
    /// Number of addresses in `candidates` that have not been probed yet.
    unprobed: usize,
    /// Index in `candidates` of the most preferred address that responded.
    best_reply: Option<usize>,
    round_start: Option<Time>,
    /// Number of consecutive rounds in which the preferred address did not respond.
    failed_rounds: u32,
}

/// The state of a peer that determines which addresses to probe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    /// The peer's address in the member list.
    pub(crate) advertised: SocketAddr,
    /// Source address of the peer's last packet.
    pub(crate) source: Option<SocketAddr>,
    /// Whether the peer has stopped acknowledging packets, or is suspected or down.
    pub(crate) is_silent: bool,
}

impl Routes {
    /// The destination address in use for a peer, if it differs from the advertised address.
    pub(crate) fn of(&self, id: NodeId) -> Option<SocketAddr> {
        self.0.get(&id)?.selected
    }

    /// Replaces the additional addresses of a node.
    pub(crate) fn set_further(&mut self, id: NodeId, mut extra_addrs: Vec<SocketAddr>) {
        extra_addrs.truncate(MAX_FURTHER);
        if self.0.get(&id).map_or_default(|route| &*route.extra_addrs) == extra_addrs {
            return;
        }
        self.0.remove(&id);
        if !extra_addrs.is_empty() {
            self.0.insert(id, Route { extra_addrs, ..Route::default() });
        }
    }

    /// Resets the selection after a peer's advertised address changed.
    pub(crate) fn reset_route(&mut self, id: NodeId) {
        if let Some(route) = self.0.get_mut(&id) {
            *route =
                Route { extra_addrs: core::mem::take(&mut route.extra_addrs), ..Route::default() };
        }
    }

    /// Falls back to the advertised address of a node that was marked as down, because the additional address in use
    /// may be what failed. Returns whether an additional address was in use.
    pub(crate) fn fail(&mut self, id: NodeId) -> bool {
        let is_further =
            |route: &Route| route.selected.is_some_and(|at| route.extra_addrs.contains(&at));
        let was_used = self.0.get(&id).is_some_and(is_further);
        if was_used {
            self.reset_route(id);
        }
        was_used
    }

    pub(crate) fn forget(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    /// Returns the next address to probe and the probe's timestamp, or `None` if no probe is due.
    pub(crate) fn probe(&mut self, now: Now, peer: Peer) -> Option<(SocketAddr, u64)> {
        let Peer { id, advertised, source, is_silent } = peer;
        let elsewhere = source.filter(|source| is_silent && *source != advertised);
        if !self.0.contains_key(&id) && elsewhere.is_none() {
            return None;
        }
        let route = self.0.entry(id).or_default();
        if route.unprobed == 0 {
            if !route.is_round_due(now.mono, is_silent) {
                return None;
            }
            let mut all = route.extra_addrs.clone();
            for address in [Some(advertised), elsewhere, route.selected].into_iter().flatten() {
                if !all.contains(&address) {
                    all.push(address);
                }
            }
            let is_first = route.best_reply == Some(0);
            route.failed_rounds =
                if is_first || is_silent { 0 } else { route.failed_rounds.saturating_add(1) };
            let times = (now.wall.0..).skip(1);
            route.candidates = all.into_iter().zip(times).collect();
            route.advertised = Some(advertised);
            (route.unprobed, route.best_reply, route.round_start) =
                (route.candidates.len(), None, Some(now.mono));
        }
        // Probe the addresses in reverse order, so that the preferred address comes last. If several probes arrive
        // together, the peer replies only to the last probe.
        route.unprobed -= 1;
        route.candidates.get(route.unprobed).copied()
    }

    /// Records a probe reply. Returns `None` if it matches no probe of the latest round.
    pub(crate) fn on_reply(&mut self, id: NodeId, time: u64) -> Option<()> {
        let route = self.0.get_mut(&id)?;
        let place = route.candidates.iter().position(|(_, sent)| *sent == time)?;
        route.best_reply = Some(route.best_reply.map_or(place, |first| first.min(place)));
        Some(())
    }

    /// Returns the peers that are due for a probe round or an address switch.
    pub(crate) fn peers_to_probe(&self, now: Time) -> Vec<NodeId> {
        let is_round_due = |route: &Route| route.unprobed == 0 && route.is_round_due(now, false);
        let due = self
            .0
            .iter()
            .filter(|(_, route)| is_round_due(route) || route.better_address(now).is_some());
        due.map(|(id, _)| *id).collect()
    }

    /// Switches to the peer's most preferred address that responded to a probe. Returns `None` if the address is
    /// unchanged, and otherwise whether the previous address had stopped responding.
    pub(crate) fn select_best(&mut self, now: Time, id: NodeId) -> Option<bool> {
        let route = self.0.get_mut(&id)?;
        let (better, is_lost) = route.better_address(now)?;
        route.selected = Some(better).filter(|better| Some(*better) != route.advertised);
        Some(is_lost)
    }
}

impl Route {
    /// Returns the address to switch to, and whether the current address has failed. The current address gets
    /// [`FAILOVER_DELAY`] to respond.
    fn better_address(&self, now: Time) -> Option<(SocketAddr, bool)> {
        let place = self.best_reply?;
        let (first, _) = *self.candidates.get(place)?;
        let used = self.selected.or(self.advertised)?;
        let used_place = self.candidates.iter().position(|(address, _)| *address == used);
        let is_lost = used_place.is_none_or(|used| used < place);
        let may_answer =
            is_lost && self.round_start.is_some_and(|start| now < start + FAILOVER_DELAY);
        (first != used && !may_answer).then_some((first, is_lost))
    }

    fn is_round_due(&self, now: Time, is_silent: bool) -> bool {
        let Some(round_start) = self.round_start else { return true };
        let pause = match self.best_reply {
            _ if is_silent => MIN_PROBE_INTERVAL,
            Some(0) => return false,
            _ => MIN_PROBE_INTERVAL
                .saturating_mul(1 << self.failed_rounds.min(6))
                .min(MAX_PROBE_INTERVAL),
        };
        now >= round_start + pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Wall;

    const ID: NodeId = NodeId([1; 16]);

    fn at(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 1).into()
    }

    fn now(ms: u64) -> Now {
        Now { mono: Time(ms * 1000), wall: Wall(ms * 1000) }
    }

    /// Runs a probe round in which these addresses answer; returns the address in use afterwards.
    fn round(routes: &mut Routes, ms: u64, silent: bool, answers: &[u8]) -> (usize, SocketAddr) {
        let peer = Peer { id: ID, advertised: at(9), source: Some(at(7)), is_silent: silent };
        let mut probes = Vec::new();
        while let Some(probe) = routes.probe(now(ms), peer) {
            probes.push(probe);
        }
        for (address, time) in &probes {
            if answers.iter().any(|last| at(*last) == *address) {
                routes.on_reply(ID, *time).unwrap();
                routes.select_best(now(ms + 1).mono, ID);
            }
        }
        routes.select_best(now(ms + 500).mono, ID);
        (probes.len(), routes.of(ID).unwrap_or(at(9)))
    }

    #[test]
    fn the_most_preferred_peer_address_that_answers_a_probe_is_selected() {
        let mut routes = Routes::default();
        assert_eq!(round(&mut routes, 0, false, &[9]), (0, at(9)), "there is nothing to try");
        routes.set_further(ID, alloc::vec![at(1), at(2)]);
        assert_eq!(round(&mut routes, 1_000, false, &[1, 2, 9]), (3, at(1)));
        assert_eq!(round(&mut routes, 900_000, false, &[]), (0, at(1)), "it goes on like that");
        assert_eq!(round(&mut routes, 901_000, true, &[9, 2]), (4, at(2)));
        assert_eq!(round(&mut routes, 901_500, true, &[9, 2]), (0, at(2)));
        assert_eq!(round(&mut routes, 902_000, true, &[]), (4, at(2)), "nothing answers at all");
        assert_eq!(round(&mut routes, 963_000, false, &[1, 9]), (3, at(1)), "it is back");
    }

    #[test]
    fn a_peers_packet_source_address_is_used_if_its_advertised_address_does_not_respond() {
        let mut routes = Routes::default();
        assert_eq!(round(&mut routes, 0, true, &[7]), (2, at(7)));
        assert_eq!(round(&mut routes, 70_000, false, &[7, 9]), (2, at(9)));
    }

    #[test]
    fn the_peer_address_in_use_is_kept_if_it_answers_a_probe_just_after_another_address() {
        let mut routes = Routes::default();
        routes.set_further(ID, alloc::vec![at(1)]);
        assert_eq!(round(&mut routes, 0, false, &[1]).1, at(1));
        let peer = Peer { id: ID, advertised: at(9), source: None, is_silent: true };
        let [(_, advertised), (_, near)] = [0; 2].map(|_| routes.probe(now(5_000), peer).unwrap());
        routes.on_reply(ID, advertised).unwrap();
        assert_eq!(routes.select_best(now(5_001).mono, ID), None);
        routes.on_reply(ID, near).unwrap();
        assert_eq!(routes.select_best(now(5_002).mono, ID), None);
        assert_eq!(routes.of(ID), Some(at(1)));
    }
}
