//! Simple implementations of the seams for tests: in-memory series and records, a recording sink
//! and a manual clock.

mod key_value;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use self::key_value::MemoryKeyValueStore;
use super::{
    BoxFuture, Clock, Counts, Projection, SampleSink, SelectRequest, SeriesData, SeriesExemplars,
    SeriesIter, SeriesSource, WriteBatch, WriteReport,
};
use crate::{
    Exemplar, Failure, Histogram, Labels, LabelsBuilder, Matcher, MetricMetadata, TenantId,
};

/// An in-memory series source for a single tenant. The tenant of a request is ignored.
#[derive(Clone, Debug, Default)]
pub struct MemorySource {
    series: BTreeMap<Labels, SeriesData>,
    metadata: Vec<MetricMetadata>,
    exemplars: BTreeMap<Labels, Vec<Exemplar>>,
}

impl MemorySource {
    /// Creates an in-memory source without any series.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a whole series, which replaces one with the same labels.
    pub fn insert(&mut self, series: SeriesData) {
        self.series.insert(series.labels.clone(), series);
    }

    /// Adds a float sample. It is ignored unless it is newer than the last sample of its series.
    pub fn push(&mut self, labels: &Labels, timestamp: i64, value: f64) {
        self.push_with_start(labels, timestamp, value, None, 0);
    }

    /// Adds a histogram sample. It is ignored unless it is newer than the last sample of its
    /// series.
    pub fn push_histogram(&mut self, labels: &Labels, timestamp: i64, histogram: Arc<Histogram>) {
        self.push_with_start(labels, timestamp, 0.0, Some(histogram), 0);
    }

    /// Adds a float or histogram with a start timestamp (0 = unknown). It is ignored unless it is
    /// newer than the last sample of its series.
    pub fn push_with_start(
        &mut self,
        labels: &Labels,
        timestamp: i64,
        value: f64,
        histogram: Option<Arc<Histogram>>,
        start: i64,
    ) {
        let data = self
            .series
            .entry(labels.clone())
            .or_insert_with(|| SeriesData {
                labels: labels.clone(),
                ..SeriesData::default()
            });
        if data
            .timestamps
            .last()
            .is_some_and(|last| *last >= timestamp)
        {
            return;
        }

        if let Some(histogram) = histogram {
            data.histograms
                .push((data.timestamps.len() as u32, histogram));
        }
        if start != 0 && data.starts.is_empty() {
            data.starts = vec![0; data.timestamps.len()];
        }
        if start != 0 || !data.starts.is_empty() {
            data.starts.push(start);
        }
        data.timestamps.push(timestamp);
        data.values.push(value);
    }

    /// Adds an exemplar to the series with `labels`. The timestamps of a series must not decrease.
    pub fn push_exemplar(&mut self, labels: &Labels, exemplar: Exemplar) {
        self.exemplars
            .entry(labels.clone())
            .or_default()
            .push(exemplar);
    }

    /// Adds the metadata of a metric family.
    pub fn push_metadata(&mut self, metadata: MetricMetadata) {
        self.metadata.push(metadata);
    }

    fn matching_series<'a>(
        &'a self,
        matchers: &'a [Matcher],
    ) -> impl Iterator<Item = &'a SeriesData> {
        self.series.values().filter(move |data| {
            matchers
                .iter()
                .all(|m| m.matches(data.labels.get(m.name()).unwrap_or("")))
        })
    }
}

struct MemoryIter<'a> {
    remaining: std::vec::IntoIter<&'a SeriesData>,
    request: SelectRequest,
}

impl SeriesIter for MemoryIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        out.clear();
        self.request.budget.check_cancellation_and_limits()?;
        let Some(data) = self.remaining.next() else {
            return Ok(false);
        };
        out.labels = data.labels.clone();

        let from = data
            .timestamps
            .partition_point(|t| *t <= self.request.range.after);
        let to = data
            .timestamps
            .partition_point(|t| *t <= self.request.range.until)
            .max(from);
        out.timestamps.extend_from_slice(&data.timestamps[from..to]);
        out.values.extend_from_slice(&data.values[from..to]);
        if !data.starts.is_empty() {
            out.starts.extend_from_slice(&data.starts[from..to]);
        }
        for (position, histogram) in &data.histograms {
            if (from..to).contains(&(*position as usize)) {
                out.histograms
                    .push((*position - from as u32, Arc::clone(histogram)));
            }
        }
        Ok(true)
    }
}

