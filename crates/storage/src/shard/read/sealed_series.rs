//! Finds the series that match a selector in the per-day label indexes.
//!
//! A year has an index for each of its days, and a dashboard repeats its selectors. The matches in
//! a set of day files are therefore cached. The key has the hashes of the files, so an entry is
//! never outdated.

use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::SelectRequest;
use model::{Failure, Matcher, TimeRange};
use roaring::RoaringBitmap;

use super::selection::{
    Candidates, SampleLocation, SelectedSeries, corrupt_label_index_error, is_day_within_range,
    keep_newest_series, may_have_deleted_samples,
};
use crate::codec::put_length_prefixed_bytes;
use crate::day_file::DayFile;
use crate::head::Tombstone;
use crate::index::SeriesIndex as _;
use crate::memory_charge::MemoryCharge;
use crate::periods::Periods;
use crate::shard::Shard;
use crate::shard::day_index::DayIndex;

/// A set of selected series, deduplicated by their scrape source and their index (slot) in it.
struct SeriesUnion<'n> {
    series: Vec<SelectedSeries>,
    /// Filled by the first addition, because most queries of the head find nothing to add.
    positions: HashMap<(u32, u32), usize>,
    /// The only labels that are needed, or `None` for all.
    names: Option<&'n [String]>,
    charge: MemoryCharge,
    /// The number of series whose memory is charged.
    charged: usize,
    /// The number of series from which no index is searched, and the most that one adds.
    limit: usize,
    /// Whether the limit may have left out a series.
    has_more: bool,
}

