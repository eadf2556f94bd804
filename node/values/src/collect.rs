//! Builds small B-trees by inserting items one at a time, which generates less code than `collect`.
//!
//! `collect` into a B-tree sorts first. The compiler generates 5 kB of sorting code for each call that builds a map, and
//! for each element type of a set. Keep using `collect` on hot paths with thousands of items, because it is faster there.

/// An alternative to [`Iterator::collect`] that inserts one item after the other.
pub trait CollectSmall: Iterator + Sized {
    /// Collects the items. As with `collect`, a map keeps the last value of a repeated key.
    fn collect_small<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectSmall for I {}
