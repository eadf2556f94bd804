//! A snapshot of the cluster membership that all allocation spaces share. It also decides whether this node is up to
//! date enough to change its allocation ranges. The node's disk alone can't show that, because it may have been
//! restored from a backup.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb_core::node::{MemberState, NetworkInfo, Roster};
use netdb_gossip_core::identity::NodeId;

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// All other nodes that have not left, and whether each is alive.
    pub(super) others: BTreeMap<NodeId, bool>,
    /// All other nodes that have left.
    pub(super) left: BTreeSet<NodeId>,
    /// The other nodes that are restarting or suspected.
    pub(super) returning: BTreeSet<NodeId>,
    pub(super) roster: Arc<Roster>,
    pub(super) agrees: bool,
    trusted: bool,
}

impl Peers {
    /// Builds the membership snapshot for node `me`. `cluster` is the sync state of the cluster network, and must be
    /// read after `members` and `roster`.
    ///
    /// The snapshot decides whether the node may change its ranges. A node that has synchronised with a peer may
    /// continue to do so even when it is alone. A node that starts isolated may not, because its ranges may have been
    /// taken over. Nor may the nodes of a minority that start together, or whose lease has ended.
    pub fn new(
        me: NodeId,
        cluster: Option<&NetworkInfo>,
        members: impl IntoIterator<Item = (NodeId, MemberState)>,
        roster: Arc<Roster>,
    ) -> Self {
        let (mut others, mut left) = (BTreeMap::new(), BTreeSet::new());
        let mut returning = BTreeSet::new();
        for (id, state) in members.into_iter().filter(|(id, _)| *id != me) {
            if matches!(state, MemberState::Restarting | MemberState::Suspect) {
                returning.insert(id);
            }
            if state == MemberState::Left {
                left.insert(id);
            } else {
                others.insert(id, state == MemberState::Alive);
            }
        }
        let live_count = others.values().filter(|alive| **alive).count() + 1;
        let is_majority = 2 * live_count > others.len() + 1 || roster.has_majority;
        let trusted = cluster.is_some_and(|info| info.synced && (is_majority || !info.alone));
        let (trusted, agrees) =
            (trusted && !roster.is_fenced, cluster.is_some_and(|info| info.synced));
        Self { others, left, returning, roster, agrees, trusted }
    }

    /// How many other nodes belong to the cluster.
    pub fn others(&self) -> usize {
        self.others.len()
    }

    /// Whether this node may change its ranges.
    pub fn is_trusted(&self) -> bool {
        self.trusted
    }

    /// Whether the cluster still admits a node, even if the node has expired.
    pub fn may_return(&self, node: NodeId) -> bool {
        self.roster.nodes.get(&node).is_some_and(|entry| !entry.has_left)
    }
}

#[cfg(test)]
mod tests {
    use netdb_core::node::CLUSTER_NETWORK;
    use netdb_gossip_core::identity::Name;

    use super::*;

    fn is_trusted(synced: bool, alone: bool, others: &[MemberState]) -> bool {
        let name = Name::new(CLUSTER_NETWORK).unwrap();
        let (entries, bytes, tombstones, aside, hash, peers) = (0, 0, 0, 0, 0, 0);
        let info =
            NetworkInfo { name, synced, alone, entries, bytes, tombstones, aside, hash, peers };
        let id = |n: usize| NodeId([u8::try_from(n).unwrap(); 16]);
        let members = others.iter().enumerate().map(|(n, state)| (id(n + 1), *state));
        let members = members.chain([(id(0), MemberState::Alive)]);
        Peers::new(id(0), Some(&info), members, Arc::default()).is_trusted()
    }

    #[test]
    fn restarted_node_may_change_its_address_ranges_only_after_syncing_with_enough_peers() {
        use MemberState::{Alive, Failed, Left};
        assert!(!is_trusted(false, false, &[]), "nobody knows yet who is there");
        assert!(is_trusted(true, false, &[]), "a cluster of one");
        assert!(is_trusted(true, true, &[Left, Left]), "all others left");
        assert!(!is_trusted(true, true, &[Failed, Failed]));
        assert!(is_trusted(true, false, &[Failed, Failed]), "it was in sync before they failed");
        assert!(!is_trusted(true, true, &[Alive, Failed, Failed]), "two may be away together");
        assert!(is_trusted(true, true, &[Alive, Alive, Failed, Failed]), "most of it is here");
    }
}
