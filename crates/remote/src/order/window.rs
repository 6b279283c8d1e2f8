//! The oldest unconfirmed records of one node's queue, reduced to the fields that decide their order.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::segment::Position;

/// The fields of a record that determine when it may be sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordSummary {
    pub(crate) position: Position,
    /// When the record's node received it, in milliseconds.
    pub(crate) received_at: i64,
    /// A hash of each series with its first timestamp. A scrape has one entry, for its target.
    pub(crate) keys: Vec<(u64, i64)>,
}

/// Consecutive records of a queue, starting at the first one that the endpoint has not confirmed.
#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) records: VecDeque<Arc<RecordSummary>>,
    /// The timestamps of each key, in the order of the queue.
    pending: HashMap<u64, VecDeque<i64>>,
}

impl Window {
    pub(super) fn push(&mut self, record: Arc<RecordSummary>) {
        for (key, timestamp) in &record.keys {
            self.pending.entry(*key).or_default().push_back(*timestamp);
        }
        self.records.push_back(record);
    }

    /// Removes the records before `cursor`.
    pub(super) fn remove_before(&mut self, cursor: Position) {
        while let Some(record) = self.records.pop_front_if(|record| record.position < cursor) {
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

    /// Whether the window has an older sample of one of the series in `record`.
    pub(super) fn has_older_sample(&self, record: &RecordSummary) -> bool {
        let first = |key| self.pending.get(key).and_then(VecDeque::front);
        record.keys.iter().any(|(key, timestamp)| first(key).is_some_and(|first| first < timestamp))
    }

    /// Whether the window has every record that its node received before `record` was received.
    pub(super) fn covers_receive_time(&self, record: &RecordSummary) -> bool {
        // Check both ends of the window, because a clock can be set back.
        self.records
            .front()
            .into_iter()
            .chain(self.records.back())
            .any(|end| end.received_at >= record.received_at)
    }
}
