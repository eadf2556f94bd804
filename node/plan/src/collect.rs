//! Builds small B-trees by inserting items one at a time, which generates less code than `collect`.
//!
//! `collect` into a `BTreeMap` or `BTreeSet` sorts first, and the compiler generates another copy of the sort and of
//! the bulk builder for each call. Keep using `collect` for collections that grow with the number of endpoints, because
//! it is faster for them.

/// An alternative to [`Iterator::collect`] that inserts one item after the other.
pub(crate) trait CollectSmall: Iterator + Sized {
    fn collect_small<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectSmall for I {}
