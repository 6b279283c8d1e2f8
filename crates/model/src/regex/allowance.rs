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

/// Returns whether the allowance of this thread, if it has one, grants `bytes`.
pub(super) fn reserve(bytes: usize) -> bool {
    current_allowance().is_none_or(|allowance| allowance(bytes))
}