impl SeriesSource for MemorySource {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let matching: Vec<&SeriesData> = self
            .series
            .values()
            .filter(|d| {
                request
                    .matchers
                    .iter()
                    .all(|m| m.matches(d.labels.get(m.name()).unwrap_or("")))
            })
            .collect();
        Ok(Box::new(MemoryIter {
            remaining: matching.into_iter(),
            request: request.clone(),
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let has_sample_in_range =
            |d: &&SeriesData| d.timestamps.iter().any(|t| request.range.contains(*t));
        let mut series: Vec<Labels> = self
            .matching_series(&request.matchers)
            .filter(has_sample_in_range)
            .map(|d| d.labels.clone())
            .collect();
        if limit > 0 {
            series.truncate(limit);
        }
        Ok(series)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        let mut names: Vec<String> = self
            .series(request, 0)?
            .iter()
            .flat_map(|l| l.iter().map(|(n, _)| n.to_owned()).collect::<Vec<_>>())
            .collect();
        names.sort();
        names.dedup();
        if limit > 0 {
            names.truncate(limit);
        }
        Ok(names)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        let mut values: Vec<String> = self
            .series(request, 0)?
            .iter()
            .filter_map(|l| l.get(name).map(str::to_owned))
            .collect();
        values.sort();
        values.dedup();
        if limit > 0 {
            values.truncate(limit);
        }
        Ok(values)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        request.budget.check_cancellation_and_limits()?;
        let matching = self.exemplars.iter().filter(|(labels, _)| {
            request
                .matchers
                .iter()
                .all(|m| m.matches(labels.get(m.name()).unwrap_or("")))
        });
        let in_range = |exemplars: &Vec<Exemplar>| -> Vec<Exemplar> {
            exemplars
                .iter()
                .filter(|e| request.range.contains(e.timestamp))
                .cloned()
                .collect()
        };
        let to_series_exemplars =
            |(labels, exemplars): (&Labels, &Vec<Exemplar>)| SeriesExemplars {
                labels: labels.clone(),
                exemplars: in_range(exemplars),
            };
        Ok(matching
            .map(to_series_exemplars)
            .filter(|series| !series.exemplars.is_empty())
            .collect())
    }

    fn metadata(
        &self,
        _tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        Ok(self
            .metadata
            .iter()
            .filter(|m| family.is_none_or(|f| f == m.family))
            .cloned()
            .collect())
    }
}

/// A sink that records every batch and reports it as fully written.
#[derive(Debug, Default)]
pub struct RecordingSink {
    batches: Mutex<Vec<WriteBatch>>,
    next_result: Mutex<Option<Result<WriteReport, Failure>>>,
}

impl RecordingSink {
    /// Sets the result of the next write, instead of the default success.
    pub fn set_next_result(&self, result: Result<WriteReport, Failure>) {
        *self
            .next_result
            .lock()
            .expect("no holder of this lock panics") = Some(result);
    }

    /// Removes and returns the recorded batches, oldest first.
    pub fn take_batches(&self) -> Vec<WriteBatch> {
        std::mem::take(&mut self.batches.lock().expect("no holder of this lock panics"))
    }

    /// Returns the float samples of `batch` as (labels, timestamp, value), in order. Panics on
    /// undecodable labels.
    pub fn float_samples(batch: &WriteBatch) -> Vec<(Labels, i64, f64)> {
        let mut builder = LabelsBuilder::new();
        let mut out = Vec::new();
        for series in &batch.series {
            let labels = batch
                .series_labels(series, &mut builder)
                .expect("a test writes valid labels");
            for sample in &batch.samples[series.samples.start as usize..series.samples.end as usize]
            {
                out.push((labels.clone(), sample.timestamp, sample.value));
            }
        }
        out
    }
}

impl SampleSink for RecordingSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let written = Counts {
            samples: batch.samples.len() as u64,
            histograms: batch.histograms.len() as u64,
            exemplars: batch.exemplars.len() as u64,
        };
        self.batches
            .lock()
            .expect("no holder of this lock panics")
            .push(batch);
        let next = self
            .next_result
            .lock()
            .expect("no holder of this lock panics")
            .take();
        let result = next.unwrap_or_else(|| {
            Ok(WriteReport {
                written,
                ..WriteReport::default()
            })
        });
        Box::pin(async move { result })
    }
}

/// A clock that changes only when it is advanced.
#[derive(Debug, Default)]
pub struct ManualClock {
    now_ms: AtomicI64,
}

impl ManualClock {
    /// Creates a clock set to `now_ms`.
    pub fn new(now_ms: i64) -> Self {
        Self {
            now_ms: AtomicI64::new(now_ms),
        }
    }

    /// Moves the clock forward.
    pub fn advance(&self, by: Duration) {
        self.now_ms
            .fetch_add(by.as_millis() as i64, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> i64 {
        self.now_ms.load(Ordering::SeqCst)
    }

    fn monotonic_time(&self) -> Duration {
        Duration::from_millis(self.now_ms.load(Ordering::SeqCst).unsigned_abs())
    }
}
