//! Stores the latest valid announcement of each node, so that deleting, corrupting or replaying a row has no
//! effect.

use alloc::{collections::BTreeMap, sync::Arc};

use netdb_gossip_core::identity::{ClusterId, NodeId};

use super::announcement::{Announcement, Invalid};

/// Announcements by node. Clones share them.
#[derive(Clone, Debug)]
pub struct Directory {
    cluster: ClusterId,
    by_node: BTreeMap<NodeId, (Arc<[u8]>, Arc<Announcement>)>,
}

impl Directory {
    /// Creates an empty directory that accepts announcements for `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, by_node: BTreeMap::new() }
    }

    /// Verifies and stores a row, unless a newer announcement of its node is known. Returns that node.
    ///
    /// # Errors
    /// The row is malformed or has an invalid signature.
    pub fn insert(&mut self, row: &[u8]) -> Result<NodeId, Invalid> {
        let found = Announcement::open(self.cluster, row)?;
        let node = found.node();
        if self.get(node).is_none_or(|known| known.serial < found.serial) {
            self.by_node.insert(node, (row.into(), Arc::new(found)));
        }
        Ok(node)
    }

    /// Removes a node's announcement.
    pub fn remove(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    /// The announcement of a node.
    pub fn get(&self, node: NodeId) -> Option<&Arc<Announcement>> {
        self.by_node.get(&node).map(|(_, announcement)| announcement)
    }

    /// A node's announcement in its encoded, signed form.
    pub fn row(&self, node: NodeId) -> Option<&Arc<[u8]>> {
        self.by_node.get(&node).map(|(row, _)| row)
    }

    /// All announcements.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Arc<Announcement>)> {
        self.by_node.iter().map(|(node, (_, announcement))| (*node, announcement))
    }
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Identity;

    use super::*;
    use crate::wireguard::Keys;

    #[test]
    fn replayed_older_wireguard_announcement_is_ignored() {
        let cluster = ClusterId([7; 16]);
        let keys = Keys::new(cluster, &Identity::from_bytes(&[1; Identity::LEN]));
        let first = keys.announcement(5, 7941);
        let mut second = keys.announcement(5, 9000);
        second.serial = 1;
        let mut directory = Directory::new(cluster);
        for announcement in [&first, &second, &first] {
            assert_eq!(directory.insert(&keys.sign(announcement)), Ok(first.node()));
        }
        assert_eq!(directory.insert(b"rubbish"), Err(Invalid::Malformed));
        assert_eq!(**directory.get(first.node()).unwrap(), second);
    }
}
