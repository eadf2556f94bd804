//! Selects the relay for a pair of hosts, which is the best relay that both announce.
//!
//! All hosts rank relays identically, so both ends agree without negotiation. When a relay fails, each end
//! drops it locally, and both select the next relay before any row has propagated.
//!
//! In a large cluster, most gossip is relayed. Each pair then has its own order among equally good relays,
//! which spreads the load.

use alloc::{collections::BTreeSet, vec::Vec};

use netdb_gossip_core::identity::NodeId;

use super::announcement::{Announcement, MAX_EXTRA_RELAYS, MAX_RELAYS};

/// Up to this many hosts, the cluster keeps a full mesh of direct paths, and any host can be a relay.
pub(super) const FULL_MESH_LIMIT: usize = 32;

/// The sort key of a host as a relay. Lower is better.
pub(super) fn rank(node: NodeId, host: &Announcement) -> impl Ord + use<> {
    (class(host), host.since, node)
}

/// The quality of a relay as `(is not public, drops forwarded packets)`. Lower is better.
type Class = (bool, bool);

fn class(host: &Announcement) -> Class {
    (!host.is_public, host.is_filtered)
}

/// The rendezvous hash of a relay for one pair. Node IDs are already hashes.
fn weight(pair: [NodeId; 2], relay: NodeId) -> u128 {
    let number = |node: NodeId| u128::from_be_bytes(node.0);
    let [one, other] = pair.map(number);
    (one ^ other).wrapping_mul(number(relay) | 1)
}

/// The facts about another host that relay selection uses.
#[derive(Clone, Copy)]
pub(super) struct Host<'a> {
    pub(super) node: NodeId,
    pub(super) announcement: &'a Announcement,
    /// The direct path works.
    pub(super) is_up: bool,
    /// Gossip reports the node as alive.
    pub(super) is_live: bool,
}

/// The relays of this host.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// The best reachable relays, which are announced first.
    pub(super) preferred: Vec<NodeId>,
    /// Additional relays, for hosts that use none of `preferred`.
    pub(super) more: Vec<NodeId>,
    /// The union of `preferred` and `more`, best first.
    ranked: Vec<(NodeId, Class)>,
    /// The hosts to which a direct path is needed for relaying: the current relays, and the hosts that would be chosen
    /// as relays if they were directly reachable.
    pub(super) wanted: BTreeSet<NodeId>,
    /// Whether the direct path to a public host works.
    pub(super) has_public: bool,
}

impl Relays {
    /// Chooses relays from all other hosts, which must be sorted by rank.
    pub(super) fn choose(hosts: &[Host<'_>]) -> Self {
        let forwarding = || hosts.iter().filter(|host| host.announcement.forwards);
        let has_public = forwarding().any(|host| host.is_up && host.announcement.is_public);
        let mut relays = Self { has_public, ..Self::default() };
        // In a large cluster, choose only public hosts as relays while one is reachable, because a relay behind NAT
        // would have to keep hundreds of direct paths.
        let takes_any = hosts.len() < FULL_MESH_LIMIT || !has_public;
        for host in forwarding().filter(|host| takes_any || host.announcement.is_public) {
            relays.wanted.insert(host.node);
            relays.preferred.extend(host.is_up.then_some(host.node));
            if relays.preferred.len() == MAX_RELAYS {
                break;
            }
        }
        for other in hosts.iter().filter(|host| host.is_live && !host.is_up) {
            let theirs = &other.announcement.relays;
            if theirs.iter().any(|relay| relays.preferred.contains(relay)) {
                continue;
            }
            relays.wanted.extend(theirs);
            let best = forwarding().find(|host| host.is_up && theirs.contains(&host.node));
            if let Some(best) = best.filter(|best| !relays.more.contains(&best.node)) {
                relays.more.push(best.node);
            }
        }
        relays.more.truncate(MAX_EXTRA_RELAYS);
        let is_listed =
            |node: &NodeId| relays.preferred.contains(node) || relays.more.contains(node);
        relays.ranked = hosts
            .iter()
            .filter(|host| is_listed(&host.node))
            .map(|host| (host.node, class(host.announcement)))
            .collect();
        relays
    }

    /// Chooses the relay for traffic between this host and `node`. If `node` announces no relays, it has just joined,
    /// and is assumed to connect to the best relay soon.
    pub(super) fn between(
        &self,
        (own_node, own): (NodeId, &Announcement),
        (node, other): (NodeId, &Announcement),
    ) -> Option<NodeId> {
        let is_shared =
            |relay| relay != node && (other.relays.is_empty() || other.lists_relay(relay));
        let mut shared = self.ranked.iter().filter(|(relay, _)| is_shared(*relay));
        let chosen = if own.spreads && other.spreads && !other.relays.is_empty() {
            shared.min_by_key(|(relay, class)| (*class, weight([own_node, node], *relay)))
        } else {
            shared.next()
        };
        chosen.map(|(relay, _)| *relay)
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::{super::tests::host, *};

    /// Selects the relay for each pair among 40 hosts, and asserts that both hosts of a pair choose the same relay.
    /// Only the first `spreading` hosts support distributing pairs over equally good relays.
    fn relays_of_pairs(relays: &[Announcement], spreading: u16) -> Vec<NodeId> {
        fn up(announcement: &Announcement) -> Host<'_> {
            Host { node: announcement.node(), announcement, is_up: true, is_live: true }
        }
        let chosen = Relays::choose(&relays.iter().map(up).collect::<Vec<_>>());
        let behind_nat = |number| {
            let mut host = host(10 + number);
            (host.relays, host.spreads) = (chosen.preferred.clone(), number < spreading);
            (host.node(), host)
        };
        let hosts: Vec<_> = (0..40).map(behind_nat).collect();
        let mut found = Vec::new();
        for (index, (node, one)) in hosts.iter().enumerate() {
            for (other_node, other) in &hosts[..index] {
                let relay = chosen.between((*node, one), (*other_node, other));
                assert_eq!(relay, chosen.between((*other_node, other), (*node, one)));
                found.push(relay.unwrap());
            }
        }
        found
    }

    fn public() -> [Announcement; 3] {
        [1, 2, 3].map(host).map(|mut host| {
            host.is_public = true;
            host
        })
    }

    #[test]
    fn host_pairs_are_spread_evenly_over_equally_good_relays() {
        let mut relays = public();
        let all = relays_of_pairs(&relays, 40);
        let mut counts = BTreeMap::<NodeId, usize>::new();
        for relay in &all {
            *counts.entry(*relay).or_default() += 1;
        }
        assert!(counts.values().all(|count| (200..320).contains(count)), "{counts:?}");
        // When a relay is demoted, only the host pairs that used it switch to other relays.
        relays[2].is_filtered = true;
        let worse = relays[2].node();
        let mut pairs = all.iter().zip(relays_of_pairs(&relays, 40));
        assert!(pairs.all(|(before, now)| now != worse && (*before == now || *before == worse)));
    }

    #[test]
    fn two_hosts_use_the_oldest_relay_if_either_runs_a_release_without_relay_load_spreading() {
        let relays = public();
        assert!(relays_of_pairs(&relays, 1).iter().all(|relay| *relay == relays[0].node()));
    }
}
