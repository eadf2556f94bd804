//! The content of a disk: a map from keys to records, which may be shared with other disks.

use std::{collections::BTreeMap, sync::Arc};

use netdb_core::node::DiskOp;

/// Records that many disks share.
pub type Common = Arc<BTreeMap<Vec<u8>, Vec<u8>>>;

/// The records on a simulated disk. To save memory, several disks can share a base set of records, and each stores only
/// its differences from that set.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// The records that override the shared records; `None` marks a shared record as deleted.
    own: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    common: Common,
}

impl Content {
    /// All records.
    pub fn iter(&self) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        let own = self.own.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        own.chain(self.common.iter().filter(|(key, _)| !self.own.contains_key(*key)))
    }

    /// Writes a record, or removes it.
    pub fn apply(&mut self, DiskOp { mut key, value }: DiskOp) {
        // Free the spare capacity of the node's buffers, which would waste a lot of memory in a simulation with many
        // nodes.
        key.shrink_to_fit();
        match value {
            Some(mut value) => {
                value.shrink_to_fit();
                self.own.insert(key, Some(value));
            }
            None if self.common.contains_key(&key) => {
                self.own.insert(key, None);
            }
            None => {
                self.own.remove(&key);
            }
        }
    }

    /// Adopts `common` as the shared records, dropping this disk's own records with the same keys.
    pub fn share(&mut self, common: &Common) {
        if !self.common.is_empty() {
            let own: Vec<_> =
                self.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
            self.own = own.into_iter().map(|(key, value)| (key, Some(value))).collect();
        }
        self.own.retain(|key, _| !common.contains_key(key));
        self.common = Arc::clone(common);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(key: u8, value: Option<u8>) -> DiskOp {
        DiskOp { key: vec![key], value: value.map(|value| vec![value]) }
    }

    fn shown(content: &Content) -> Vec<(u8, u8)> {
        let mut all: Vec<_> = content.iter().map(|(key, value)| (key[0], value[0])).collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn shared_records_are_visible_until_a_disk_overrides_them() {
        let common: Common = Arc::new([(vec![1], vec![1]), (vec![2], vec![1])].into());
        let mut content = Content::default();
        content.apply(op(1, Some(9)));
        content.apply(op(3, Some(9)));
        content.share(&common);
        assert_eq!(shown(&content), [(1, 1), (2, 1), (3, 9)]);
        content.apply(op(1, None));
        content.apply(op(2, Some(2)));
        content.apply(op(3, None));
        assert_eq!(shown(&content), [(2, 2)]);
        content.share(&Common::default());
        assert_eq!(shown(&content), [(2, 2)], "what was common is its own now");
    }
}
