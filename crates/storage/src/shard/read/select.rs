//! Implements `SeriesSource` for a shard. A select finds series in the label indexes and visits
//! them in storage order (by target, then by slot within the target), so each page and each block
//! of a day file is fetched once.

use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::{
    ChangesRequest, DataVersion, Projection, SampleChanges, SelectRequest, SeriesData,
    SeriesExemplars, SeriesIter, SeriesSource, Terms, Windows,
};
use model::{Exemplar, Failure, Labels, MetricMetadata, StringSet, TenantId, TimeRange};

use super::histograms::{read_day_by_day, set_reset_hints};
use super::samples::SampleReader;
use super::selection::{Candidates, SelectedSeries, clip_time_range_to_retention};
use crate::memory_charge::MemoryCharge;
use crate::shard::Shard;

/// A view of a shard for queries.
#[derive(Debug)]
pub(in crate::shard) struct Reader(pub(in crate::shard) Arc<Shard>);

/// The least work for which a selection gets another part, in series times minutes: about a
/// millisecond. Each part has its own database cursor and opens the day files again.
const MIN_PART_SERIES_MINUTES: u64 = 50_000;
/// The cost of reading a series at all, as minutes of its samples.
const SERIES_COST_MINUTES: u64 = 20;

impl Reader {
    /// The caller must hold `selection_lock` for reading.
    fn select_in_storage_order(
        &self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Vec<SelectedSeries>, Failure> {
        let mut selected = self.0.select_series(request, Candidates::All, projection)?;
        if selected.iter().any(|series| series.newest.is_none()) {
            let budget = &request.budget;
            budget.check_cancellation_and_limits_after_series(selected.len())?;
            selected.sort_unstable_by_key(|series| series.location);
            budget.check_cancellation_and_limits_after_series(selected.len())?;
        }
        Ok(selected)
    }

    /// The caller must have held `selection_lock` for reading since the series were selected.
    fn open_selected_series(
        &self,
        selected: Vec<SelectedSeries>,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + '_>, Failure> {
        let selected_bytes: u64 = selected
            .iter()
            .map(|p| (p.labels.as_bytes().len() + size_of::<SelectedSeries>()) as u64)
            .sum();
        let charge = MemoryCharge::new(&request.budget, selected_bytes)?;

        // Open a database cursor only if needed: it costs more than most small selects, and many
        // shards have no match or only need the newest samples from the head.
        let mut samples = None;
        if selected.iter().any(|series| series.newest.is_none()) {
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
            has_histograms: false,
            charge,
        }))
    }
}

impl SeriesSource for Reader {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let _selection = self.0.lock_for_series_selection(request)?;
        let selected = self.select_in_storage_order(request, projection)?;
        self.open_selected_series(selected, request, projection)
    }

    fn select_in_parts<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
        max_parts: usize,
    ) -> Result<Vec<Box<dyn SeriesIter + 'a>>, Failure> {
        let _selection = self.0.lock_for_series_selection(request)?;
        let mut selected = self.select_in_storage_order(request, projection)?;
        let minutes = request.range.until.abs_diff(request.range.after) / 60_000;
        let work = (selected.len() as u64).saturating_mul(SERIES_COST_MINUTES + minutes);
        let worthwhile = usize::try_from(work / MIN_PART_SERIES_MINUTES).unwrap_or(usize::MAX);
        let count = worthwhile.min(max_parts).min(selected.len());

        let mut parts = Vec::new();
        for remaining in (2..=count).rev() {
            let part = selected.split_off(selected.len() - selected.len() / remaining);
            parts.push(self.open_selected_series(part, request, projection)?);
        }
        parts.push(self.open_selected_series(selected, request, projection)?);
        Ok(parts)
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
        limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        self.0
            .collect_label_names_or_values(request, terms, limit, found)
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
            Candidates::Refs(&exemplars_by_ref.keys().copied().collect()),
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
    /// Whether a series had histograms. The others are then assumed to have some too.
    has_histograms: bool,
    /// Keeps the list of selected series charged to the query's memory budget.
    charge: MemoryCharge,
}

impl SelectedSeriesIter<'_> {
    fn prefetch_cold_blocks(&mut self) -> Result<(), Failure> {
        let remaining = self.selected.as_slice();
        let next = &remaining[..remaining.len().min(self.max_prefetch)];
        let windows = self.windows.filter(|_| !self.has_histograms);
        self.prefetched = match &mut self.samples {
            Some(samples) => samples.prefetch_cold_blocks(next, windows.as_ref())?,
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

        match self.windows.filter(|_| samples.has_day_files()) {
            None => {
                samples.read_series(&series, TimeRange::ALL, out)?;
                set_reset_hints(out);
            }
            Some(windows) => {
                let is_read = !self.has_histograms
                    && series.extra_locations.is_empty()
                    && samples.try_read_floats_in_windows(&series, &windows, out)?;
                if !is_read {
                    out.clear();
                    read_day_by_day(samples, &series, &windows, out)?;
                    if !self.has_histograms && !out.histograms.is_empty() {
                        (self.has_histograms, self.prefetched) = (true, 0);
                    }
                }
            }
        }

        self.charge
            .budget
            .charge_shared_thread_work(out.timestamps.len() as u64)?;
        if !out.histograms.is_empty() {
            self.charge.budget.fail_if_blocking_is_forbidden()?;
        }
        out.labels = series.labels;
        Ok(true)
    }
}
