//! Caches the label names or values of the series that match a selector in a span of day files.
//!
//! A year has an index for each of its days, and most of their label values are the same. Spans are
//! aligned, so a range that slides changes only its first and last span, and a rewritten day file
//! only its own. The key has the hashes of the files and the retention rules, so an entry is never
//! outdated. Tombstones are not part of it: the caller checks them against the entry's witnesses.

use std::sync::Arc;

use model::seam::{SelectRequest, Terms};
use model::{Failure, StringList, StringSet};
use roaring::RoaringBitmap;

use super::sealed_series::encode_day_files_and_matchers;
use super::selection::corrupt_label_index_error;
use crate::codec::put_length_prefixed_bytes;
use crate::day_file::DayFile;
use crate::head::day_number_of_timestamp;
use crate::index::{IndexError, SeriesIndex, TermsWithSeries};
use crate::memory_charge::MemoryCharge;
use crate::retention::SeriesFloors;
use crate::shard::Shard;
use crate::shard::day_index::DayIndex;

/// The number of days in a span.
const SPAN_DAYS: i64 = 32;
/// The memory of a found name or value besides its text: its entry in the set, and its witness.
const TERM_BYTES: u64 = 32;

/// The label names or values of the matching series in the day files of one span.
pub(super) struct SpanLabels {
    /// The label names or values, ascending. With a limit, some beyond it may be missing.
    pub(super) terms: StringList,
    /// The refs of series that together have all `terms`. Each has samples in the span that have
    /// not expired, but may have been deleted. They may be missing if the span has no deletions.
    pub(super) witnesses: Vec<u64>,
}

impl SpanLabels {
    /// Returns an upper bound on the memory use in bytes.
    fn memory_bytes(&self) -> usize {
        let term_bytes = |term: &str| term.len() + size_of::<std::ops::Range<usize>>();
        // The buffers of a list grow by doubling.
        2 * self.terms.iter().map(term_bytes).sum::<usize>()
            + self.witnesses.capacity() * size_of::<u64>()
    }
}

/// What a request looks for: names or values, of which only the lowest `limit` (0 = all) are needed.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) terms: Terms<'a>,
    pub(super) limit: usize,
}

impl Wanted<'_> {
    /// Returns the wanted terms of `index` that are not `found` yet, and whether it may have more.
    pub(super) fn find_new(
        self,
        index: &dyn SeriesIndex,
        within: Option<&RoaringBitmap>,
        found: &StringSet,
    ) -> Result<(TermsWithSeries, bool), IndexError> {
        let is_new = |term: &str| !found.contains(term);
        match self.terms {
            Terms::ValuesOf(name) if (1..index.n_label_values(name)?).contains(&self.limit) => {
                let first = index.first_label_values(name, within, self.limit)?;
                Ok((first.filter(is_new), first.series.len() == self.limit))
            }
            terms => Ok((
                index.find_label_names_or_values(terms, within, &is_new)?,
                false,
            )),
        }
    }
}

/// Splits day files, which must be sorted by day, into spans. No span is empty.
pub(super) fn split_day_files_into_spans(
    files: &[Arc<DayFile>],
) -> impl Iterator<Item = &[Arc<DayFile>]> {
    files.chunk_by(|a, b| a.day.div_euclid(SPAN_DAYS) == b.day.div_euclid(SPAN_DAYS))
}

/// Returns the series of `index` that match `request`, or `None` for all of them. If `expiry` has
/// the retention floors and the day of the index, leaves out the series that have expired.
pub(super) fn select_unexpired_series(
    index: &dyn SeriesIndex,
    request: &SelectRequest,
    expiry: Option<(&SeriesFloors, i64)>,
) -> Result<Option<RoaringBitmap>, IndexError> {
    let mut matching = (!request.matchers.is_empty())
        .then(|| index.select_series(&request.matchers))
        .transpose()?;
    if let Some((floors, day)) = expiry {
        *matching.get_or_insert_with(|| index.all_series().into_owned()) -=
            floors.expired_series(&request.tenant, index, day)?;
    }
    Ok(matching)
}

impl Shard {
    /// Returns the label names or values of the series in the day files of `span` that match
    /// `request` and have not expired under `floors`. The request's time range is ignored.
    pub(super) fn label_names_or_values_in_span(
        &self,
        span: &[Arc<DayFile>],
        (request, tenant): (&SelectRequest, u32),
        wanted: Wanted<'_>,
        (floors, has_deletions): (Option<&SeriesFloors>, bool),
    ) -> Result<Arc<SpanLabels>, Failure> {
        let mut key = encode_day_files_and_matchers(span, &request.matchers);
        match wanted.terms {
            Terms::Names => key.push(if has_deletions { 0 } else { 4 }),
            Terms::ValuesOf(name) => {
                key.push(1);
                put_length_prefixed_bytes(&mut key, name.as_bytes());
                key.extend(wanted.limit.to_le_bytes());
            }
        }
        if let (Some(floors), Some(first), Some(last)) = (floors, span.first(), span.last()) {
            // Floors rise every day, which must not change the keys of the spans they do not cross.
            floors
                .clamp_to_days(first.day..=last.day)
                .encode_into(&mut key);
        }
        let key = (xxhash_rust::xxh3::xxh3_128(&key), tenant.into());

        Ok(self.files.cache.blocks.get_or_load(key, || {
            let labels = search_span(span, (request, tenant), wanted, (floors, has_deletions))?;
            (self.metrics.queried_series).inc_by(labels.witnesses.len() as u64);
            let bytes = labels.memory_bytes();
            Ok((labels, bytes))
        })?)
    }
}

fn search_span(
    span: &[Arc<DayFile>],
    (request, tenant): (&SelectRequest, u32),
    wanted: Wanted<'_>,
    (floors, has_deletions): (Option<&SeriesFloors>, bool),
) -> Result<SpanLabels, Failure> {
    let mut found = StringSet::default();
    let mut witnesses = Vec::new();
    let mut charge = MemoryCharge::new(&request.budget, 0)?;
    for file in span {
        request.budget.check_cancellation_and_limits()?;
        let Some(index) = DayIndex::from_file(file, tenant, Some(&request.budget))? else {
            continue;
        };
        let labels = index.label_index();
        let to_failure = |error| corrupt_label_index_error(&error);
        let expiry = floors
            .filter(|it| {
                file.day < day_number_of_timestamp(it.highest_retention_floor(&request.tenant))
            })
            .zip(Some(file.day));
        let matching = select_unexpired_series(labels, request, expiry).map_err(to_failure)?;
        if let (Terms::Names, None, false) = (wanted.terms, &matching, has_deletions)
            && let Some(names) = labels.label_names_of_all_series().map_err(to_failure)?
        {
            found.extend(names.iter());
            continue;
        }
        let (mut new, _) =
            (wanted.find_new(labels, matching.as_ref(), &found)).map_err(to_failure)?;
        if new.series.is_empty() {
            continue;
        }

        // In ascending order, each page of the file's series table is looked up once.
        new.series.sort_unstable();
        let locations = index.series_locations(new.series)?;
        witnesses.extend(locations.into_iter().map(|(.., reference)| reference));
        found.extend(new.terms.iter());
        charge.add_bytes(
            new.terms
                .iter()
                .map(|term| term.len() as u64 + TERM_BYTES)
                .sum(),
        )?;
    }

    Ok(SpanLabels {
        // Copy the terms, because the set has reserved much more memory than they need.
        terms: found.into_sorted(0).iter().collect(),
        witnesses,
    })
}
