//! Tree broadcast over the ring of node IDs. The ring is divided into intervals (spans), and each span is delegated to
//! one node in it.
//!
//! The origin divides the whole ring into a few spans, and sends one copy to a head node in each span. Each head
//! divides its span in the same way, using *its own* member list. Member lists may differ: because a span is an
//! interval of IDs, a node that only the head knows is still reached, and no node is reached twice. The depth is
//! `log(n) / log(fanout)`, each node gets one copy, and no tree is stored anywhere. (Delegation of key intervals as in
//! El-Ansary et al., "Efficient Broadcast in Structured P2P Networks", IPTPS 2003.)

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;

/// The interval `(after, through]` on the ring of node IDs, to which one node forwards a broadcast. If both ends are
/// equal, the interval is the whole ring except the node with that ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Span {
    /// The exclusive start of the interval.
    pub after: NodeId,
    /// The inclusive end of the interval.
    pub through: NodeId,
}

/// One transmission in a tree broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hop {
    /// The receiver.
    pub to: NodeId,
    /// The range of node IDs to which the receiver forwards the message, or `None` for a leaf.
    pub rest: Option<Span>,
}

impl Span {
    /// Every node except `node`.
    pub fn all_but(node: NodeId) -> Self {
        Self { after: node, through: node }
    }

    /// An ID range that contains only `node`. An ordinary broadcast never produces such a range, because a receiver
    /// with no other nodes to forward to gets `None` instead.
    pub fn only(node: NodeId) -> Self {
        let before = u128::from_be_bytes(node.0).wrapping_sub(1);
        Self { after: NodeId(before.to_be_bytes()), through: node }
    }

    /// Whether the interval includes `id`.
    pub fn contains(&self, id: NodeId) -> bool {
        match self.after.cmp(&self.through) {
            core::cmp::Ordering::Less => self.after < id && id <= self.through,
            core::cmp::Ordering::Greater => self.after < id || id <= self.through,
            core::cmp::Ordering::Equal => id != self.after,
        }
    }
}

/// Plans the next level of a tree broadcast. Divides the `members` in the ID range `span` into groups, and returns one
/// transmission (hop) per group. There are at most `fanout` groups before `me`, and as many after it. `members` must be
/// sorted by ID, and `me` is skipped.
///
/// Each hop goes to the group's first `trusted` member, to avoid relays that may have failed, or else to the group's
/// first member.
pub fn split(
    span: Span,
    members: &[NodeId],
    me: NodeId,
    fanout: usize,
    trusted: impl Fn(NodeId) -> bool,
) -> Vec<Hop> {
    let start = members.partition_point(|id| *id <= span.after);
    let (low, high) = members.split_at(start);
    let ring: Vec<NodeId> =
        high.iter().chain(low).copied().filter(|id| *id != me && span.contains(*id)).collect();
    let mut hops = Vec::new();
    if span.contains(me) {
        // Usually this node is the first member in its ID range. Earlier members exist only if the sender did not know
        // them or did not trust them as relays. Divide the members before and after this node separately.
        let before = Span { after: span.after, through: me };
        let (first, second) = ring.split_at(ring.partition_point(|id| before.contains(*id)));
        push_hops(&mut hops, span.after, first, fanout, &trusted);
        push_hops(&mut hops, me, second, fanout, &trusted);
    } else {
        push_hops(&mut hops, span.after, &ring, fanout, &trusted);
    }
    // An ID range with a single node marks a message that is being retried through another node. Pass that range on
    // unchanged, so that a second loss doesn't trigger another retry.
    if let [hop] = &mut hops[..]
        && span == Span::only(hop.to)
    {
        hop.rest = Some(span);
    }
    hops
}

