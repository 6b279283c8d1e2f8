//! Recovers each target's last scraped series from the queue after a restart, so that series that
//! vanished meanwhile are detected.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;

use model::{Labels, is_stale};

use crate::record::{Item, ItemReader};
use crate::segment::{self, HEADER_BYTES};

/// The scrape interval in milliseconds that is assumed when it cannot be derived from the queue.
const DEFAULT_SCRAPE_INTERVAL_MS: i64 = 60_000;

/// The last scrape of a target before this process began.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LastScrape {
    pub(crate) series: Vec<Labels>,
    /// The time of the scrape in milliseconds.
    pub(crate) timestamp: i64,
    /// The time since the preceding scrape in milliseconds.
    pub(crate) interval: i64,
}

/// Reads the last scrape of each target from `segments`, which must be in ascending order. Records
/// that cannot be decoded are skipped.
pub(crate) fn read_last_scrapes_from_remote_write_queue(
    dir: &Path,
    segments: &[u64],
) -> io::Result<HashMap<u64, LastScrape>> {
    let mut targets: HashMap<u64, LastScrape> = HashMap::new();
    for number in segments {
        let file = File::open(segment::queue_segment_file_path(dir, *number))?;
        let end = file.metadata()?.len();
        let mut offset = HEADER_BYTES;
        let mut series = HashMap::new();
        loop {
            let chunk = segment::read_segment_records(&file, *number, offset, end)?;
            if chunk.records.is_empty() {
                break;
            }
            offset = chunk.next_offset;
            for record in &chunk.records {
                update_last_scrapes_from_queue_record(
                    ItemReader::new(&chunk.bytes[record.payload.clone()]),
                    &mut series,
                    &mut targets,
                );
            }
        }
    }
    Ok(targets)
}

/// Updates the last scrapes in `targets` from one queue record. `series` holds the series that the
/// record's segment has defined so far.
fn update_last_scrapes_from_queue_record(
    mut items: ItemReader<'_>,
    series: &mut HashMap<u32, Labels>,
    targets: &mut HashMap<u64, LastScrape>,
) {
    let mut present = Vec::new();
    while let Ok(Some(item)) = items.decode_next_record_item() {
        match item {
            Item::Series { number, labels } => {
                if let Ok(labels) = Labels::from_canonical_bytes(labels) {
                    series.insert(number, labels);
                }
            }
            Item::Float { series, sample, .. } if !is_stale(sample.value) => present.push(series),
            Item::Histogram { series, .. } => present.push(series),
            Item::Float { .. } | Item::Exemplar { .. } | Item::Metadata(_) | Item::Received(_) => {}
            Item::Scrape {
                target,
                timestamp,
                untracked,
            } => {
                let tracked = present
                    .drain(..)
                    .filter(|number| !untracked.contains(number));
                let scraped_series: Vec<Labels> = tracked
                    .filter_map(|number| series.get(&number).cloned())
                    .collect();
                let elapsed = targets
                    .remove(&target)
                    .map(|last| timestamp - last.timestamp);
                let interval = elapsed
                    .filter(|interval| *interval > 0)
                    .unwrap_or(DEFAULT_SCRAPE_INTERVAL_MS);
                if !scraped_series.is_empty() {
                    targets.insert(
                        target,
                        LastScrape {
                            series: scraped_series,
                            timestamp,
                            interval,
                        },
                    );
                }
            }
        }
    }
}
