//! Remembers which push messages this node has recently forwarded. A push is retransmitted if its ack is lost or late,
//! and without this cache every copy would be forwarded to all nodes below this node in the broadcast tree.

use alloc::collections::{BTreeSet, VecDeque};
use core::hash::{Hash, Hasher};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    relay::Span,
};
use siphasher::sip::SipHasher13;

use crate::wire::Unpacked;

/// The maximum number of pushes remembered: more than can be in flight from a few peers.
const MAX_REMEMBERED: usize = 2048;

/// Hashes of forwarded pushes, the oldest first.
#[derive(Debug, Default)]
pub(super) struct RelayedPushes {
    order: VecDeque<u64>,
    hashes: BTreeSet<u64>,
}

impl RelayedPushes {
    /// Whether this push arrives for the first time; if so it is remembered.
    pub(super) fn insert_if_new(
        &mut self,
        (from, network, span): (NodeId, &Name, Span),
        rows: &[Unpacked],
    ) -> bool {
        let mut hasher = SipHasher13::new();
        (from, network, span.after, span.through).hash(&mut hasher);
        for row in rows {
            row.entry.dot.hash(&mut hasher);
        }
        let mark = hasher.finish();
        if !self.hashes.insert(mark) {
            return false;
        }
        self.order.push_back(mark);
        if self.order.len() > MAX_REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.hashes.remove(&oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use alloc::{sync::Arc, vec::Vec};
    use core::time::Duration;

    use super::*;
    use crate::entry::{Dot, Entry, Lifetime, RowKey, Writer};

    fn rows(first: u64) -> Vec<Unpacked> {
        let writer = Writer::first_of(NodeId([1; 16]), Lifetime::Owner);
        let row = |sequence| {
            let key = RowKey::within("table".into(), Lifetime::Owner, b"key", writer.node);
            let entry = Entry::new(key, Dot { writer, sequence }, sequence, None);
            Unpacked { entry: Arc::new(entry), age: Duration::ZERO }
        };
        (first..first + 3).map(row).collect()
    }

    #[test]
    fn the_cache_of_forwarded_writes_suppresses_only_identical_messages_and_is_bounded() {
        let (mut relayed_pushes, name) = (RelayedPushes::default(), Name::new("net").unwrap());
        let [from, other] = [2, 3].map(|n| NodeId([n; 16]));
        let (here, there) = (Span::all_but(from), Span::only(from));
        assert!(relayed_pushes.insert_if_new((from, &name, here), &rows(1)));
        assert!(!relayed_pushes.insert_if_new((from, &name, here), &rows(1)));
        assert!(relayed_pushes.insert_if_new((from, &name, there), &rows(1)));
        assert!(relayed_pushes.insert_if_new((other, &name, here), &rows(1)));
        let most = u64::try_from(MAX_REMEMBERED).unwrap();
        assert!(
            (2..most + 2)
                .all(|first| relayed_pushes.insert_if_new((from, &name, here), &rows(first)))
        );
        assert!(relayed_pushes.insert_if_new((from, &name, here), &rows(1)));
        assert_eq!(
            (relayed_pushes.order.len(), relayed_pushes.hashes.len()),
            (MAX_REMEMBERED, MAX_REMEMBERED)
        );
    }
}
