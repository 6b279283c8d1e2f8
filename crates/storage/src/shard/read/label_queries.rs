//! Looks up the label names and values of the series that have samples in a time range.
//!
//! One series with samples is enough to include a name or value. The newest series of an index
//! usually has samples, so the work is proportional to the result. The other series are checked
//! only if this *witness* has none. The results of whole day files are cached (`sealed_labels.rs`).

use std::sync::Arc;

use model::seam::{SelectRequest, Terms};
use model::{Failure, StringSet, TimeRange};
use roaring::RoaringBitmap;

use super::sealed_labels::{Wanted, select_unexpired_series, split_day_files_into_spans};
use super::selection::{
    LIMIT_GROWTH, Presence, SampleLocation, check_head_series_has_samples_in_range,
    clip_time_range_to_retention, corrupt_label_index_error, is_day_within_range,
    locate_head_series_and_check_samples_in_range, may_have_deleted_samples, ranges_overlap,
    split_series_ids_into_batches, time_range_of_day,
};
use crate::day_file::DayFile;
use crate::head::{Tombstone, day_number_of_timestamp};
use crate::index::{IndexError, SeriesIndex, SharedIndex, TermsWithSeries};
use crate::memory_charge::MemoryCharge;
use crate::retention::SeriesFloors;
use crate::shard::day_index::DayIndex;
use crate::shard::{SERIES_PER_LOCK, Shard};

/// The query cost of processing one label value, expressed as an equivalent number of samples.
const LABEL_VALUE_COST: u64 = 6;
/// Finding that a label value has no samples costs about as much as checking the times of this many
/// series.
const SERIES_PER_VALUE_CHECK: u64 = 64;
/// The number of series from which a request tells whether most of those in the head lived at other
/// times. If they are fewer, they at most double its work.
const SAMPLED_SERIES: u64 = 16;

/// A query for label names or values on one shard.
struct LabelSearch<'a> {
    shard: &'a Shard,
    request: &'a SelectRequest,
    wanted: Wanted<'a>,
    tenant: u32,
    head_index: Arc<SharedIndex>,
    range: TimeRange,
    tombstones: Arc<Vec<Tombstone>>,
    /// The oldest retained timestamps of the series that per-series retention rules apply to. Set
    /// only if samples in the queried range may have expired.
    floors: Option<Arc<SeriesFloors>>,
    /// Whether every head series whose newest sample has not expired has samples in the range. This
    /// holds for an unbounded range unless samples were deleted.
    all_head_series_have_samples: bool,
    /// The day files whose label names or values have all been found, ascending by day. No series
    /// with another name or value within the limit has samples in them.
    exhausted_files: Vec<Arc<DayFile>>,
}

/// A label index to search: the head's index or the index of one stored day.
enum Index {
    Head,
    Day(i64, DayIndex),
}

impl Shard {
    /// Charges the expected cost of a label name or value query to its query budget. Implements
    /// [`model::seam::SeriesSource::charge_label_lookup_to_budget`].
    pub(in crate::shard) fn charge_label_query_to_budget(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
    ) -> Result<(), Failure> {
        let (Terms::ValuesOf(name), []) = (terms, &request.matchers[..]) else {
            return request.budget.fail_if_blocking_is_forbidden();
        };
        let _selection = self.lock_for_series_selection(request)?;
        let Some((_, index)) = self
            .lock_state_unless_reads_blocked()?
            .head
            .tenant_label_index(&request.tenant)
        else {
            return Ok(());
        };
        let values = index
            .read_lock_index_with_query_budget(&request.budget)?
            .n_label_values(name)
            .map_err(|error| corrupt_label_index_error(&error))?;
        request
            .budget
            .charge_shared_thread_work(LABEL_VALUE_COST * values as u64)
    }

