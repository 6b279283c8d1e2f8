//! A cache of recently compiled small regular expressions. Dashboards repeat them, and compiling
//! takes longer than a small query.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use super::Regex;

/// The maximum length of a cached pattern in bytes.
pub(super) const MAX_PATTERN_BYTES: usize = 256;
/// The maximum compiled size of a cached expression in bytes.
pub(super) const SIZE_LIMIT: usize = 32 << 10;
/// The maximum size of a cached expression's lazy DFA in bytes, for each thread that uses it
/// concurrently.
pub(super) const DFA_SIZE_LIMIT: usize = 128 << 10;
/// The maximum number of cached regular expressions.
const CAPACITY: usize = 64;

/// The cached expressions by pattern, newest first.
static RECENT: Mutex<VecDeque<(Box<str>, Regex)>> = Mutex::new(VecDeque::new());

pub(super) fn get_cached_regex(pattern: &str) -> Option<Regex> {
    let recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent
        .iter()
        .find(|(cached, _)| **cached == *pattern)
        .map(|(_, regex)| regex.clone())
}

pub(super) fn insert_regex_into_cache(pattern: &str, regex: &Regex) {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.truncate(CAPACITY - 1);
    recent.push_front((pattern.into(), regex.clone()));
}