fn push_hops(
    hops: &mut Vec<Hop>,
    mut after: NodeId,
    mut ring: &[NodeId],
    fanout: usize,
    trusted: &impl Fn(NodeId) -> bool,
) {
    for groups_left in (1..=fanout.max(1)).rev() {
        let (group, others) = ring.split_at(ring.len().div_ceil(groups_left));
        ring = others;
        let (Some(first), Some(last)) = (group.first(), group.last()) else { break };
        let head = group.iter().find(|id| trusted(**id)).unwrap_or(first);
        let rest = (group.len() > 1).then_some(Span { after, through: *last });
        hops.push(Hop { to: *head, rest });
        after = *last;
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    /// Simulates a complete tree broadcast. Returns the number of copies that each node received, and the depth of the
    /// tree.
    fn spread(
        views: &BTreeMap<NodeId, Vec<NodeId>>,
        origin: NodeId,
        fanout: usize,
        trusted: impl Fn(NodeId) -> bool + Copy,
    ) -> (BTreeMap<NodeId, usize>, usize) {
        let mut copies = BTreeMap::new();
        let mut wave = alloc::vec![(origin, Span::all_but(origin))];
        let mut depth = 0;
        while !wave.is_empty() {
            let mut next = Vec::new();
            for (node, span) in wave {
                for hop in split(span, &views[&node], node, fanout, trusted) {
                    *copies.entry(hop.to).or_insert(0) += 1;
                    next.extend(hop.rest.map(|rest| (hop.to, rest)));
                }
            }
            depth += 1;
            wave = next;
        }
        (copies, depth)
    }

    proptest! {
        #[test]
        fn a_tree_broadcast_delivers_exactly_one_copy_to_each_node(
            nodes in prop::collection::btree_set(any::<u8>(), 1..80),
            distrusted in prop::collection::btree_set(any::<u8>(), 0..20),
            fanout in 2usize..8,
        ) {
            let members: Vec<NodeId> = nodes.iter().map(|n| id(*n)).collect();
            let views = members.iter().map(|m| (*m, members.clone())).collect();
            let origin = members[members.len() / 2];
            let trusted = |node: NodeId| !distrusted.contains(&node.0[0]);
            let (copies, _) = spread(&views, origin, fanout, trusted);
            let reached: BTreeSet<_> = copies.keys().copied().collect();
            let expected: BTreeSet<_> = members.iter().copied().filter(|m| *m != origin).collect();
            prop_assert_eq!(reached, expected);
            prop_assert!(copies.values().all(|n| *n == 1));
        }

        /// A new node that is missing from some member lists receives the broadcast at most once. Every other node
        /// receives it exactly once.
        #[test]
        fn a_tree_broadcast_delivers_no_duplicates_when_nodes_have_different_member_lists(
            nodes in prop::collection::btree_set(any::<u8>(), 3..60),
            newcomer in any::<u8>(),
            ignorant in prop::collection::btree_set(any::<u8>(), 0..60),
        ) {
            let all: Vec<NodeId> = nodes.iter().map(|n| id(*n)).collect();
            let origin = all[0];
            prop_assume!(id(newcomer) != origin);
            let without: Vec<_> = all.iter().copied().filter(|m| *m != id(newcomer)).collect();
            let views = all
                .iter()
                .map(|m| (*m, if ignorant.contains(&m.0[0]) { without.clone() } else { all.clone() }))
                .collect();
            let (copies, _) = spread(&views, origin, 4, |_| true);
            for member in &without {
                prop_assert_eq!(copies.get(member).copied().unwrap_or(0), usize::from(*member != origin));
            }
            prop_assert!(copies.get(&id(newcomer)).copied().unwrap_or(0) <= 1);
        }
    }

    #[test]
    fn the_broadcast_tree_depth_is_logarithmic_in_the_cluster_size() {
        let members: Vec<NodeId> = (0..=255).map(id).collect();
        let views = members.iter().map(|m| (*m, members.clone())).collect();
        assert_eq!(spread(&views, id(7), 5, |_| true).1, 4);
        assert_eq!(spread(&views, id(7), 16, |_| true).1, 2);
    }
}
