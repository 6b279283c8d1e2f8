//! A cache of recently compiled small expressions. Dashboards repeat them, and compiling takes longer than a small query.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use super::Regex;

/// Bytes of the longest pattern that is kept.
pub(super) const PATTERN_BYTES: usize = 256;
/// Bytes that one may take when it is compiled.
pub(super) const SIZE_LIMIT: usize = 32 << 10;
/// Bytes that its lazy DFA may take, for each thread that uses it at a time.
pub(super) const DFA_SIZE_LIMIT: usize = 128 << 10;
/// How many are kept.
const KEPT: usize = 64;

/// Newest first.
static RECENT: Mutex<VecDeque<(Box<str>, Regex)>> = Mutex::new(VecDeque::new());

pub(super) fn get(pattern: &str) -> Option<Regex> {
    let recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.iter().find(|(known, _)| **known == *pattern).map(|(_, regex)| regex.clone())
}

pub(super) fn keep(pattern: &str, regex: &Regex) {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.truncate(KEPT - 1);
    recent.push_front((pattern.into(), regex.clone()));
}
