//! Lets a request pay for the regular expressions that are compiled on its behalf.
//!
//! Ten bytes of a pattern can compile to megabytes, and patterns occur in queries, rules, silences
//! and configurations. So the allowance belongs to the thread, and no parser has to pass it on.

use std::cell::RefCell;
use std::sync::Arc;

/// Reserves the given number of bytes, and returns whether that has succeeded.
pub type Allowance = Arc<dyn Fn(usize) -> bool + Send + Sync>;

thread_local! {
    static CURRENT: RefCell<Option<Allowance>> = const { RefCell::new(None) };
}

/// Returns the allowance of this thread, for work that it hands to another.
pub fn current_allowance() -> Option<Allowance> {
    CURRENT.with_borrow(Clone::clone)
}

/// Runs `work`, in which compiling fails once `allowance` has refused memory.
pub fn with_allowance<T>(allowance: Option<Allowance>, work: impl FnOnce() -> T) -> T {
    /// Restores the previous allowance, also after a panic.
    struct Restore(Option<Allowance>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }
    let _restore = Restore(CURRENT.replace(allowance));
    work()
}

/// Like [`with_allowance`], for a future. Tasks that it spawns have no allowance.
pub async fn poll_with_allowance<T>(
    allowance: Option<Allowance>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|cx| with_allowance(allowance.clone(), || work.as_mut().poll(cx))).await
}

/// Returns whether the allowance of this thread, if it has one, grants `bytes`.
pub(super) fn reserve(bytes: usize) -> bool {
    current_allowance().is_none_or(|allowance| allowance(bytes))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::regex::Regex;

    #[test]
    fn compiling_pays_by_size_and_fails_only_within_an_allowance_that_refuses() {
        let paid = Arc::new(AtomicUsize::new(0));
        let total = Arc::clone(&paid);
        let allowance: Allowance =
            Arc::new(move |bytes| total.fetch_add(bytes, Ordering::Relaxed) + bytes < 1 << 20);
        with_allowance(Some(allowance), || {
            assert!(Regex::compile_without_captures("a|b").is_ok());
            assert_eq!(paid.load(Ordering::Relaxed), 0);
            assert!(Regex::compile_anchored("(a+)b").is_ok());
            assert_eq!(paid.load(Ordering::Relaxed), 32 << 10);

            let large = || Regex::compile_without_captures(r"\pL{50}");
            assert!(large().unwrap_err().0.contains("no memory"));
            assert!(with_allowance(None, large).is_ok());
        });
        assert!(current_allowance().is_none());
    }
}
