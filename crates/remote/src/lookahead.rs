//! Reads the queue ahead of the send position, and summarises each record for `order`.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::order::Summary;
use crate::reader::Reader;
use crate::record::{Item, Items};
use crate::segment::{Chunk, Position, Record};

/// Keys of one record at most, so that it fits into a message between nodes.
const MAX_KEYS: usize = 1_000_000;

/// A record that has been read and not yet put into requests.
pub(crate) struct PendingRecord {
    chunk: Arc<Chunk>,
    pub(crate) record: Record,
    pub(crate) summary: Arc<Summary>,
}

impl PendingRecord {
    pub(crate) fn items(&self) -> Items<'_> {
        Items::new(&self.chunk.bytes[self.record.payload.clone()])
    }
}

/// A reader of the queue.
pub(crate) struct Lookahead {
    reader: Reader,
    /// The key of each series number; `None` in an agent, which has no other nodes.
    keys: Option<Vec<u64>>,
}

impl Lookahead {
    /// Reads from the beginning of `segment`.
    pub(crate) fn new(dir: PathBuf, segment: u64, has_peers: bool) -> Self {
        Self { reader: Reader::new(dir, segment), keys: has_peers.then(Vec::new) }
    }

    /// The next records before `end`; none there. Their summaries have keys only `with_keys`. Blocks.
    pub(crate) fn next(&mut self, end: Position, with_keys: bool) -> io::Result<Vec<PendingRecord>> {
        let Some(chunk) = self.reader.next(end)?.map(Arc::new) else { return Ok(Vec::new()) };
        let waiting = |record: &Record| {
            let items = Items::new(&chunk.bytes[record.payload.clone()]);
            let summary =
                self.keys.as_mut().map(|keys| summarise(items, keys, with_keys)).unwrap_or_default();
            let summary = Arc::new(Summary { at: record.at, ..summary });
            PendingRecord { chunk: Arc::clone(&chunk), record: record.clone(), summary }
        };
        Ok(chunk.records.iter().map(waiting).collect())
    }
}

fn summarise(mut items: Items<'_>, by_number: &mut Vec<u64>, with_keys: bool) -> Summary {
    let (mut keys, mut received, mut newest) = (Vec::new(), None, i64::MIN);
    // Damage is reported when the record is sent.
    while let Ok(Some(item)) = items.next() {
        let (series, timestamp) = match item {
            Item::Float { series, sample, .. } => (series, sample.timestamp),
            Item::Histogram { series, timestamp, .. } => (series, timestamp),
            Item::Series { number, labels } => {
                by_number.resize(by_number.len().max(number as usize + 1), 0);
                by_number[number as usize] = xxh3_64(labels);
                continue;
            }
            Item::Scrape { target, timestamp, .. } => {
                keys = vec![(target, timestamp)];
                continue;
            }
            Item::Received(time) => {
                received = Some(time);
                continue;
            }
            Item::Exemplar { .. } | Item::Metadata(_) => continue,
        };
        newest = newest.max(timestamp);
        if let Some(key) = by_number.get(series as usize).filter(|_| with_keys && keys.len() < MAX_KEYS)
            && keys.last().is_none_or(|(last, _)| last != key)
        {
            keys.push((*key, timestamp));
        }
    }
    // Records of earlier versions do not say when they were received.
    Summary { at: Position::default(), received: received.unwrap_or(newest), keys }
}
