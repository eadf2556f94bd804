//! The latest valid announcement of each node. A row that is deleted, broken or turned back changes nothing here.

use alloc::{collections::BTreeMap, sync::Arc};

use netdb_gossip_core::identity::{ClusterId, NodeId};

use super::announcement::{Announcement, Invalid};

/// Announcements by node. Clones share them.
#[derive(Clone, Debug)]
pub struct Directory {
    cluster: ClusterId,
    all: BTreeMap<NodeId, (Arc<[u8]>, Arc<Announcement>)>,
}

impl Directory {
    /// An empty one.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, all: BTreeMap::new() }
    }

    /// Takes the value of a row, unless a later one of its node is known. Returns that node.
    ///
    /// # Errors
    /// It is no announcement.
    pub fn insert(&mut self, row: &[u8]) -> Result<NodeId, Invalid> {
        let found = Announcement::open(self.cluster, row)?;
        let node = found.node();
        if self.get(node).is_none_or(|known| known.serial < found.serial) {
            self.all.insert(node, (row.into(), Arc::new(found)));
        }
        Ok(node)
    }

    /// Forgets a node.
    pub fn remove(&mut self, node: NodeId) {
        self.all.remove(&node);
    }

    /// The announcement of a node.
    pub fn get(&self, node: NodeId) -> Option<&Arc<Announcement>> {
        self.all.get(&node).map(|(_, announcement)| announcement)
    }

    /// The same as the value of its row.
    pub fn row(&self, node: NodeId) -> Option<&Arc<[u8]>> {
        self.all.get(&node).map(|(row, _)| row)
    }

    /// All announcements.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Arc<Announcement>)> {
        self.all.iter().map(|(node, (_, announcement))| (*node, announcement))
    }
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Identity;

    use super::*;
    use crate::wireguard::Keys;

    #[test]
    fn an_earlier_announcement_cannot_be_played_back() {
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
