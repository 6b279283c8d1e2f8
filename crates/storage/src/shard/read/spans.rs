//! Finds the first stored page of a page group that can have samples after a given time, so that
//! reading recent data costs the same at any time of day.
//!
//! Keys are ordered by a page's oldest sample, and pages may have any length. The keys alone
//! therefore do not show which earlier pages reach into a range, and the database must read a page
//! to return its key.

use std::collections::BTreeSet;

use hashbrown::HashMap;
use parking_lot::RwLock;

use crate::shard::keys::PageKey;

/// The maximum number of page time spans tracked per source (the series of one target) and day. A
/// day of scrapes every 15 s has about 25.
const MAX_SPANS: usize = 64;

/// The time spans in which a shard's storage pages have samples, by day and source (the series of
/// one target). The spans may be too wide, but every page in the database lies within one.
#[derive(Debug)]
pub(in crate::shard) struct Spans(RwLock<SpanTable>);

#[derive(Debug)]
struct SpanTable {
    /// The days whose page time spans are not fully known, so that reads must start at their first
    /// page.
    unknown_days: BTreeSet<i64>,
    /// The `(oldest, newest)` timestamps of the page time spans of each day and source (the series
    /// of one target), ascending in both values. Every page lies within one span.
    spans: HashMap<(i64, u32), Vec<(i64, i64)>>,
}

/// The position at which to start reading pages to find the samples after a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) struct ScanStart {
    /// The earliest start time of a page that may have samples after the requested time, or `None`
    /// if there is no such page.
    pub(in crate::shard) min_time: Option<i64>,
    /// A timestamp that no sample exceeds in the storage pages that the read skips.
    pub(in crate::shard) skipped_until: i64,
}

impl Spans {
    /// Creates an empty table of page time spans for a database that already has pages on `days`.
    /// The spans of those days count as unknown.
    pub(in crate::shard) fn new(days: impl IntoIterator<Item = i64>) -> Self {
        Self(RwLock::new(SpanTable {
            unknown_days: days.into_iter().collect(),
            spans: HashMap::new(),
        }))
    }

    /// Records the time span that a page covers. Must be called before the page is written.
    pub(in crate::shard) fn record_page_time_span(&self, page: &PageKey) {
        let table = &mut *self.0.write();
        insert_page_time_span_merging_over_limit(
            table.spans.entry((page.day, page.source)).or_default(),
            (page.min_time, page.max_time),
        );
    }

    /// Records that the time spans of all pages of `day` are known, so that reads may skip pages.
    pub(in crate::shard) fn mark_day_time_spans_known(&self, day: i64) {
        self.0.write().unknown_days.remove(&day);
    }

    /// Forgets which time spans the pages of `day` cover, so that reads start at the day's first
    /// page.
    pub(in crate::shard) fn clear_day_time_spans(&self, day: i64) {
        let table = &mut *self.0.write();
        table.unknown_days.insert(day);
        table.spans.retain(|(span_day, _), _| *span_day != day);
    }

    /// Returns where to start reading the pages of one target's series (`source`) on `day` to find
    /// the samples newer than `after` (ms).
    pub(in crate::shard) fn find_page_scan_start(
        &self,
        day: i64,
        source: u32,
        after: i64,
    ) -> ScanStart {
        let table = self.0.read();
        if table.unknown_days.contains(&day) {
            return ScanStart {
                min_time: Some(i64::MIN),
                skipped_until: i64::MIN,
            };
        }
        let spans = table
            .spans
            .get(&(day, source))
            .map_or(&[][..], Vec::as_slice);
        let (older, rest) = spans.split_at(spans.partition_point(|(_, newest)| *newest <= after));
        ScanStart {
            min_time: rest.first().map(|(oldest, _)| *oldest),
            skipped_until: older.last().map_or(i64::MIN, |(_, newest)| *newest),
        }
    }
}

fn insert_page_time_span_merging_over_limit(
    spans: &mut Vec<(i64, i64)>,
    (oldest, newest): (i64, i64),
) {
    if spans[..spans.partition_point(|span| span.0 <= oldest)]
        .last()
        .is_some_and(|span| span.1 >= newest)
    {
        return;
    }

    let within = spans.partition_point(|span| span.0 < oldest)
        ..spans.partition_point(|span| span.1 <= newest);
    spans.splice(within, [(oldest, newest)]);

    // If there are more than `MAX_SPANS` time spans, merge the two adjacent ones with the shortest
    // combined length.
    if spans.len() > MAX_SPANS
        && let Some(at) = (0..MAX_SPANS).min_by_key(|at| spans[at + 1].1.abs_diff(spans[*at].0))
    {
        spans[at].1 = spans.remove(at + 1).1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn page_key(min_time: i64, max_time: i64) -> PageKey {
        PageKey {
            day: 1,
            shard: 0,
            source: 7,
            group: 0,
            is_out_of_order: false,
            min_time,
            max_time,
            number: 0,
        }
    }

    proptest! {
        #[test]
        fn no_page_overlapping_the_range_is_skipped(
            pages in prop::collection::vec((0i64..2000, 0i64..30), 0..300),
            after in -1i64..2100,
        ) {
            let spans = Spans::new([]);
            pages.iter().for_each(|(oldest, length)| spans.record_page_time_span(&page_key(*oldest, oldest + length)));
            let ScanStart { min_time, skipped_until } = spans.find_page_scan_start(1, 7, after);
            let is_skipped = |(oldest, _): &&(i64, i64)| min_time.is_none_or(|first| *oldest < first);
            prop_assert!(skipped_until <= after);
            prop_assert!(pages.iter().filter(is_skipped).all(|(oldest, length)| oldest + length <= skipped_until));
            prop_assert!(spans.0.read().spans.values().all(|spans| spans.len() <= MAX_SPANS));
            if pages.len() <= MAX_SPANS {
                let needed = pages.iter().filter(|(oldest, length)| oldest + length > after);
                prop_assert_eq!(min_time, needed.map(|(oldest, _)| *oldest).min());
            }
        }
    }

    #[test]
    fn day_with_unknown_page_time_spans_is_read_from_its_first_page() {
        let spans = Spans::new([1]);
        [page_key(0, 9), page_key(10, 19)]
            .iter()
            .for_each(|page| spans.record_page_time_span(page));
        assert_eq!(
            spans.find_page_scan_start(1, 7, 15).min_time,
            Some(i64::MIN)
        );
        spans.mark_day_time_spans_known(1);
        assert_eq!(
            spans.find_page_scan_start(1, 7, 15),
            ScanStart {
                min_time: Some(10),
                skipped_until: 9
            }
        );
        spans.clear_day_time_spans(1);
        assert_eq!(
            spans.find_page_scan_start(1, 7, 15).min_time,
            Some(i64::MIN)
        );
        assert!(spans.0.read().spans.is_empty());
    }
}
