//! Recovers each target's last scraped series from the queue after a restart, so that series that vanished meanwhile are
//! detected.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;

use model::{Labels, is_stale};

use crate::record::{Item, Items};
use crate::segment::{self, HEADER};

/// A scrape interval where the queue does not tell, ms.
const USUAL: i64 = 60_000;

/// The last scrape of a target before this process began.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LastScrape {
    pub(crate) series: Vec<Labels>,
    /// When it was, ms.
    pub(crate) timestamp: i64,
    /// Between it and the one before, ms.
    pub(crate) interval: i64,
}

/// The last scrapes in these segments, which are ascending, by target. What cannot be read is left out.
pub(crate) fn read(dir: &Path, segments: &[u64]) -> io::Result<HashMap<u64, LastScrape>> {
    let mut targets: HashMap<u64, LastScrape> = HashMap::new();
    for number in segments {
        let file = File::open(segment::path(dir, *number))?;
        let end = file.metadata()?.len();
        let (mut at, mut series) = (HEADER, HashMap::new());
        loop {
            let chunk = segment::read(&file, *number, at, end)?;
            if chunk.records.is_empty() {
                break;
            }
            at = chunk.next;
            for record in &chunk.records {
                take(Items::new(&chunk.bytes[record.payload.clone()]), &mut series, &mut targets);
            }
        }
    }
    Ok(targets)
}

/// Takes note of a record; `series` are those that its segment has named so far.
fn take(mut items: Items<'_>, series: &mut HashMap<u32, Labels>, targets: &mut HashMap<u64, LastScrape>) {
    let mut has = Vec::new();
    while let Ok(Some(item)) = items.next() {
        match item {
            Item::Series { number, labels } => {
                if let Ok(labels) = Labels::from_canonical(labels) {
                    series.insert(number, labels);
                }
            }
            Item::Float { series, sample, .. } if !is_stale(sample.value) => has.push(series),
            Item::Histogram { series, .. } => has.push(series),
            Item::Float { .. } | Item::Exemplar { .. } | Item::Metadata(_) | Item::Received(_) => {}
            Item::Scrape { target, timestamp, untracked } => {
                let tracked = has.drain(..).filter(|number| !untracked.contains(number));
                let found: Vec<Labels> = tracked.filter_map(|number| series.get(&number).cloned()).collect();
                let before = targets.remove(&target).map(|last| timestamp - last.timestamp);
                let interval = before.filter(|interval| *interval > 0).unwrap_or(USUAL);
                if !found.is_empty() {
                    targets.insert(target, LastScrape { series: found, timestamp, interval });
                }
            }
        }
    }
}
