//! Tests of aggregations over an in-memory store, in simulated time.

mod examples;
mod legacy;
mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Failure;
use model::TimeRange;
use model::histogram::Span;
use model::seam::{BoxFuture, SeriesData};
use model::watermark::Watermark;
use parking_lot::Mutex;

use super::evaluate::{EvaluationTarget, Report, evaluate_stream_aggregation};
use super::store::{AggregationStore, WriteMode};
use super::sum::Point;
use super::*;
use crate::SampleValue::{self, Float, Histogram};
use crate::SeriesVisitor;

/// The time of the first evaluation.
const START: i64 = 20_000 * DAY + 12 * HOUR;

#[derive(Default)]
struct Contents {
    series: BTreeMap<Labels, BTreeMap<i64, SampleValue>>,
    keys: BTreeMap<String, Vec<u8>>,
    /// The number of write steps that succeed before the node crashes.
    steps_before_crash: Option<u64>,
    /// Whether the mock store rejects all written output samples, as if a limit were exceeded.
    rejects_writes: bool,
    reads: u64,
}

impl Contents {
    fn simulate_crash_if_due(&mut self) -> Result<(), Failure> {
        match &mut self.steps_before_crash {
            Some(0) => return Err(Failure::internal("crashed")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }
}

#[derive(Default)]
struct MemoryStore(Mutex<Contents>);

fn ready_future<T: Send + 'static>(value: T) -> BoxFuture<'static, T> {
    Box::pin(std::future::ready(value))
}

impl AggregationStore for MemoryStore {
    fn scan_series(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        mut visit: SeriesVisitor,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let mut contents = self.0.lock();
        contents.reads += 1;
        for (position, matchers) in selectors.iter().enumerate() {
            for (labels, samples) in contents
                .series
                .iter()
                .filter(|(labels, _)| labels_match_all_matchers(matchers, labels))
            {
                let mut data = SeriesData {
                    labels: labels.clone(),
                    ..SeriesData::default()
                };
                for (time, value) in samples.range(range.after + 1..=range.until) {
                    if let Histogram(histogram) = value {
                        data.histograms
                            .push((data.timestamps.len() as u32, Arc::clone(histogram)));
                    }
                    data.timestamps.push(*time);
                    data.values.push(value.float_or_zero());
                }
                if !data.timestamps.is_empty() {
                    visit(position, &data);
                }
            }
        }
        ready_future(Ok(()))
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let contents = self.0.lock();
        let mut series = contents.series.iter().filter(|(labels, _)| {
            selectors
                .iter()
                .any(|m| labels_match_all_matchers(m, labels))
        });
        ready_future(Ok(series.any(|(_, samples)| {
            samples
                .range(range.after + 1..=range.until)
                .next()
                .is_some()
        })))
    }

    fn write_samples(
        &self,
        series: Vec<(Labels, Vec<Point>)>,
        mode: WriteMode,
    ) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        let write = || {
            let mut contents = self.0.lock();
            contents.simulate_crash_if_due()?;
            if contents.rejects_writes {
                return Ok(Some("over the limit".to_owned()));
            }

            for (labels, points) in series {
                if let WriteMode::Replace(range) = mode {
                    contents
                        .series
                        .entry(labels.clone())
                        .or_default()
                        .retain(|time, _| !range.contains(*time));
                }
                contents.simulate_crash_if_due()?;
                let samples = contents.series.entry(labels).or_default();
                for (time, value) in points {
                    samples.entry(time).or_insert(value);
                }
            }
            Ok(None)
        };
        ready_future(write())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.0.lock().keys.get(key).cloned())
    }

    fn list_entries_with_key_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        Ok(self
            .0
            .lock()
            .keys
            .clone()
            .into_iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .collect())
    }

    fn compare_and_set(
        &self,
        key: String,
        expected: Option<Vec<u8>>,
        new_value: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let mut contents = self.0.lock();
        ready_future(
            contents
                .simulate_crash_if_due()
                .map(|()| assert_eq!(contents.keys.insert(key, new_value), expected)),
        )
    }

    /// Returns a simulated duration of the evaluation: 50 ms for each read so far.
    fn time_since_evaluation_start(&self) -> Duration {
        Duration::from_millis(50 * self.0.lock().reads)
    }
}

/// A test harness: an in-memory store, and the state of the node that evaluates an aggregation.
#[derive(Default)]
struct Harness {
    store: MemoryStore,
    cache: AggregationCache,
    late_samples: u64,
    ignored_samples: u64,
    skipped_first_values: u64,
    error: Option<String>,
}

fn test_series_labels_with_pod(name: &str) -> Labels {
    Labels::empty()
        .with_label(METRIC_NAME, "m")
        .with_label("pod", name)
}

impl Harness {
    fn insert_sample(&mut self, labels: &Labels, time: i64, value: SampleValue) {
        self.store
            .0
            .get_mut()
            .series
            .entry(labels.clone())
            .or_default()
            .entry(time)
            .or_insert(value);
    }

