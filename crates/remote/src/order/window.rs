//! The oldest unconfirmed records of one node's queue, reduced to the fields that decide their order.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::segment::Position;

/// What decides when a record may be sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) at: Position,
    /// When its node received it, ms.
    pub(crate) received: i64,
    /// A hash of each series with its first timestamp. A scrape has one entry, for its target.
    pub(crate) keys: Vec<(u64, i64)>,
}

/// Consecutive records, from the first one that the receiver has not confirmed.
#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) records: VecDeque<Arc<Summary>>,
    /// The timestamps of each key, in the order of the queue.
    pending: HashMap<u64, VecDeque<i64>>,
}

impl Window {
    pub(super) fn push(&mut self, record: Arc<Summary>) {
        for (key, timestamp) in &record.keys {
            self.pending.entry(*key).or_default().push_back(*timestamp);
        }
        self.records.push_back(record);
    }

    /// Forgets the records before `cursor`.
    pub(super) fn confirm(&mut self, cursor: Position) {
        while let Some(record) = self.records.pop_front_if(|record| record.at < cursor) {
            for (key, _) in &record.keys {
                if let Entry::Occupied(mut entry) = self.pending.entry(*key) {
                    entry.get_mut().pop_front();
                    if entry.get().is_empty() {
                        entry.remove();
                    }
                }
            }
        }
    }

    /// Whether it has an older sample of a series of `record`.
    pub(super) fn precedes(&self, record: &Summary) -> bool {
        let first = |key| self.pending.get(key).and_then(VecDeque::front);
        record.keys.iter().any(|(key, timestamp)| first(key).is_some_and(|first| first < timestamp))
    }

    /// Whether it has every record that its node received before `record`.
    pub(super) fn covers(&self, record: &Summary) -> bool {
        // Both ends, since a clock can be set back.
        self.records.front().into_iter().chain(self.records.back()).any(|end| end.received >= record.received)
    }
}
