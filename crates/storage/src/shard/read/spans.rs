//! Finds the first stored page of a group for a given time, so that reading recent data costs the same at any time of day.
//!
//! Keys are ordered by a page's oldest sample, and pages may have any length. The keys alone therefore do not show which
//! earlier pages reach into a range, and the database must read a page to return its key.

use std::collections::BTreeSet;

use hashbrown::HashMap;
use parking_lot::RwLock;

use crate::shard::keys::PageKey;

/// The most spans of a source's day; a day of scrapes every 15 s has about 25.
const MOST: usize = 64;

/// The times that the pages of a shard cover, by day and source: never less than those of the database.
#[derive(Debug)]
pub(in crate::shard) struct Spans(RwLock<SpanTable>);

#[derive(Debug)]
struct SpanTable {
    /// Days with pages that may not be among `spans`.
    unknown: BTreeSet<i64>,
    /// Oldest and newest time, both ascending. Each page lies within one.
    spans: HashMap<(i64, u32), Vec<(i64, i64)>>,
}

/// Where to begin for the samples after some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) struct Start {
    /// No page with such samples begins before it; `None` where there is no such page.
    pub(in crate::shard) min_time: Option<i64>,
    /// The pages that are passed over have no sample after it.
    pub(in crate::shard) passed: i64,
}

impl Spans {
    /// For a database that has pages of `days`.
    pub(in crate::shard) fn new(days: impl IntoIterator<Item = i64>) -> Self {
        Self(RwLock::new(SpanTable { unknown: days.into_iter().collect(), spans: HashMap::new() }))
    }

    /// Takes note of a page, which must be done before it is written.
    pub(in crate::shard) fn add(&self, page: &PageKey) {
        let known = &mut *self.0.write();
        cover(known.spans.entry((page.day, page.source)).or_default(), (page.min_time, page.max_time));
    }

    /// Takes note that every page of `day` was added.
    pub(in crate::shard) fn set_known(&self, day: i64) {
        self.0.write().unknown.remove(&day);
    }

    /// Frees what is known of `day`: its pages are read from the first on.
    pub(in crate::shard) fn forget(&self, day: i64) {
        let known = &mut *self.0.write();
        known.unknown.insert(day);
        known.spans.retain(|(of, _), _| *of != day);
    }

    /// For the samples of a source on `day` that are newer than `after`, ms.
    pub(in crate::shard) fn start(&self, day: i64, source: u32, after: i64) -> Start {
        let known = self.0.read();
        if known.unknown.contains(&day) {
            return Start { min_time: Some(i64::MIN), passed: i64::MIN };
        }
        let spans = known.spans.get(&(day, source)).map_or(&[][..], Vec::as_slice);
        let (older, rest) = spans.split_at(spans.partition_point(|(_, newest)| *newest <= after));
        Start {
            min_time: rest.first().map(|(oldest, _)| *oldest),
            passed: older.last().map_or(i64::MIN, |(_, newest)| *newest),
        }
    }
}

fn cover(spans: &mut Vec<(i64, i64)>, (oldest, newest): (i64, i64)) {
    if spans[..spans.partition_point(|span| span.0 <= oldest)].last().is_some_and(|span| span.1 >= newest) {
        return;
    }
    let within =
        spans.partition_point(|span| span.0 < oldest)..spans.partition_point(|span| span.1 <= newest);
    spans.splice(within, [(oldest, newest)]);
    // The two that are shortest together become one.
    if spans.len() > MOST
        && let Some(at) = (0..MOST).min_by_key(|at| spans[at + 1].1.abs_diff(spans[*at].0))
    {
        spans[at].1 = spans.remove(at + 1).1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn page(min_time: i64, max_time: i64) -> PageKey {
        PageKey { day: 1, shard: 0, source: 7, group: 0, late: false, min_time, max_time, number: 0 }
    }

    proptest! {
        #[test]
        fn no_page_that_reaches_into_a_range_is_passed_over(
            pages in prop::collection::vec((0i64..2000, 0i64..30), 0..300),
            after in -1i64..2100,
        ) {
            let spans = Spans::new([]);
            pages.iter().for_each(|(oldest, length)| spans.add(&page(*oldest, oldest + length)));
            let Start { min_time, passed } = spans.start(1, 7, after);
            let is_passed = |(oldest, _): &&(i64, i64)| min_time.is_none_or(|first| *oldest < first);
            prop_assert!(passed <= after);
            prop_assert!(pages.iter().filter(is_passed).all(|(oldest, length)| oldest + length <= passed));
            prop_assert!(spans.0.read().spans.values().all(|spans| spans.len() <= MOST));
            if pages.len() <= MOST {
                let needed = pages.iter().filter(|(oldest, length)| oldest + length > after);
                prop_assert_eq!(min_time, needed.map(|(oldest, _)| *oldest).min());
            }
        }
    }

    #[test]
    fn a_day_is_read_from_its_first_page_until_all_are_known_and_once_it_is_forgotten() {
        let spans = Spans::new([1]);
        [page(0, 9), page(10, 19)].iter().for_each(|page| spans.add(page));
        assert_eq!(spans.start(1, 7, 15).min_time, Some(i64::MIN));
        spans.set_known(1);
        assert_eq!(spans.start(1, 7, 15), Start { min_time: Some(10), passed: 9 });
        spans.forget(1);
        assert_eq!(spans.start(1, 7, 15).min_time, Some(i64::MIN));
        assert!(spans.0.read().spans.is_empty());
    }
}
