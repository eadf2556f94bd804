//! The relay of a pair of hosts: the best one that both announce.
//!
//! All hosts rank relays alike, so both ends find the same one without a word. When it fails, each drops it from its own
//! list, and both find the next one before any row has spread.
//!
//! In a large cluster, most gossip is relayed. There each pair has its own order among relays that are equally good, so the
//! relays share the load.

use alloc::{collections::BTreeSet, vec::Vec};

use netdb_gossip_core::identity::NodeId;

use super::announcement::{Announcement, MAX_MORE_RELAYS, MAX_RELAYS};

/// Up to so many hosts, each keeps a direct way to every other one, and any of them can be a relay.
pub(super) const SMALL_CLUSTER: usize = 32;

/// The place of a host among the relays; the lowest is the best.
pub(super) fn rank(node: NodeId, host: &Announcement) -> impl Ord + use<> {
    (class(host), host.since, node)
}

/// Relays of one class are equally good; the lowest class is the best.
type Class = (bool, bool);

fn class(host: &Announcement) -> Class {
    (!host.is_public, host.is_filtered)
}

/// The place of a relay in the order of one pair, by rendezvous hashing. Node ids are hashes already.
fn weight(pair: [NodeId; 2], relay: NodeId) -> u128 {
    let number = |node: NodeId| u128::from_be_bytes(node.0);
    let [one, other] = pair.map(number);
    (one ^ other).wrapping_mul(number(relay) | 1)
}

/// Another host, as far as relays depend on it.
#[derive(Clone, Copy)]
pub(super) struct Host<'a> {
    pub(super) node: NodeId,
    pub(super) announcement: &'a Announcement,
    /// The direct way works.
    pub(super) is_up: bool,
    /// Its node is alive.
    pub(super) is_live: bool,
}

/// The relays of this host.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// What it announces first.
    pub(super) preferred: Vec<NodeId>,
    /// What it announces for hosts that have none of these.
    pub(super) more: Vec<NodeId>,
    /// Both, the best first.
    ranked: Vec<(NodeId, Class)>,
    /// Hosts that would be among them if the direct way worked, and those that are.
    pub(super) wanted: BTreeSet<NodeId>,
    /// Whether the direct way to a public host works.
    pub(super) has_public: bool,
}

impl Relays {
    /// Chooses among all other hosts, which come in the order of their ranks.
    pub(super) fn choose(hosts: &[Host<'_>]) -> Self {
        let forwarding = || hosts.iter().filter(|host| host.announcement.forwards);
        let has_public = forwarding().any(|host| host.is_up && host.announcement.is_public);
        let mut relays = Self { has_public, ..Self::default() };
        // Hundreds of direct ways would be too much to ask of a host behind NAT, while a public one is there.
        let takes_any = hosts.len() < SMALL_CLUSTER || !has_public;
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
        relays.more.truncate(MAX_MORE_RELAYS);
        let is_listed =
            |node: &NodeId| relays.preferred.contains(node) || relays.more.contains(node);
        relays.ranked = hosts
            .iter()
            .filter(|host| is_listed(&host.node))
            .map(|host| (host.node, class(host.announcement)))
            .collect();
        relays
    }

    /// The relay between this host and another one. One that announces none is new, and about to reach the best.
    pub(super) fn between(
        &self,
        (own_node, own): (NodeId, &Announcement),
        (node, other): (NodeId, &Announcement),
    ) -> Option<NodeId> {
        let is_shared = |relay| relay != node && (other.relays.is_empty() || other.lists(relay));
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

    /// The relay of each pair of 40 hosts, which both ends must agree on. The first `spreading` hosts have that flag.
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
        for (place, (node, one)) in hosts.iter().enumerate() {
            for (other_node, other) in &hosts[..place] {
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
    fn equally_good_relays_share_the_pairs() {
        let mut relays = public();
        let all = relays_of_pairs(&relays, 40);
        let mut counts = BTreeMap::<NodeId, usize>::new();
        for relay in &all {
            *counts.entry(*relay).or_default() += 1;
        }
        assert!(counts.values().all(|count| (200..320).contains(count)), "{counts:?}");
        // Only the pairs of a relay that gets worse move.
        relays[2].is_filtered = true;
        let worse = relays[2].node();
        let mut pairs = all.iter().zip(relays_of_pairs(&relays, 40));
        assert!(pairs.all(|(before, now)| now != worse && (*before == now || *before == worse)));
    }

    #[test]
    fn a_pair_with_a_host_of_an_earlier_release_uses_the_oldest_relay() {
        let relays = public();
        assert!(relays_of_pairs(&relays, 1).iter().all(|relay| *relay == relays[0].node()));
    }
}
