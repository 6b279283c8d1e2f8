//! Summaries of the oldest unconfirmed records in one node's remote write queue, used to decide the
//! send order across nodes.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::segment::Position;

/// The fields of a queue record that determine when it may be sent relative to the records of other
/// nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordSummary {
    pub(crate) position: Position,
    /// The time at which the node received the record's samples, as a Unix timestamp in
    /// milliseconds.
    pub(crate) received_at: i64,
    /// The label hash and first timestamp of each series in the record. A scrape record has a
    /// single entry, for its target.
    pub(crate) keys: Vec<(u64, i64)>,
}

/// Consecutive records of a remote write queue, starting at the first one that the remote write
/// endpoint has not confirmed.
#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) records: VecDeque<Arc<RecordSummary>>,
    /// The sample timestamps that the remote write endpoint has not confirmed, by series hash or
    /// scrape target, in queue order.
    timestamps_by_key: HashMap<u64, VecDeque<i64>>,
}

impl Window {
    pub(super) fn push(&mut self, record: Arc<RecordSummary>) {
        for (key, timestamp) in &record.keys {
            self.timestamps_by_key
                .entry(*key)
                .or_default()
                .push_back(*timestamp);
        }
        self.records.push_back(record);
    }

    /// Removes the remote write queue records whose position is before `cursor`.
    pub(super) fn remove_queue_records_before(&mut self, cursor: Position) {
        while let Some(record) = self.records.pop_front_if(|record| record.position < cursor) {
            for (key, _) in &record.keys {
                if let Entry::Occupied(mut entry) = self.timestamps_by_key.entry(*key) {
                    entry.get_mut().pop_front();
                    if entry.get().is_empty() {
                        entry.remove();
                    }
                }
            }
        }
    }

    /// Whether these unconfirmed records include an older sample of one of the series in `record`.
    pub(super) fn has_older_unconfirmed_sample(&self, record: &RecordSummary) -> bool {
        let first = |key| self.timestamps_by_key.get(key).and_then(VecDeque::front);
        record
            .keys
            .iter()
            .any(|(key, timestamp)| first(key).is_some_and(|first| first < timestamp))
    }

    /// Whether these unconfirmed records of a remote write queue reach up to the time at which
    /// `record` was received, so that no earlier record of the queue is missing from them.
    pub(super) fn extends_to_receive_time_of(&self, record: &RecordSummary) -> bool {
        // Check both the first and the last queue record, because the first can have the later
        // receive time if the clock was set back.
        self.records
            .front()
            .into_iter()
            .chain(self.records.back())
            .any(|end| end.received_at >= record.received_at)
    }
}
