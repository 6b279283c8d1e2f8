//! Queries over day files give the same results when the shard returns only the labels and samples
//! that they use.

use engine::{EvalContext, evaluate_promql_query};
use model::StepGrid;
use model::seam::Projection;
use model::seam::fake::MemorySource;

use super::*;

const MINUTE_MS: i64 = 60_000;
const FIRST: i64 = START + 30_000 - 4 * DAY_MS;
const MINUTES: i64 = 3 * 24 * 60;

fn pod_labels(name: &str, pod: i64) -> Labels {
    let (node, pod) = (format!("n{}", pod % 3), format!("p{pod}"));
    let pairs = [("__name__", name), ("node", &node), ("instance", &pod)];
    Labels::from_pairs(pairs).unwrap()
}

/// Returns a counter histogram that is reset every `period` minutes, and changes its schema daily.
fn counter_histogram(minute: i64, period: i64) -> Histogram {
    let value = (minute % period) as f64;
    Histogram {
        integer: true,
        schema: (2 - minute / 1500) as i8,
        count: 3.0 * value,
        sum: value,
        positive_spans: vec![Span {
            offset: 0,
            length: 2,
        }],
        positive_buckets: vec![value, 2.0 * value],
        ..Histogram::default()
    }
}

/// Returns a shard with three sealed days of histograms and of pods that come and go.
fn sealed_shard() -> Node {
    let mut node = Node::new();
    for hour in 0..MINUTES / 60 {
        let mut batch = build_shard_write_batch(&[], None);
        let minutes = hour * 60..(hour + 1) * 60;
        let mut add = |labels, sample: &dyn Fn(i64) -> Option<Histogram>| {
            batch.series.push(ShardSeries::New { labels, key: 0 });
            for minute in minutes.clone().filter(|minute| minute % 411 > 6) {
                let (timestamp, value) = (FIRST + minute * MINUTE_MS, minute as f64);
                match sample(minute) {
                    Some(histogram) => batch.histograms.push((timestamp, Arc::new(histogram))),
                    None => batch.samples.push(Sample { timestamp, value }),
                }
            }
            let ends = (batch.samples.len() as u32, batch.histograms.len() as u32);
            batch.ends.push(ends);
        };
        add(pod_labels("h", 0), &|m| Some(counter_histogram(m, 97)));
        add(pod_labels("h", 1), &|m| match m % 53 {
            0 => Some(Histogram::stale_marker()),
            _ => Some(counter_histogram(m, 1440)),
        });
        add(pod_labels("mixed", 0), &|m| {
            (m % 500 > 20).then(|| counter_histogram(m, 700))
        });
        for pod in hour / 5..hour / 5 + 4 {
            add(pod_labels("c", pod), &|_| None);
            add(pod_labels("info", pod), &|_| None);
        }
        assert!(node.write_batch(batch).rejected.is_empty());
    }
    node.write_past_days_to_day_files();
    assert!(node.day_file_names().len() >= 2);
    node
}

fn copy_all_samples(source: &dyn SeriesSource) -> MemorySource {
    let request = build_series_select_request(all_series_matchers(), TimeRange::ALL);
    let mut series = source.select(&request).unwrap();
    let (mut copy, mut data) = (MemorySource::new(), SeriesData::default());
    while series.next_series(&mut data).unwrap() {
        let mut histograms = data.histograms.iter().peekable();
        for (row, (time, value)) in (0..).zip(data.timestamps.iter().zip(&data.values)) {
            match histograms.next_if(|(at, _)| *at == row) {
                Some((_, histogram)) => copy.push_histogram(&data.labels, *time, histogram.clone()),
                None => copy.push(&data.labels, *time, *value),
            }
        }
    }
    copy
}

#[test]
fn queries_over_day_files_equal_those_over_all_labels_and_samples() {
    let node = sealed_shard();
    let shard = node.shard.series_reader();
    let complete = copy_all_samples(&*shard);
    for (step, count) in [(61 * MINUTE_MS, 70), (7 * MINUTE_MS + 1, 600), (1, 1)] {
        let start = FIRST + MINUTES * MINUTE_MS - step * (count - 1);
        let count = count as _;
        let grid = StepGrid { start, step, count };
        for query in [
            "h",
            "histogram_count(h)",
            "rate(h[5m])",
            "increase(h[3h])",
            "increase(h[2d])",
            "histogram_sum(increase(h[3h]))",
            "histogram_quantile(0.9, sum(rate(h[5m])))",
            "resets(h[30m])",
            "irate(h[5m])",
            "count_over_time(h[10m])",
            "increase(mixed[2h])",
            "count_over_time(mixed[10m])",
            "count by (node) (c)",
            "count by (node) (count_over_time(c[2d]))",
            "max by (node) (c * on (instance) group_left (node) info)",
            "count(c and on (instance) info{node='n1'})",
        ] {
            let expr = promql::parse(query, &promql::ParseOptions::ALL).unwrap();
            let evaluate = |source: &dyn SeriesSource| {
                let budget = QueryBudget::unlimited();
                let context = EvalContext {
                    end_ms: grid.last_step_time(),
                    is_instant: false,
                    ..EvalContext::for_instant_query(TenantId::anonymous(), start, budget)
                };
                let result = evaluate_promql_query(&expr, grid, source, &context).unwrap();
                format!("{:?}", result.value)
            };
            let (actual, expected) = (evaluate(&*shard), evaluate(&complete));
            assert!(expected.contains("timestamp"), "{query} has no result");
            let same = actual.bytes().zip(expected.bytes());
            let at = same.take_while(|(a, b)| a == b).count().saturating_sub(200);
            assert!(
                actual == expected,
                "{query}, step {step}:\n{:.400}\n{:.400}",
                &actual[at..],
                &expected[at..]
            );
        }
    }
}

#[test]
fn histograms_outside_the_windows_are_not_returned() {
    let node = sealed_shard();
    let ends = (FIRST + 60 * MINUTE_MS, FIRST + MINUTES * MINUTE_MS);
    let projection = Projection {
        windows: model::seam::Windows::new(ends, 60 * MINUTE_MS, 5 * MINUTE_MS),
        ..Projection::default()
    };
    let matchers = vec![Matcher::equal("__name__", "h")];
    let request = build_series_select_request(matchers, TimeRange::ALL);
    let reader = node.shard.series_reader();
    let mut series = (reader.select_with_projection(&request, &projection)).unwrap();
    let mut data = SeriesData::default();
    assert!(series.next_series(&mut data).unwrap());
    let kept = data.histograms.len() as i64;
    assert!((MINUTES / 14..MINUTES / 6).contains(&kept), "{kept}");
}

#[test]
fn parts_of_a_selection_have_each_series_once() {
    let node = sealed_shard();
    let request = build_series_select_request(all_series_matchers(), TimeRange::ALL);
    let reader = node.shard.series_reader();
    let parts = (reader.select_in_parts(&request, &Projection::default(), 3)).unwrap();
    assert_eq!(parts.len(), 3);

    let (mut counts, mut data) = (Vec::new(), SeriesData::default());
    for mut part in parts {
        while part.next_series(&mut data).unwrap() {
            counts.push((data.labels.clone(), data.timestamps.len()));
        }
    }
    counts.sort();
    let whole = sample_counts(&node, &request).unwrap();
    assert_eq!(counts, Vec::from_iter(whole));
}
