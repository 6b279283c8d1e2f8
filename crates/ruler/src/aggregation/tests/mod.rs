//! Aggregations over a store in memory, in simulated time.

mod examples;
mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Failure;
use model::TimeRange;
use model::histogram::Span;
use model::seam::{BoxFuture, SeriesData};
use model::watermark::Watermark;
use parking_lot::Mutex;

use super::evaluate::{Entry, Report, evaluate};
use super::store::{Store, WriteMode};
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
    /// The effects that succeed before the node crashes.
    effects_left: Option<u64>,
    /// Whether a limit rejects all outputs.
    rejects: bool,
    reads: u64,
}

impl Contents {
    fn may_crash(&mut self) -> Result<(), Failure> {
        match &mut self.effects_left {
            Some(0) => return Err(Failure::internal("crashed")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }
}

#[derive(Default)]
struct MemoryStore(Mutex<Contents>);

fn ready<T: Send + 'static>(value: T) -> BoxFuture<'static, T> {
    Box::pin(std::future::ready(value))
}

impl Store for MemoryStore {
    fn scan(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        mut each: SeriesVisitor,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let mut contents = self.0.lock();
        contents.reads += 1;
        for (position, matchers) in selectors.iter().enumerate() {
            for (labels, samples) in
                contents.series.iter().filter(|(labels, _)| matches_all(matchers, labels))
            {
                let mut data = SeriesData { labels: labels.clone(), ..SeriesData::default() };
                for (time, value) in samples.range(range.after + 1..=range.until) {
                    if let Histogram(histogram) = value {
                        data.histograms.push((data.stamps.len() as u32, Arc::clone(histogram)));
                    }
                    data.stamps.push(*time);
                    data.values.push(value.float());
                }
                if !data.stamps.is_empty() {
                    each(position, &data);
                }
            }
        }
        ready(Ok(()))
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let contents = self.0.lock();
        let mut series =
            contents.series.iter().filter(|(labels, _)| selectors.iter().any(|m| matches_all(m, labels)));
        ready(Ok(series.any(|(_, samples)| samples.range(range.after + 1..=range.until).next().is_some())))
    }

    fn write(
        &self,
        series: Vec<(Labels, Vec<Point>)>,
        mode: WriteMode,
    ) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        let write = || {
            let mut contents = self.0.lock();
            contents.may_crash()?;
            if contents.rejects {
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
                contents.may_crash()?;
                let samples = contents.series.entry(labels).or_default();
                for (time, value) in points {
                    samples.entry(time).or_insert(value);
                }
            }
            Ok(None)
        };
        ready(write())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.0.lock().keys.get(key).cloned())
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        Ok(self.0.lock().keys.clone().into_iter().filter(|(key, _)| key.starts_with(prefix)).collect())
    }

    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let mut contents = self.0.lock();
        ready(contents.may_crash().map(|()| assert_eq!(contents.keys.insert(key, after), before)))
    }

    /// Each read takes 50 ms.
    fn elapsed(&self) -> Duration {
        Duration::from_millis(50 * self.0.lock().reads)
    }
}

/// A store, and the node that evaluates an entry.
#[derive(Default)]
struct World {
    store: MemoryStore,
    memory: Memory,
    late: u64,
    ignored: u64,
    skipped: u64,
    error: Option<String>,
}

fn pod(name: &str) -> Labels {
    Labels::empty().with(METRIC_NAME, "m").with("pod", name)
}

impl World {
    fn put(&mut self, labels: &Labels, time: i64, value: SampleValue) {
        self.store.0.get_mut().series.entry(labels.clone()).or_default().entry(time).or_insert(value);
    }

    /// A counter that rises by 1 per minute, with a sample in each of `minutes` and 1 as its first value.
    fn count(&mut self, labels: &Labels, minutes: std::ops::Range<i64>) {
        let before = self.values(labels).last().map_or(0.0, |(_, value)| *value);
        for (count, minute) in (1..).zip(minutes) {
            self.put(labels, START + minute * MINUTE - 10_000, Float(before + f64::from(count)));
        }
    }

    async fn run(&mut self, spec: &Arc<Aggregation>, minute: i64) {
        let (tenant, mut report) = (TenantId::anonymous(), Report::default());
        let entry = Entry { spec, tenant: &tenant, legacy_key: "legacy" };
        self.store.0.get_mut().reads = 0;
        let mut outcome =
            evaluate(&self.store, entry, START + minute * MINUTE, &mut self.memory, &mut report).await;
        if let Ok(checkpoint) = &outcome {
            let published = spec
                .publish_watermark(&self.store, &tenant, checkpoint, (&BTreeSet::new(), BTreeSet::new()))
                .await;
            outcome = published.and(outcome);
        }
        self.late += report.late;
        self.ignored += report.ignored;
        self.skipped += report.skipped_first_values;
        self.error = outcome.err().map(|failure| failure.message).or(report.problem);
    }

    async fn run_all(&mut self, spec: &Arc<Aggregation>, minutes: std::ops::Range<i64>) {
        for minute in minutes {
            self.run(spec, minute).await;
            assert_eq!(self.error, None, "minute {minute}");
        }
    }

    /// The samples of a series without markers; of histograms, the counts.
    fn values(&self, labels: &Labels) -> Vec<(i64, f64)> {
        let contents = self.store.0.lock();
        let samples =
            contents.series.get(labels).into_iter().flatten().filter(|(_, value)| !value.is_marker());
        samples.map(|(time, value)| (*time, value.magnitude())).collect()
    }

    fn output(&self, name: &str) -> Vec<f64> {
        let labels = Labels::empty().with(METRIC_NAME, &format!("m:1m_without_pod_{name}"));
        self.values(&labels).into_iter().map(|(_, value)| value).collect()
    }

    /// The last value of the total, which must never have fallen.
    fn total(&self) -> f64 {
        let values = self.output("total");
        assert!(values.is_sorted(), "{values:?}");
        values.last().copied().unwrap_or(-1.0)
    }

    /// The days before yesterday whose inputs must stay. Those of yesterday are within the staleness interval.
    fn kept_days(&self, spec: &Aggregation) -> i64 {
        let bytes = self.store.get(&spec.watermark_key(&TenantId::anonymous())).unwrap().unwrap();
        (START - Watermark::decode(&bytes).unwrap().until) / DAY - 1
    }
}

fn spec(selectors: &[&str], outputs: &[AggregationOutput]) -> Arc<Aggregation> {
    let selector =
        |text: &&str| ((*text).to_owned(), promql::parse_selector(text, &ParseOptions::default()).unwrap());
    Arc::new(Aggregation {
        selectors: selectors.iter().map(selector).collect(),
        interval: MINUTE,
        interval_text: "1m".into(),
        without: vec!["pod".into()],
        outputs: outputs.to_vec(),
        quantiles: if outputs.contains(&AggregationOutput::Quantiles) { vec![0.5] } else { Vec::new() },
        settle: 3 * HOUR,
        staleness_interval: DAY,
        max_initial_value: 1000.0,
        ..Aggregation::default()
    })
}

fn histogram(count: f64) -> SampleValue {
    let (positive_spans, positive_buckets) = (vec![Span { offset: 0, length: 1 }], vec![count]);
    Histogram(Arc::new(model::Histogram {
        count,
        sum: count,
        positive_spans,
        positive_buckets,
        ..Default::default()
    }))
}
