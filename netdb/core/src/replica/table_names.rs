//! Interns table names, so that all rows of a table share one allocation.

use alloc::{collections::BTreeSet, sync::Arc};

/// Unused names are dropped when the set reaches twice the number of used names plus this margin.
const MAX_SPARE: usize = 16;

#[derive(Clone, Debug, Default)]
pub(super) struct TableNames {
    names: BTreeSet<Arc<str>>,
    /// The number of names that were still in use when unused names were last dropped.
    used: usize,
}

impl TableNames {
    pub(super) fn get(&self, table: &str) -> Option<Arc<str>> {
        self.names.get(table).cloned()
    }

    /// Returns the interned copy of a table name, and creates it if necessary.
    pub(super) fn intern(&mut self, table: &str) -> Arc<str> {
        if let Some(known) = self.get(table) {
            return known;
        }
        if self.names.len() >= 2 * self.used + MAX_SPARE {
            self.names.retain(|name| Arc::strong_count(name) > 1);
            self.used = self.names.len();
        }
        let table: Arc<str> = table.into();
        self.names.insert(Arc::clone(&table));
        table
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn unused_interned_names_are_dropped() {
        let mut names = TableNames::default();
        let used = names.intern("used");
        for n in 0..1000 {
            names.intern(&n.to_string());
            assert!(names.names.len() <= 2 + MAX_SPARE);
        }
        assert!(Arc::ptr_eq(&used, &names.intern("used")));
    }
}