    /// Writes a counter sample in each of `minutes`. The counter rises by 1 per minute, and starts
    /// at 1 if it is new.
    fn write_counter_samples(&mut self, labels: &Labels, minutes: std::ops::Range<i64>) {
        let before = self
            .stored_non_stale_samples_of_series(labels)
            .last()
            .map_or(0.0, |(_, value)| *value);
        for (count, minute) in (1..).zip(minutes) {
            self.insert_sample(
                labels,
                START + minute * MINUTE - 10_000,
                Float(before + f64::from(count)),
            );
        }
    }

    async fn evaluate_aggregation_at_minute(&mut self, spec: &Arc<Aggregation>, minute: i64) {
        let tenant = TenantId::anonymous();
        let mut report = Report::default();
        let target = EvaluationTarget {
            spec,
            tenant: &tenant,
            legacy_key: "legacy",
        };
        self.store.0.get_mut().reads = 0;

        let mut outcome = evaluate_stream_aggregation(
            &self.store,
            target,
            START + minute * MINUTE,
            &mut self.cache,
            &mut report,
        )
        .await;
        if let Ok(checkpoint) = &outcome {
            let published = spec
                .publish_input_expiry_watermark(
                    &self.store,
                    &tenant,
                    checkpoint,
                    (&BTreeSet::new(), BTreeSet::new()),
                )
                .await;
            outcome = published.and(outcome);
        }

        self.late_samples += report.late_samples;
        self.ignored_samples += report.ignored_samples;
        self.skipped_first_values += report.skipped_first_values;
        self.error = outcome
            .err()
            .map(|failure| failure.message)
            .or(report.output_error);
    }

    async fn evaluate_aggregation_each_minute(
        &mut self,
        spec: &Arc<Aggregation>,
        minutes: std::ops::Range<i64>,
    ) {
        for minute in minutes {
            self.evaluate_aggregation_at_minute(spec, minute).await;
            assert_eq!(self.error, None, "minute {minute}");
        }
    }

    /// Returns the samples of a series without staleness markers. Histograms are represented by
    /// their counts.
    fn stored_non_stale_samples_of_series(&self, labels: &Labels) -> Vec<(i64, f64)> {
        let contents = self.store.0.lock();
        let samples = contents
            .series
            .get(labels)
            .into_iter()
            .flatten()
            .filter(|(_, value)| !value.is_stale_marker());
        samples
            .map(|(time, value)| (*time, value.value_or_count()))
            .collect()
    }

    fn aggregation_output_values(&self, name: &str) -> Vec<f64> {
        let labels = Labels::empty().with_label(METRIC_NAME, &format!("m:1m_without_pod_{name}"));
        self.stored_non_stale_samples_of_series(&labels)
            .into_iter()
            .map(|(_, value)| value)
            .collect()
    }

    /// Returns the last value of the `total` output, and asserts that it never decreased.
    fn last_value_of_total_output(&self) -> f64 {
        let values = self.aggregation_output_values("total");
        assert!(values.is_sorted(), "{values:?}");
        values.last().copied().unwrap_or(-1.0)
    }

    /// Returns for how many days before yesterday retention must keep the input samples, because
    /// the aggregation has not marked them as processed. Yesterday's inputs are always kept,
    /// because they are within the staleness interval.
    fn input_days_protected_from_expiry(&self, spec: &Aggregation) -> i64 {
        let bytes = self
            .store
            .get(&spec.input_expiry_watermark_key(&TenantId::anonymous()))
            .unwrap()
            .unwrap();
        (START - Watermark::decode(&bytes).unwrap().until) / DAY - 1
    }
}

fn aggregation_dropping_pod_label(
    selectors: &[&str],
    outputs: &[AggregationOutput],
) -> Arc<Aggregation> {
    let selector = |text: &&str| {
        (
            (*text).to_owned(),
            promql::parse_selector(text, &ParseOptions::default()).unwrap(),
        )
    };
    Arc::new(Aggregation {
        selectors: selectors.iter().map(selector).collect(),
        interval: MINUTE,
        interval_text: "1m".into(),
        without: vec!["pod".into()],
        outputs: outputs.to_vec(),
        quantiles: if outputs.contains(&AggregationOutput::Quantiles) {
            vec![0.5]
        } else {
            Vec::new()
        },
        settle: 3 * HOUR,
        staleness_interval: DAY,
        max_initial_value: 1000.0,
        ..Aggregation::default()
    })
}

fn histogram_with_count(count: f64) -> SampleValue {
    let positive_spans = vec![Span {
        offset: 0,
        length: 1,
    }];
    let positive_buckets = vec![count];
    Histogram(Arc::new(model::Histogram {
        count,
        sum: count,
        positive_spans,
        positive_buckets,
        ..Default::default()
    }))
}
