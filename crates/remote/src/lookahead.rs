//! Reads the remote write queue ahead of the send position, and summarises each record so that the
//! `order` module can keep samples in order across nodes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::order::RecordSummary;
use crate::reader::Reader;
use crate::record::{Item, ItemReader};
use crate::segment::{Chunk, Position, Record};

/// The maximum number of series keys in the summary of a record, so that the summary fits in a
/// message between nodes.
const MAX_KEYS_PER_RECORD: usize = 1_000_000;

/// A queue record that has been read from disk and not yet put into remote write requests.
pub(crate) struct PendingRecord {
    chunk: Arc<Chunk>,
    pub(crate) record: Record,
    pub(crate) summary: Arc<RecordSummary>,
}

impl PendingRecord {
    pub(crate) fn queue_item_reader(&self) -> ItemReader<'_> {
        ItemReader::new(&self.chunk.bytes[self.record.payload.clone()])
    }
}

/// Reads records from the queue ahead of the send position, and summarises them.
pub(crate) struct Lookahead {
    reader: Reader,
    /// The label hash of each series, indexed by series number; `None` in agent mode, which has no
    /// other nodes.
    keys: Option<Vec<u64>>,
}

impl Lookahead {
    /// Creates a lookahead that reads the queue from the beginning of `segment`.
    pub(crate) fn new(dir: PathBuf, segment: u64, has_peers: bool) -> Self {
        Self {
            reader: Reader::new(dir, segment),
            keys: has_peers.then(Vec::new),
        }
    }

    /// Reads the next records before `end`; returns none once `end` is reached. Summaries include
    /// series keys only if `with_keys`. Blocks on I/O.
    pub(crate) fn read_next_records(
        &mut self,
        end: Position,
        with_keys: bool,
    ) -> io::Result<Vec<PendingRecord>> {
        let Some(chunk) = self.reader.read_next_record_batch(end)?.map(Arc::new) else {
            return Ok(Vec::new());
        };
        let to_pending = |record: &Record| {
            let items = ItemReader::new(&chunk.bytes[record.payload.clone()]);
            let summary = self
                .keys
                .as_mut()
                .map(|keys| summarise_queue_record(items, keys, with_keys))
                .unwrap_or_default();
            let summary = Arc::new(RecordSummary {
                position: record.position,
                ..summary
            });
            PendingRecord {
                chunk: Arc::clone(&chunk),
                record: record.clone(),
                summary,
            }
        };
        Ok(chunk.records.iter().map(to_pending).collect())
    }
}

fn summarise_queue_record(
    mut items: ItemReader<'_>,
    key_by_number: &mut Vec<u64>,
    with_keys: bool,
) -> RecordSummary {
    let mut keys = Vec::new();
    let mut received = None;
    let mut max_timestamp = i64::MIN;
    // A decoding error only ends the summary of this queue record; the corruption is reported
    // later, when the record is sent.
    while let Ok(Some(item)) = items.decode_next_record_item() {
        let (series, timestamp) = match item {
            Item::Float { series, sample, .. } => (series, sample.timestamp),
            Item::Histogram {
                series, timestamp, ..
            } => (series, timestamp),
            Item::Series { number, labels } => {
                key_by_number.resize(key_by_number.len().max(number as usize + 1), 0);
                key_by_number[number as usize] = xxh3_64(labels);
                continue;
            }
            Item::Scrape {
                target, timestamp, ..
            } => {
                keys = vec![(target, timestamp)];
                continue;
            }
            Item::Received(time) => {
                received = Some(time);
                continue;
            }
            Item::Exemplar { .. } | Item::Metadata(_) => continue,
        };

        max_timestamp = max_timestamp.max(timestamp);
        if let Some(key) = key_by_number
            .get(series as usize)
            .filter(|_| with_keys && keys.len() < MAX_KEYS_PER_RECORD)
            && keys.last().is_none_or(|(last, _)| last != key)
        {
            keys.push((*key, timestamp));
        }
    }

    // For a record without a receive time, its newest timestamp is used.
    RecordSummary {
        position: Position::default(),
        received_at: received.unwrap_or(max_timestamp),
        keys,
    }
}