    /// Adds to `found` the label names or values of the matching series that have samples in the
    /// range. Implements [`model::seam::SeriesSource::collect_label_names_or_values_into`].
    pub(in crate::shard) fn collect_label_names_or_values(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        let _selection = self.lock_for_series_selection(request)?;
        let mut search = {
            let head = &self.lock_state_unless_reads_blocked()?.head;
            let Some((tenant, head_index)) = head.tenant_label_index(&request.tenant) else {
                return Ok(());
            };
            let range = clip_time_range_to_retention(head, request.range);
            let tombstones = Arc::clone(&head.tombstones);
            let floors = (head.series_floors.highest_retention_floor(&request.tenant)
                > range.after.saturating_add(1))
            .then(|| Arc::clone(&head.series_floors));
            let all_head_series_have_samples = floors.is_none()
                && range.after < head.floor.max(i64::MIN + 1)
                && range.until == i64::MAX
                && tombstones.iter().all(Tombstone::is_sample_replacement)
                && head
                    .sources
                    .iter()
                    .all(|source| source.slots_with_newest_deleted.is_empty());
            LabelSearch {
                shard: self,
                request,
                wanted: Wanted { terms, limit },
                tenant,
                head_index,
                range,
                tombstones,
                floors,
                all_head_series_have_samples,
                exhausted_files: Vec::new(),
            }
        };

        self.fail_if_days_are_pending(search.range, &request.budget)?;

        // Decide whether the head must be searched, and only then list the days that have a label
        // index. In the reverse order, a day whose file and index are written between the two steps
        // would be missed.
        let needs_head = !self.is_range_covered_by_day_indexes(search.range);
        search.collect_from_spans_of_day_files(found)?;

        let add_day = |day: i64, found: &mut StringSet| {
            request.budget.check_cancellation_and_limits()?;
            let (tenant, budget) = (search.tenant, Some(&request.budget));
            let mut indexes = self.label_indexes_of_pages((day, search.range), tenant, budget)?;
            if let Some(file) = (self.days.get(day).file).filter(|it| !search.is_exhausted(it)) {
                indexes.extend(DayIndex::from_file(&file, tenant, budget)?);
            }
            (indexes.into_iter())
                .try_for_each(|it| search.collect_from_label_index(&Index::Day(day, it), found))
        };

        // Searching the head and partly covered days may require reading samples, so search them
        // last, when most label names or values have already been found.
        let (whole, partial): (Vec<_>, Vec<_>) = self
            .indexed_days(search.range)
            .into_iter()
            .partition(|day| is_day_within_range(*day, search.range));
        whole.into_iter().try_for_each(|day| add_day(day, found))?;
        if needs_head {
            search.collect_from_label_index(&Index::Head, found)?;
        }
        partial.into_iter().try_for_each(|day| add_day(day, found))
    }

    /// Returns whether the indexes of sealed days list every series with samples in `range`, so
    /// that the head can be skipped.
    fn is_range_covered_by_day_indexes(&self, range: TimeRange) -> bool {
        let first = day_number_of_timestamp(range.after.saturating_add(1));
        let last = day_number_of_timestamp(range.until);
        let stored = self.days.stored.read();
        // Every day of the range must be stored and sealed, because any other day may still have
        // samples in the head.
        last.saturating_sub(first) < stored.len() as i64
            && (first..=last).all(|day| stored.get(&day).is_some_and(|day| day.is_sealed))
    }
}

