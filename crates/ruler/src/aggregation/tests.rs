//! Aggregations over a store in memory, in simulated time.

use std::collections::BTreeMap;

use model::histogram::Span;
use model::seam::{BoxFuture, SeriesData};
use model::{Failure, TimeRange};

use super::evaluate::Checkpoint;
use super::lookup::SeriesReader;
use super::*;
use crate::SampleValue::{self, Float, Histogram};
use crate::{LastSample, Queries, Sample, SeriesVisitor};

const MINUTE: i64 = 60_000;

#[derive(Default)]
struct Store {
    series: BTreeMap<Labels, BTreeMap<i64, SampleValue>>,
    checkpoint: Option<Checkpoint>,
    late: u64,
    ignored: u64,
}

impl Queries for Store {
    fn instant<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        unreachable!()
    }

    fn last_samples<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Matcher>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        unreachable!()
    }

    fn scan<'a>(
        &'a self,
        _: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        mut each: SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        for (at, matchers) in selectors.iter().enumerate() {
            for (labels, samples) in &self.series {
                let mut data = SeriesData { labels: labels.clone(), ..SeriesData::default() };
                for (time, value) in samples.range(range.after + 1..=range.until) {
                    if let Histogram(histogram) = value {
                        data.histograms.push((data.stamps.len() as u32, Arc::clone(histogram)));
                    }
                    data.stamps.push(*time);
                    data.values.push(value.float());
                }
                if !data.stamps.is_empty()
                    && matchers.iter().all(|m| m.matches(labels.get(m.name()).unwrap_or_default()))
                {
                    each(at, &data);
                }
            }
        }
        Box::pin(async { Ok(()) })
    }
}

impl Store {
    fn put(&mut self, labels: Labels, time: i64, value: SampleValue) {
        self.series.entry(labels).or_default().entry(time).or_insert(value);
    }

    fn input(&mut self, pod: u64, time: i64, value: SampleValue) {
        self.put(Labels::empty().with(METRIC_NAME, "m").with("pod", &format!("p-{pod}")), time, value);
    }

    /// Evaluates, and crashes after so many of the three `steps` of storing.
    async fn run(&mut self, spec: &Arc<Aggregation>, minute: i64, steps: u64) {
        let reader = SeriesReader(self, &TenantId::anonymous());
        let result = spec.evaluate(reader, minute * MINUTE, self.checkpoint.as_ref()).await.unwrap();
        for (labels, value) in result.settled.into_iter().take(if steps == 0 { 1 } else { usize::MAX }) {
            self.put(labels, result.checkpoint.settled_until, value);
        }
        if steps >= 2 {
            self.checkpoint = Some(Checkpoint::decode(&result.checkpoint.encode()).unwrap());
            (self.late, self.ignored) = (self.late + result.late, self.ignored + result.ignored);
        }
        for (labels, value) in result.outputs.into_iter().flatten().filter(|_| steps >= 3) {
            self.put(labels, minute * MINUTE, value);
        }
    }

    /// The values of an output; of histograms, the counts.
    fn output(&self, name: &str) -> Vec<f64> {
        let samples =
            self.series.get(&Labels::empty().with(METRIC_NAME, &format!("m:1m_without_pod_{name}")));
        samples
            .into_iter()
            .flatten()
            .map(|(_, value)| match value {
                Float(value) => *value,
                Histogram(histogram) => {
                    assert_eq!(histogram.count, histogram.positive_buckets.iter().sum::<f64>());
                    histogram.count
                }
            })
            .collect()
    }
}

