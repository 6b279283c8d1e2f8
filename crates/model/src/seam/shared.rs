//! Lists shared between batches, which a consumer recognises without inspecting them.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};

/// A list that several batches may have. Who changes it while others have it gets a copy.
#[derive(Debug)]
pub struct Shared<T>(Arc<Vec<T>>);

/// Recognises a list that was met before, without keeping it.
#[derive(Debug)]
pub(super) struct WeakListRef<T>(Weak<Vec<T>>);

impl<T> Shared<T> {
    /// For recognising this list.
    pub(super) fn met(&self) -> WeakListRef<T> {
        WeakListRef(Arc::downgrade(&self.0))
    }

    /// Whether it is the list that was met, and has not changed since.
    pub(super) fn is(&self, met: &WeakListRef<T>) -> bool {
        // As long as something recognises it, its memory is given to no other, and whoever changes it moves it.
        std::ptr::eq(Arc::as_ptr(&self.0), met.0.as_ptr())
    }
}

impl<T> WeakListRef<T> {
    /// Whether nobody has the list any more.
    pub(super) fn is_gone(&self) -> bool {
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
    fn a_list_is_recognised_until_it_changes() {
        let mut list: Shared<u8> = vec![1, 2].into();
        let met = list.met();
        let copy = list.clone();
        assert!(list.is(&met) && copy.is(&met) && !Shared::from(vec![1, 2]).is(&met));
        drop(copy);
        list.push(3);
        assert!(!list.is(&met), "changed, though nobody else had it");
        let met = list.met();
        assert!(!met.is_gone());
        drop(list);
        assert!(met.is_gone());
        assert!(!Shared::<u8>::default().is(&met) && !Shared::from(vec![1, 2, 3]).is(&met));
    }
}
