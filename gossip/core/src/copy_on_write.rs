//! State that many nodes in one process share until one of them changes it.

use alloc::sync::Arc;
use core::ops::{Deref, DerefMut};

/// A copy-on-write value. Cloning increments a reference count, and the first mutation makes a private copy.
/// Only the simulator shares values, so production code never copies.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// Wraps a value that is not shared yet.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }

    /// Whether both are the same allocation, so that their contents need no comparison.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn modifying_a_clone_leaves_the_original_unchanged() {
        let one = Shared::new(vec![1]);
        let mut other = one.clone();
        assert!(other.is(&one));
        other.push(2);
        assert!(!other.is(&one));
        assert_eq!((&**one, &**other), (&[1][..], &[1, 2][..]));
    }
}
