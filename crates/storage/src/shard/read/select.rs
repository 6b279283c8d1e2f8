//! Implements `SeriesSource` for a shard. A select finds series in the label indexes and visits
//! them in storage order (by target, then by slot within the target), so each page and each block
//! of a day file is fetched once.

use std::sync::Arc;

use hashbrown::HashMap;
use model::histogram::ResetHint;
use model::seam::{
    ChangesRequest, DataVersion, Projection, SampleChanges, SelectRequest, SeriesData,
    SeriesExemplars, SeriesIter, SeriesSource, Terms, Windows,
};
use model::{Exemplar, Failure, Histogram, Labels, LogIndex, MetricMetadata, StringSet, TenantId};

use super::samples::{MemoryCharge, SampleReader};
use super::selection::{SelectedSeries, clip_time_range_to_retention};
use crate::page::{Precedence, merge_samples_by_precedence};
use crate::shard::Shard;

/// A view of a shard for queries.
#[derive(Debug)]
pub(in crate::shard) struct Reader(pub(in crate::shard) Arc<Shard>);

impl SeriesSource for Reader {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.select_with_projection(request, &Projection::default())
    }

    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let _selection = self.0.lock_for_series_selection(request)?;
        let mut selected = self.0.select_series(request, None, projection)?;
        let selected_bytes: u64 = selected
            .iter()
            .map(|p| (p.labels.as_bytes().len() + size_of::<SelectedSeries>()) as u64)
            .sum();
        let charge = MemoryCharge::new(&request.budget, selected_bytes)?;

        // Open a database cursor only if needed: it costs more than most small selects, and many
        // shards have no match or only need the newest samples from the head.
        let mut samples = None;
        if selected.iter().any(|series| series.newest.is_none()) {
            request
                .budget
                .check_cancellation_and_limits_after_series(selected.len())?;
            selected.sort_unstable_by_key(|series| series.location);
            request
                .budget
                .check_cancellation_and_limits_after_series(selected.len())?;
            let locations = selected
                .iter()
                .filter(|series| series.newest.is_none())
                .flat_map(SelectedSeries::all_sample_locations);
            samples = Some(self.0.sample_reader(
                locations.copied(),
                request,
                MemoryCharge::new(&request.budget, 0)?,
            )?);
        }

        Ok(Box::new(SelectedSeriesIter {
            shard: &self.0,
            samples,
            selected: selected.into_iter(),
            prefetched: 0,
            max_prefetch: usize::MAX,
            windows: projection.windows,
            charge,
        }))
    }

    fn supports_inline_reads(&self) -> bool {
        true
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.0.labels_of_series_with_samples(request, limit)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        Terms::Names
            .collect_sorted_label_names_or_values(self, request, limit)
            .map(|names| Vec::from(&names))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        Terms::ValuesOf(name)
            .collect_sorted_label_names_or_values(self, request, limit)
            .map(|values| Vec::from(&values))
    }

    fn charge_label_lookup_to_budget(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
    ) -> Result<(), Failure> {
        self.0.charge_label_query_to_budget(request, terms)
    }

    fn collect_label_names_or_values_into(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        _limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        self.0.collect_label_names_or_values(request, terms, found)
    }

    fn compute_label_digest(
        &self,
        request: &SelectRequest,
    ) -> Result<model::digest::Digest, Failure> {
        self.0.compute_indexed_labels_digest(request)
    }

    fn data_version(&self) -> Option<DataVersion> {
        Some(self.0.changes.lock().take_version())
    }

    fn sample_changes(&self, request: &ChangesRequest<'_>) -> Result<SampleChanges, Failure> {
        Ok(self.0.changes.lock().changes_since(request))
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let _selection = self.0.selection_lock.read();
        let (exemplars_by_ref, bytes) = {
            let state = self.0.lock_state_unless_reads_blocked()?;
            let head = &state.head;
            let Some(tenant) = head.find_tenant(request.tenant.as_str()) else {
                return Ok(Vec::new());
            };
            let mut exemplars_by_ref: HashMap<u64, Vec<Exemplar>> = HashMap::new();
            let mut bytes = 0;
            for numbered in head.exemplars.visible_exemplars_in_range(
                tenant,
                clip_time_range_to_retention(head, request.range),
            ) {
                bytes += (size_of::<Exemplar>() + numbered.exemplar.labels.as_bytes().len()) as u64;
                exemplars_by_ref
                    .entry(numbered.series_ref)
                    .or_default()
                    .push(numbered.exemplar.clone());
            }
            (exemplars_by_ref, bytes)
        };

        let _charge = MemoryCharge::new(&request.budget, bytes)?;
        request.budget.check_cancellation_and_limits()?;
        // An exemplar may be newer than the newest sample of its series.
        let selected = self.0.select_series(
            request,
            Some(&exemplars_by_ref.keys().copied().collect()),
            &Projection::default(),
        )?;

        let mut result: Vec<SeriesExemplars> = selected
            .into_iter()
            .map(|series| {
                let found = series
                    .all_sample_locations()
                    .filter_map(|location| exemplars_by_ref.get(&location.reference));
                let mut exemplars: Vec<Exemplar> = found.flatten().cloned().collect();
                exemplars.sort_by_key(|e| e.timestamp);
                SeriesExemplars {
                    labels: series.labels,
                    exemplars,
                }
            })
            .collect();
        result.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        Ok(result)
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        let state = self.0.lock_state_unless_reads_blocked()?;
        let head = &state.head;
        let Some(tenant) = head.find_tenant(tenant.as_str()) else {
            return Ok(Vec::new());
        };
        Ok(match family {
            Some(family) => head
                .metadata
                .metadata_of_metric_family(tenant, family)
                .to_vec(),
            None => head.metadata.metadata_of_tenant(tenant).cloned().collect(),
        })
    }
}

