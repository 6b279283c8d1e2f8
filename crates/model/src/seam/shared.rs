//! Lists shared between write batches, so that a consumer can recognise a repeated list by its
//! address without comparing contents.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};

/// A copy-on-write list that several batches may share.
#[derive(Debug)]
pub struct Shared<T>(Arc<Vec<T>>);

/// A weak reference that identifies a shared list seen earlier, without keeping its contents alive.
#[derive(Debug)]
pub(super) struct WeakListRef<T>(Weak<Vec<T>>);

impl<T> Shared<T> {
    /// Returns a weak reference with which this list can be identified later.
    pub(super) fn downgrade(&self) -> WeakListRef<T> {
        WeakListRef(Arc::downgrade(&self.0))
    }

    /// Whether this is the list that `weak` refers to, and it has not changed since.
    pub(super) fn is_same_list(&self, weak: &WeakListRef<T>) -> bool {
        // While a weak reference exists, the allocation is not reused, and any mutation moves the
        // list to a new allocation.
        std::ptr::eq(Arc::as_ptr(&self.0), weak.0.as_ptr())
    }
}

impl<T> WeakListRef<T> {
    /// Whether the list has been dropped by all its owners.
    pub(super) fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> From<Vec<T>> for Shared<T> {
    fn from(list: Vec<T>) -> Self {
        Self(Arc::new(list))
    }
}

impl<T> Deref for Shared<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        Arc::make_mut(&mut self.0)
    }
}

impl<'a, T> IntoIterator for &'a Shared<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_reference_identifies_a_shared_list_until_it_is_mutated() {
        let mut list: Shared<u8> = vec![1, 2].into();
        let weak = list.downgrade();
        let copy = list.clone();
        assert!(
            list.is_same_list(&weak)
                && copy.is_same_list(&weak)
                && !Shared::from(vec![1, 2]).is_same_list(&weak)
        );
        drop(copy);
        list.push(3);
        assert!(
            !list.is_same_list(&weak),
            "a mutation is detected even without other owners"
        );
        let weak = list.downgrade();
        assert!(!weak.is_dropped());
        drop(list);
        assert!(weak.is_dropped());
        assert!(
            !Shared::<u8>::default().is_same_list(&weak)
                && !Shared::from(vec![1, 2, 3]).is_same_list(&weak)
        );
    }
}