impl<'n> SeriesUnion<'n> {
    fn new(
        series: Vec<SelectedSeries>,
        (request, names): (&SelectRequest, Option<&'n [String]>),
        limit: usize,
    ) -> Result<Self, Failure> {
        Ok(Self {
            series,
            positions: HashMap::new(),
            names,
            charge: MemoryCharge::new(&request.budget, 0)?,
            charged: 0,
            limit,
            has_more: false,
        })
    }

    /// Returns whether the limit is reached, so that a further index is left out.
    fn skips_next_index(&mut self) -> bool {
        let is_full = self.series.len() >= self.limit;
        self.has_more |= is_full;
        is_full
    }

    /// Charges the series that were added since the last call. With churn, a year has millions.
    fn charge_new_series(&mut self) -> Result<(), Failure> {
        let new = &self.series[std::mem::replace(&mut self.charged, self.series.len())..];
        let labels: usize = new.iter().map(|it| it.labels.as_bytes().len()).sum();
        let entries = new.len() * (size_of::<SelectedSeries>() + size_of::<((u32, u32), usize)>());
        self.charge.add_bytes((labels + entries) as u64)
    }

    /// Returns the selected series whose samples are stored at `location`, adding it if needed, and
    /// whether it was added. An added series has no labels yet.
    fn get_or_insert_series(&mut self, location: SampleLocation) -> (&mut SelectedSeries, bool) {
        if self.positions.is_empty() {
            let slots = self
                .series
                .iter()
                .map(|it| (it.location.source, it.location.slot));
            self.positions.extend(slots.zip(0..));
        }
        let position = *self
            .positions
            .entry((location.source, location.slot))
            .or_insert(self.series.len());
        let is_new = position == self.series.len();
        self.series
            .extend(is_new.then(|| SelectedSeries::without_labels(location)));
        (&mut self.series[position], is_new)
    }

    /// Adds the series of `index` that match `request` and may have samples in `range`, and returns
    /// their number. `has_samples` returns whether the series with a given ref certainly has some.
    fn add_matching_series(
        &mut self,
        index: &DayIndex,
        (request, range): (&SelectRequest, TimeRange),
        has_samples: impl Fn(u64) -> bool,
    ) -> Result<u64, Failure> {
        request.budget.check_cancellation_and_limits()?;
        let mut ids = index.select_series(request, range)?;
        if ids.is_empty() {
            return Ok(0);
        }
        self.has_more |= keep_newest_series(&mut ids, self.limit);

        let mut new_ids = RoaringBitmap::new();
        let old_len = self.series.len();
        for (id, (source, slot, reference)) in ids.iter().zip(index.series_locations(&ids)?) {
            let (series, is_new) = self.get_or_insert_series(SampleLocation {
                source,
                slot,
                reference,
            });
            series.has_samples_for_certain =
                series.has_samples_for_certain || has_samples(reference);
            new_ids.extend(is_new.then_some(id));
        }

        let mut unlabeled = self.series[old_len..].iter_mut();
        let mut set_labels = |labels, hash| {
            if let Some(series) = unlabeled.next() {
                (series.labels, series.label_set_hash) = (labels, hash);
            }
        };
        let index = index.label_index();
        let visited = match self.names {
            Some(names) => index.visit_named_labels(&new_ids, names, set_labels),
            None => index.visit_labels(&new_ids, &mut |_, labels| {
                set_labels(labels, 0);
                true
            }),
        };
        visited.map_err(|e| corrupt_label_index_error(&e))?;
        self.charge_new_series()?;
        Ok(ids.len())
    }
}

/// Returns the bytes that identify a search for `matchers` in `files`, to be hashed into a cache
/// key. No result is a prefix of another, so callers may append to it.
pub(super) fn encode_day_files_and_matchers(
    files: &[Arc<DayFile>],
    matchers: &[Matcher],
) -> Vec<u8> {
    let mut key = files.len().to_le_bytes().to_vec();
    for file in files {
        file.record.id.encode_into(&mut key);
        key.extend(file.view_id().to_le_bytes());
    }
    key.extend(matchers.len().to_le_bytes());
    for matcher in matchers {
        key.push(matcher.match_op() as u8);
        put_length_prefixed_bytes(&mut key, matcher.name().as_bytes());
        put_length_prefixed_bytes(&mut key, matcher.value().as_bytes());
    }
    key
}

impl Shard {
    /// Extends `series`, which were selected from the head, with the series that match `request` in
    /// the per-day label indexes of `days`. All `days` must overlap `range`. If `names` is set, the
    /// added series have only those labels, and their `label_set_hash`.
    pub(super) fn add_matching_series_from_day_indexes(
        &self,
        series: Vec<SelectedSeries>,
        (request, names): (&SelectRequest, Option<&[String]>),
        (tenant, candidates): (u32, Candidates<'_>),
        (range, days): (TimeRange, Vec<i64>),
        tombstones: &[Tombstone],
    ) -> Result<Vec<SelectedSeries>, Failure> {
        let mut union = SeriesUnion::new(series, (request, names), candidates.limit())?;
        let has_no_deletions = |reference| !may_have_deleted_samples(tombstones, reference, range);

        let lifetimes = match candidates {
            Candidates::Refs(_) => TimeRange::ALL,
            Candidates::All | Candidates::First(..) => range,
        };

        for day in days {
            let budget = Some(&request.budget);
            for index in self.label_indexes_of_pages((day, lifetimes), tenant, budget)? {
                if union.skips_next_index() {
                    break;
                }
                let count =
                    union.add_matching_series(&index, (request, lifetimes), |reference| {
                        is_day_within_range(day, range) && has_no_deletions(reference)
                    })?;
                self.metrics.queried_series.inc_by(count);
            }
        }

        let (_, files) = self.days_with_pages_and_day_files(range);
        // The days at the ends are cached separately, because the range covers them only in part.
        let is_covered = |file: &Arc<DayFile>| is_day_within_range(file.day, range);
        for files in files.chunk_by(|a, b| is_covered(a) && is_covered(b)) {
            if union.skips_next_index() {
                break;
            }
            let is_covered = is_covered(&files[0]);
            let cached = self.matching_series_in_day_files(
                files,
                (request, names),
                (tenant, lifetimes),
                union.limit,
            )?;
            let (cached, has_more) = &*cached;
            union.has_more |= has_more;
            let _charge = MemoryCharge::new(&request.budget, size_of_val(&**cached) as u64)?;
            for cached in cached.iter() {
                let (series, is_new) = union.get_or_insert_series(cached.location);
                series.has_samples_for_certain = series.has_samples_for_certain
                    || is_covered && has_no_deletions(cached.location.reference);
                series.label_set_hash = cached.label_set_hash;
                if is_new {
                    series.labels = cached.labels.clone();
                }
            }
            union.charge_new_series()?;
        }
        candidates.mark_incomplete_if(union.has_more);
        Ok(union.series)
    }

    /// Returns the series that may have samples in `range`, and whether `limit` may have left out some.
    fn matching_series_in_day_files(
        &self,
        files: &[Arc<DayFile>],
        (request, names): (&SelectRequest, Option<&[String]>),
        (tenant, range): (u32, TimeRange),
        limit: usize,
    ) -> Result<Arc<(Vec<SelectedSeries>, bool)>, Failure> {
        let mut key = encode_day_files_and_matchers(files, &request.matchers);
        // `sealed_labels` uses the tags 0, 1 and 4.
        key.push(2 + u8::from(names.is_some()));
        key.extend(limit.to_le_bytes());
        for file in files {
            let periods = file.periods_that_exclude_series(range)?;
            let Periods { first, last } = periods.unwrap_or(Periods::WHOLE_DAY);
            key.extend([first, last]);
        }
        for name in names.unwrap_or_default() {
            put_length_prefixed_bytes(&mut key, name.as_bytes());
        }
        // The tenant is a separate, unhashed part of the cache key, so that a hash collision cannot
        // return another tenant's series.
        let key = (xxhash_rust::xxh3::xxh3_128(&key), tenant.into());

        Ok(self.files.cache.blocks.get_or_load(key, || {
            let mut union = SeriesUnion::new(Vec::new(), (request, names), limit)?;
            for file in files {
                if union.skips_next_index() {
                    break;
                }
                if let Some(index) = DayIndex::from_file(file, tenant, Some(&request.budget))? {
                    let count = union.add_matching_series(&index, (request, range), |_| false)?;
                    self.metrics.queried_series.inc_by(count);
                }
            }
            let labels: usize = union
                .series
                .iter()
                .map(|series| series.labels.as_bytes().len())
                .sum();
            let bytes = labels + union.series.capacity() * size_of::<SelectedSeries>();
            Ok(((union.series, union.has_more), bytes))
        })?)
    }
}
