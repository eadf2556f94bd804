//! The relay of a pair of hosts: the best one that both announce.
//!
//! All hosts rank relays alike, so both ends find the same one without a word. When it fails, each drops it from its own
//! list, and both find the next one before any row has spread.

use alloc::{collections::BTreeSet, vec::Vec};

use netdb_gossip_core::identity::NodeId;

use super::announcement::{Announcement, MAX_MORE_RELAYS, MAX_RELAYS};

/// Up to so many hosts, each keeps a direct way to every other one, and any of them can be a relay.
pub(super) const SMALL_CLUSTER: usize = 32;

/// The place of a host among the relays; the lowest is the best.
pub(super) fn rank(node: NodeId, host: &Announcement) -> impl Ord + use<> {
    (!host.is_public, host.is_filtered, host.since, node)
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
    ranked: Vec<NodeId>,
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
        relays.ranked = hosts.iter().map(|host| host.node).filter(is_listed).collect();
        relays
    }

    /// The relay between this host and another one. One that announces none is new, and about to reach the best.
    pub(super) fn to(&self, node: NodeId, other: &Announcement) -> Option<NodeId> {
        self.ranked
            .iter()
            .copied()
            .find(|relay| *relay != node && (other.relays.is_empty() || other.lists(*relay)))
    }
}
