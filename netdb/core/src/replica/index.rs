//! Wrappers that sort reference-counted entries in different orders, so that an index costs one pointer per entry
//! instead of a copy of the key.

use alloc::sync::Arc;
use core::{borrow::Borrow, cmp::Ordering};

use crate::entry::{Entry, RowKey};

macro_rules! ordered_by {
    ($(#[$doc:meta])* $name:ident, |$entry:ident| $key:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub(super) struct $name(pub(super) Arc<Entry>);

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                let left = { let $entry = &self.0; $key };
                let right = { let $entry = &other.0; $key };
                left.cmp(&right)
            }
        }
        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other) == Ordering::Equal
            }
        }
        impl Eq for $name {}
    };
}

ordered_by!(
    /// An entry ordered by its row key.
    ByRow,
    |e| &e.row
);
ordered_by!(
    /// Orders entries by timestamp, earliest first. Used for writes that are quarantined because they are dated in the
    /// future.
    ByStamp,
    |e| (e.at, &e.dot)
);

impl Borrow<RowKey> for ByRow {
    fn borrow(&self) -> &RowKey {
        &self.0.row
    }
}