/// Iterates over the selected series and reads their samples.
struct SelectedSeriesIter<'a> {
    shard: &'a Shard,
    /// The reader for stored samples, or `None` if the query needs only the newest sample of each
    /// series, which was already taken from memory when the series were selected.
    samples: Option<SampleReader<'a>>,
    selected: std::vec::IntoIter<SelectedSeries>,
    /// The number of remaining series whose cold blocks were fetched.
    prefetched: usize,
    /// The number of series that the next prefetch tries, which bounds its planning.
    max_prefetch: usize,
    windows: Option<Windows>,
    /// Keeps the list of selected series charged to the query's memory budget.
    charge: MemoryCharge,
}

impl SelectedSeriesIter<'_> {
    fn prefetch_cold_blocks(&mut self) -> Result<(), Failure> {
        let remaining = self.selected.as_slice();
        let next = &remaining[..remaining.len().min(self.max_prefetch)];
        self.prefetched = match &mut self.samples {
            Some(samples) => samples.prefetch_cold_blocks(next, self.windows.as_ref())?,
            None => usize::MAX,
        };
        self.max_prefetch = self.prefetched.saturating_mul(2);
        Ok(())
    }
}

impl SeriesIter for SelectedSeriesIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        out.clear();
        if self.prefetched == 0 {
            self.prefetch_cold_blocks()?;
        }
        self.prefetched = self.prefetched.saturating_sub(1);
        let Some(series) = self.selected.next() else {
            // Fail if the shard became unreadable during the select, because the data already
            // returned may be wrong.
            drop(self.shard.lock_state_unless_reads_blocked()?);
            return Ok(false);
        };

        self.charge.budget.check_cancellation_and_limits()?;
        let (Some(samples), None) = (&mut self.samples, series.newest) else {
            out.timestamps
                .extend(series.newest.map(|(timestamp, _)| timestamp));
            out.values.extend(series.newest.map(|(_, value)| value));
            out.labels = series.labels;
            return Ok(true);
        };

        let windows = self
            .windows
            .filter(|_| series.extra_locations.is_empty() && samples.has_day_files());
        samples.read_samples(series.location, series.floor, windows.as_ref(), out)?;
        if windows.is_some() && !out.histograms.is_empty() {
            // A histogram's counter reset hint depends on the sample before it, which a read
            // restricted to the query's windows may have skipped, so read all samples instead.
            (self.windows, self.prefetched) = (None, 0);
            out.clear();
            samples.read_samples(series.location, series.floor, None, out)?;
        }

        if !series.extra_locations.is_empty() {
            let mut parts = vec![(
                Precedence::for_in_order_samples(LogIndex(0)),
                std::mem::take(out),
            )];
            for (rank, location) in (1..).zip(&series.extra_locations) {
                let mut part = SeriesData::default();
                samples.read_samples(*location, series.floor, None, &mut part)?;
                parts.push((Precedence::for_in_order_samples(LogIndex(rank)), part));
            }
            merge_samples_by_precedence(&parts, out);
        }

        self.charge
            .budget
            .charge_shared_thread_work(out.timestamps.len() as u64)?;
        if !out.histograms.is_empty() {
            self.charge.budget.fail_if_blocking_is_forbidden()?;
            set_reset_hints(out);
        }
        out.labels = series.labels;
        Ok(true)
    }
}

/// Sets the counter reset hint of each histogram from the sample before it
/// ([`Histogram::derive_counter_reset_hint`]). The first sample has no predecessor here, so its
/// hint relies on what was known when it was stored.
fn set_reset_hints(out: &mut SeriesData) {
    let mut previous: Option<(u32, Arc<Histogram>)> = None;
    for (row, histogram) in &mut out.histograms {
        let before = previous.take().filter(|(at, _)| at + 1 == *row);
        let hint = match histogram.reset_hint {
            ResetHint::NotReset if *row == 0 => ResetHint::NotReset,
            _ => histogram.derive_counter_reset_hint(before.as_ref().map(|(_, before)| &**before)),
        };
        if histogram.reset_hint != hint {
            Arc::make_mut(histogram).reset_hint = hint;
        }
        previous = Some((*row, Arc::clone(histogram)));
    }
}
