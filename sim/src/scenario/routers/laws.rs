//! NAT traversal invariants: no pair of hosts stays unreachable while a path exists, and none stays relayed
//! while its routers allow a direct path.

use std::time::Duration;

use netnode_plan::wireguard::PeerPath;

use super::sites::{NAME, Sites};
use crate::{
    broken::Outcome,
    world::internet::{Edge, Internet},
};

/// The size of a VXLAN-encapsulated ping, in bytes.
const PING_BYTES: usize = 106;
const SECOND: Duration = Duration::from_secs(1);

pub(super) type Pair = (usize, usize);

fn edge(internet: &Internet, host: usize) -> Option<(usize, Edge)> {
    let site = internet.kernels.get(host).filter(|kernel| kernel.is_on)?.site;
    Some((site, internet.routers.get(site)?.edge))
}

/// Returns the edge types of two running hosts and whether they share a site; `None` if their sites are
/// partitioned.
fn edges(internet: &Internet, (one, other): Pair) -> Option<([Edge; 2], bool)> {
    let ((here, own), (there, theirs)) = (edge(internet, one)?, edge(internet, other)?);
    let is_blocked =
        [(here, there), (there, here)].iter().any(|way| internet.blocked.contains(way));
    (!is_blocked).then_some(([own, theirs], here == there))
}

/// Whether at least one of the two hosts can open a connection to the other without help from a third host.
pub(super) fn can_dial(internet: &Internet, pair: Pair) -> bool {
    edges(internet, pair)
        .is_some_and(|(edges, is_near)| is_near || edges.iter().any(|edge| edge.is_dialable()))
}

fn has_relay(internet: &Internet, (one, other): Pair) -> bool {
    let mut relays = (0..internet.kernels.len()).filter(|relay| ![one, other].contains(relay));
    relays.any(|relay| can_dial(internet, (one, relay)) && can_dial(internet, (relay, other)))
}

/// Whether NAT hole punching can succeed between two hosts.
fn can_punch(internet: &Internet, pair: Pair) -> bool {
    // An `Edge::Open` router accepts unsolicited packets itself. Each hole-punching attempt between two such routers
    // makes one of them remap its public port, and later flows inherit that port. If the topology has several such
    // routers, a pair that needs a second attempt succeeds only by chance, so it is not required to find a direct path.
    let is_spoiled = internet.routers.iter().filter(|router| router.edge == Edge::Open).count() > 1;
    let allow = |edges: [Edge; 2]| {
        let is_unlikely =
            is_spoiled && edges.contains(&Edge::Open) && edges.contains(&Edge::Rejecting);
        !edges.contains(&Edge::Random) && edges != [Edge::Open; 2] && !is_unlikely
    };
    edges(internet, pair).is_some_and(|(edges, _)| allow(edges)) && has_relay(internet, pair)
}

impl Sites<'_> {
    /// Returns the pairs of hosts for which the predicate `holds` is true.
    pub(super) fn pairs(&mut self, holds: impl Fn(&Internet, Pair) -> bool) -> Outcome<Vec<Pair>> {
        let internet = self.internet()?;
        let hosts = internet.kernels.len();
        let all = (0..hosts).flat_map(|one| (one + 1..hosts).map(move |other| (one, other)));
        Ok(all.filter(|pair| holds(internet, *pair)).collect())
    }

    /// The pairs between which a path exists.
    pub(super) fn connected_pairs(&mut self) -> Outcome<Vec<Pair>> {
        self.pairs(|internet, pair| can_dial(internet, pair) || has_relay(internet, pair))
    }

    /// Pings once from both ends of each pair and runs for a second. Returns the pairs with an unanswered
    /// ping.
    pub(super) fn ping(&mut self, pairs: &[Pair]) -> Outcome<Vec<Pair>> {
        let now = self.world.now();
        let internet = self.internet()?;
        let mut ping = |from, to| {
            internet.carry(now, from, to, PING_BYTES) && internet.carry(now, to, from, PING_BYTES)
        };
        let unreachable = pairs
            .iter()
            .copied()
            .filter(|(one, other)| !(ping(*one, *other) & ping(*other, *one)))
            .collect();
        self.run_for(SECOND)?;
        Ok(unreachable)
    }

    /// Pings until every pair is reachable, and fails if a pair exceeds its time limit. Returns the elapsed
    /// time.
    pub(super) fn await_reachable(
        &mut self,
        pairs: &[Pair],
        limit: impl Fn(Pair) -> Duration,
    ) -> Outcome<Duration> {
        let (mut unreachable, mut waited) = (pairs.to_vec(), Duration::ZERO);
        loop {
            let still = self.ping(pairs)?;
            unreachable.retain(|pair| still.contains(pair));
            if unreachable.is_empty() {
                return Ok(waited);
            }
            if let Some(pair) = unreachable.iter().find(|pair| waited >= limit(**pair)) {
                return Err(self.pair_error(*pair, &format!("are dark after {waited:?}")));
            }
            waited += SECOND;
        }
    }

    /// Pings between the hosts of each pair for `seconds` seconds, and fails the run if any ping is unanswered.
    pub(super) fn expect_reachable(&mut self, pairs: &[Pair], seconds: u32) -> Outcome {
        for _ in 0..seconds {
            if let Some(pair) = self.ping(pairs)?.first() {
                return Err(self.pair_error(*pair, "have lost a ping"));
            }
        }
        Ok(())
    }

    /// Pings until every pair that can have a direct path uses it. Returns the elapsed time.
    pub(super) fn await_direct(&mut self, pairs: &[Pair], limit: Duration) -> Outcome<Duration> {
        let mut possible =
            self.pairs(|internet, pair| can_dial(internet, pair) || can_punch(internet, pair))?;
        possible.retain(|pair| pairs.contains(pair));
        let mut waited = Duration::ZERO;
        loop {
            let is_direct = |from, to| matches!(self.path(from, to), Some(PeerPath::Direct(_)));
            let relayed = possible
                .iter()
                .find(|(one, other)| !is_direct(*one, *other) || !is_direct(*other, *one));
            match relayed {
                None => return Ok(waited),
                Some(pair) if waited >= limit => {
                    return Err(self.pair_error(*pair, "have no direct way"));
                }
                Some(_) => drop(self.ping(pairs)?),
            }
            waited += SECOND;
        }
    }

    fn pair_error(&self, (one, other): Pair, what: &str) -> crate::broken::Broken {
        let describe = |from: usize, to| {
            let edge =
                self.world.fabric.internet.as_ref().and_then(|internet| edge(internet, from));
            format!("n{from} (site {edge:?}, way {:?})", self.path(from, to))
        };
        self.world
            .broken(NAME, format!("{} and {} {what}", describe(one, other), describe(other, one)))
    }
}