impl LabelSearch<'_> {
    /// Adds the label names or values of the day files within the range, and lists these files in
    /// `exhausted_files`. Leaves out each span in which a witness may have been deleted; its days
    /// must be searched one by one.
    fn collect_from_spans_of_day_files(&mut self, found: &mut StringSet) -> Result<(), Failure> {
        let (_, mut files) = self.shard.days_with_pages_and_day_files(self.range);
        files.retain(|file| is_day_within_range(file.day, self.range));
        for span in split_day_files_into_spans(&files) {
            self.request.budget.check_cancellation_and_limits()?;
            let range = TimeRange {
                after: time_range_of_day(span[0].day).after,
                until: time_range_of_day(span[span.len() - 1].day).until,
            };
            let has_deletions = (self.tombstones.iter()).any(|it| ranges_overlap(it.range, range));
            let labels = self.shard.label_names_or_values_in_span(
                span,
                (self.request, self.tenant),
                self.wanted,
                (self.floors.as_deref(), has_deletions),
            )?;
            let may_be_deleted =
                |witness: &u64| may_have_deleted_samples(&self.tombstones, *witness, range);
            if !labels.witnesses.iter().any(may_be_deleted) {
                found.extend(labels.terms.iter());
                self.exhausted_files.extend_from_slice(span);
            }
        }
        Ok(())
    }

    fn is_exhausted(&self, file: &Arc<DayFile>) -> bool {
        let position = self
            .exhausted_files
            .binary_search_by_key(&file.day, |it| it.day);
        position.is_ok_and(|at| Arc::ptr_eq(&self.exhausted_files[at], file))
    }

    /// Adds the label names or values in `index` that belong to a series with samples and are not
    /// in `found` yet.
    fn collect_from_label_index(
        &self,
        index: &Index,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        let expiry = match index {
            Index::Head => None,
            Index::Day(day, _) => self.floors.as_deref().zip(Some(*day)),
        };
        let mut matching = self.query_label_index(index, |it| {
            select_unexpired_series(it, self.request, expiry)
        })?;
        let (mut wanted, mut is_narrowed) = (self.wanted, false);
        loop {
            if !is_narrowed && self.is_narrowing_cheaper(index, wanted, matching.as_ref())? {
                let all = || self.query_label_index(index, |it| Ok(it.all_series().into_owned()));
                let series = matching.map_or_else(all, Ok)?;
                (matching, is_narrowed) = (Some(self.series_in_range(index, series)?), true);
            }
            let (new, has_more) =
                self.query_label_index(index, |it| wanted.find_new(it, matching.as_ref(), found))?;
            let without_samples =
                self.add_terms_with_samples(index, matching.as_ref(), new, found)?;
            if !has_more || wanted.limit - without_samples >= self.wanted.limit {
                return Ok(());
            }
            wanted.limit = wanted.limit.saturating_mul(LIMIT_GROWTH);
        }
    }

    /// Returns whether it is cheaper to remove the series that lived at other times from `matching`,
    /// where `None` stands for all, than to find that out for each of the `wanted` terms.
    fn is_narrowing_cheaper(
        &self,
        index: &Index,
        wanted: Wanted<'_>,
        matching: Option<&RoaringBitmap>,
    ) -> Result<bool, Failure> {
        let sample = self.query_label_index(index, |labels| {
            let all = labels.all_series();
            let series = matching.unwrap_or(&all);
            let has_many_terms = match (wanted.terms, index) {
                (_, Index::Day(day, _)) if is_day_within_range(*day, self.range) => false,
                (Terms::Names, _) => true,
                (Terms::ValuesOf(name), _) => {
                    let limit = Some(wanted.limit).filter(|limit| *limit > 0);
                    let values = (labels.n_label_values(name)?).min(limit.unwrap_or(usize::MAX));
                    values as u64 * SERIES_PER_VALUE_CHECK >= series.len()
                }
            };
            let ranks = (0..SAMPLED_SERIES).map(|it| it * series.len() / SAMPLED_SERIES);
            let sample = ranks.filter_map(|rank| series.select(rank as u32));
            Ok(has_many_terms.then(|| RoaringBitmap::from_iter(sample)))
        })?;
        match (sample, index) {
            (None, _) => Ok(false),
            (Some(_), Index::Day(..)) => Ok(true),
            // The head has no summary that would pass whole pages of living series at once.
            (Some(sample), Index::Head) => {
                Ok(sample.len() > 2 * self.series_in_range(index, sample)?.len())
            }
        }
    }

    /// Returns those of `series` that may have samples in the range.
    fn series_in_range(
        &self,
        index: &Index,
        mut series: RoaringBitmap,
    ) -> Result<RoaringBitmap, Failure> {
        if let Index::Day(_, sealed) = index {
            sealed.retain_series_in_range(&mut series, self.range)?;
            return Ok(series);
        }
        self.request
            .budget
            .charge_shared_thread_work(series.len())?;
        let mut kept = RoaringBitmap::new();
        for ids in split_series_ids_into_batches(&series) {
            let head = &self.shard.lock_state_unless_reads_blocked()?.head;
            let located = locate_head_series_and_check_samples_in_range(
                head,
                ids.iter().copied(),
                self.range,
            );
            let present = ids
                .iter()
                .zip(located)
                .filter(|(_, it)| it.1 != Presence::None);
            kept.extend(present.map(|(id, _)| id));
        }
        Ok(kept)
    }

    /// Adds the names or values that a `matching` series with samples has. Returns how many others
    /// there are.
    fn add_terms_with_samples(
        &self,
        index: &Index,
        matching: Option<&RoaringBitmap>,
        TermsWithSeries { terms, series }: TermsWithSeries,
        found: &mut StringSet,
    ) -> Result<usize, Failure> {
        if series.is_empty() {
            return Ok(0);
        }

        let mut has_samples = vec![false; terms.len()];
        let mut candidates: Vec<(usize, u32)> = series.iter().copied().enumerate().collect();
        candidates
            .chunks(SERIES_PER_LOCK)
            .try_for_each(|part| self.mark_labels_with_samples(index, part, &mut has_samples))?;

        candidates.clear();
        for (term_index, (term, witness)) in terms.iter().zip(&series).enumerate() {
            if has_samples[term_index] {
                continue;
            }
            self.request.budget.check_cancellation_and_limits()?;
            let mut others = self.query_label_index(index, |index| {
                index.series_with_label_name_or_value(self.wanted.terms, term)
            })?;
            self.request
                .budget
                .charge_shared_thread_work(LABEL_VALUE_COST * others.len())?;
            others.remove(*witness);
            if let Some(matching) = matching {
                others &= matching;
            }
            for series in others.iter().rev() {
                candidates.push((term_index, series));
                if candidates.len() == SERIES_PER_LOCK {
                    self.mark_labels_with_samples(
                        index,
                        &std::mem::take(&mut candidates),
                        &mut has_samples,
                    )?;
                    if has_samples[term_index] {
                        break;
                    }
                }
            }
        }

        self.mark_labels_with_samples(index, &candidates, &mut has_samples)?;
        found.extend(
            terms
                .iter()
                .zip(&has_samples)
                .filter_map(|(term, has)| has.then_some(term)),
        );
        Ok(has_samples.iter().filter(|has| !**has).count())
    }

    fn query_label_index<T>(
        &self,
        index: &Index,
        query: impl FnOnce(&dyn SeriesIndex) -> Result<T, IndexError>,
    ) -> Result<T, Failure> {
        let result = match index {
            Index::Head => query(
                &*self
                    .head_index
                    .read_lock_index_with_query_budget(&self.request.budget)?,
            ),
            Index::Day(_, sealed) => query(sealed.label_index()),
        };
        result.map_err(|error| corrupt_label_index_error(&error))
    }

    /// Sets `has_samples` for each label name or value for which one of the `candidates` has
    /// samples. Each candidate pairs the position of the name or value in `has_samples` with the
    /// ordinal of a series in `index`.
    fn mark_labels_with_samples(
        &self,
        index: &Index,
        candidates: &[(usize, u32)],
        has_samples: &mut [bool],
    ) -> Result<(), Failure> {
        self.request
            .budget
            .check_cancellation_and_limits_after_series(candidates.len())?;
        (self.shard.metrics.queried_series).inc_by(candidates.len() as u64);
        let mut uncertain: Vec<(SampleLocation, usize, i64)> = Vec::new();
        let mut record = |term_index: usize,
                          location: SampleLocation,
                          presence: Presence,
                          times: TimeRange| {
            match presence {
                Presence::None => {}
                Presence::Some
                    if !may_have_deleted_samples(&self.tombstones, location.reference, times) =>
                {
                    has_samples[term_index] = true
                }
                Presence::Some | Presence::Unknown => {
                    uncertain.push((location, term_index, times.after.saturating_add(1)))
                }
            }
        };

        match index {
            Index::Head => {
                let head = &self.shard.lock_state_unless_reads_blocked()?.head;
                for ((term_index, id), (location, presence)) in
                    candidates
                        .iter()
                        .zip(locate_head_series_and_check_samples_in_range(
                            head,
                            candidates.iter().map(|(_, id)| *id),
                            self.range,
                        ))
                {
                    if let Some(floors) = &self.floors {
                        let floor = floors.retention_floor_for_series(
                            &self.request.tenant,
                            &head.series_labels(*id),
                        );
                        let retained = TimeRange {
                            after: self.range.after.max(floor.saturating_sub(1)),
                            ..self.range
                        };
                        record(
                            *term_index,
                            location,
                            check_head_series_has_samples_in_range(head, location, retained),
                            retained,
                        );
                    } else {
                        record(
                            *term_index,
                            location,
                            if self.all_head_series_have_samples && presence != Presence::None {
                                Presence::Some
                            } else {
                                presence
                            },
                            self.range,
                        );
                    }
                }
            }
            Index::Day(day, sealed) => {
                let presence = if is_day_within_range(*day, self.range) {
                    Presence::Some
                } else {
                    Presence::Unknown
                };
                let mut alive = candidates.iter().map(|(_, id)| *id).collect();
                sealed.retain_series_in_range(&mut alive, self.range)?;
                let candidates = candidates.iter().filter(|(_, id)| alive.contains(*id));
                let locations = sealed.series_locations(candidates.clone().map(|(_, id)| *id))?;
                for ((term_index, _), (source, slot, reference)) in candidates.zip(locations) {
                    record(
                        *term_index,
                        SampleLocation {
                            source,
                            slot,
                            reference,
                        },
                        presence,
                        time_range_of_day(*day),
                    );
                }
            }
        }

        uncertain.retain(|(_, term_index, _)| !has_samples[*term_index]);
        if uncertain.is_empty() {
            return Ok(());
        }

        self.request.budget.fail_if_blocking_is_forbidden()?;
        uncertain.sort_unstable();
        let charge = MemoryCharge::new(&self.request.budget, 0)?;
        let mut samples = self.shard.sample_reader(
            uncertain.iter().map(|(location, ..)| *location),
            self.request,
            charge,
        )?;
        samples.skip_day_files(&self.exhausted_files);
        let mut samples = samples.without_cold_samples();
        for (location, term_index, floor) in uncertain {
            self.request.budget.check_cancellation_and_limits()?;
            has_samples[term_index] =
                has_samples[term_index] || samples.has_samples(location, floor)?;
        }
        Ok(())
    }
}