/// Its two selectors overlap, and the second would match the outputs.
fn spec(outputs: usize) -> Arc<Aggregation> {
    let selector =
        |text: &str| (text.to_owned(), promql::parse_selector(text, &ParseOptions::default()).unwrap());
    Arc::new(Aggregation {
        selectors: vec![selector("m{pod='p-1'}"), selector("{__name__=~'m.*'}")],
        interval: MINUTE,
        interval_text: "1m".into(),
        without: vec!["pod".into()],
        outputs: AggregationOutput::ALL.iter().take(outputs).map(|(output, _)| *output).collect(),
        settle: 15 * MINUTE,
        staleness_interval: 1440 * MINUTE,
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

#[tokio::test]
async fn a_total_is_exact_and_never_falls_with_delays_resets_gaps_and_crashes() {
    for seed in 1..=12u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let (mut arrivals, mut sum, mut firsts) = (Vec::new(), 0, 0);
        for pod in 0..40 {
            let (mut time, mut value) = (below(120 * 60_000) as i64, 0);
            for sample in 0..=below(20) {
                time += if below(30) == 0 { 25 * MINUTE } else { 15_000 };
                let increment = below(10);
                value = if value > 10 && below(10) == 0 { increment } else { value + increment };
                sum += increment;
                firsts += if sample == 0 { increment } else { 0 };
                arrivals.push((time + below(600_001) as i64, pod, time, value as f64));
            }
        }
        let (spec, mut store) = (spec(2), Store::default());
        // A series that outlives the others keeps the output there.
        arrivals.extend(
            (0..300).map(|minute| (0, 99, minute * MINUTE, 0.0)).filter(|sample| sample.2 > 280 * MINUTE),
        );
        for minute in 0..300 {
            for (_, pod, time, value) in arrivals.extract_if(.., |sample| sample.0 <= minute * MINUTE) {
                store.input(pod, time, if seed % 2 == 0 { Float(value) } else { histogram(value) });
            }
            if seed % 3 != 0 || !(30..130).contains(&minute) {
                store.run(&spec, minute, if minute == 0 { 3 } else { below(12) }).await;
            }
        }
        for (name, expected) in [("total", sum), ("total_prometheus", sum - firsts)] {
            let values = store.output(name);
            assert!(
                values.is_sorted() && values.last() == Some(&(expected as f64)),
                "seed {seed}: {expected}, {values:?}"
            );
        }
        assert_eq!((store.late, store.ignored, store.series.len()), (0, 0, 41 + 4), "seed {seed}");
    }
}

#[tokio::test]
async fn outputs_of_floats_and_histograms() {
    for value in [Float, histogram] {
        let mut store = Store::default();
        // The first pod is older than the aggregation, and the second is new.
        for (pod, second, number) in
            [(1, -7200, 100.0), (1, 0, 100.0), (1, 30, 130.0), (1, 60, 30.0), (2, 20, 5.0), (2, 40, 15.0)]
        {
            store.input(pod, second * 1000, value(number));
        }
        store.input(3, 1000, value(f64::NAN));
        store.run(&spec(12), 1, 3).await;
        let found: Vec<f64> =
            AggregationOutput::ALL.iter().flat_map(|(_, name)| store.output(name)).collect();
        let (extremes, ignored) =
            if matches!(value(0.0), Float(_)) { (&[5.0, 130.0][..], 1) } else { (&[][..], 5) };
        assert_eq!(
            found,
            [&[75.0, 70.0, 75.0, 70.0, 1.5, 0.75, 180.0, 4.0, 2.0], extremes, &[45.0]].concat()
        );
        assert_eq!(store.ignored, ignored);
    }
}

#[tokio::test]
async fn late_samples_are_counted_and_a_deletion_is_no_reset() {
    let (spec, mut store) = (spec(1), Store::default());
    store.input(1, 0, Float(1.0));
    store.input(2, 0, Float(2.0));
    store.run(&spec, 0, 3).await;
    store.series.retain(|labels, _| labels.get("pod") != Some("p-2"));
    store.input(3, -16 * MINUTE, Float(4.0));
    store.run(&spec, 1, 3).await;
    assert_eq!((store.output("total"), store.late), (vec![3.0, 3.0], 1));
}

#[test]
fn by_keeps_the_buckets_of_classic_histograms() {
    let spec =
        Aggregation { by: Some(vec!["job".into()]), interval_text: "60s".into(), ..Aggregation::default() };
    let kept = Labels::empty().with(METRIC_NAME, "m_bucket").with("job", "a").with("le", "1");
    assert_eq!((spec.group_of(&kept.with("pod", "b")), spec.suffix()), (kept, ":60s_by_job".into()));
}
