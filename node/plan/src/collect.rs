//! Builds small B-trees without sorting.
//!
//! `collect` into a `BTreeMap` or `BTreeSet` sorts first, and the compiler generates another copy of the sort and of the
//! bulk builder for each call. Keep `collect` where the number of items grows with the endpoints: it is faster there.

/// An alternative to [`Iterator::collect`] that inserts one item after the other.
pub(crate) trait CollectSmall: Iterator + Sized {
    fn collect_small<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectSmall for I {}
