//! Benchmarks PromQL evaluation over in-memory series, which excludes the cost of reading samples
//! from storage. The data is 2,000 series over 6 hours at 15 s, and the query step is one minute.
//! An `element` is one series at one step.

use std::hint::black_box;
use std::time::Duration;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use engine::{EvalContext, distribute, evaluate_promql_query};
use model::seam::{
    Projection, QueryBudget, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource,
};
use model::{Failure, Labels, MetricMetadata, StepGrid, TenantId, TimeRange};
use promql::{ParseOptions, parse};
use testkit::Random;

const SERIES: usize = 2000;
const SAMPLES: i64 = 6 * 240;

/// A series source that only copies samples out of memory. It ignores matchers.
struct InMemorySource(Vec<SeriesData>);

struct InMemoryIter<'a>(std::slice::Iter<'a, SeriesData>, TimeRange);

impl SeriesIter for InMemoryIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        out.clear();
        let Some(data) = self.0.next() else {
            return Ok(false);
        };
        let from = data.timestamps.partition_point(|t| *t <= self.1.after);
        let to = data.timestamps.partition_point(|t| *t <= self.1.until);
        out.labels = data.labels.clone();
        out.timestamps.extend_from_slice(&data.timestamps[from..to]);
        out.values.extend_from_slice(&data.values[from..to]);
        Ok(true)
    }
}

impl SeriesSource for InMemorySource {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        Ok(Box::new(InMemoryIter(self.0.iter(), request.range)))
    }

    fn series(&self, _: &SelectRequest, _: usize) -> Result<Vec<Labels>, Failure> {
        Ok(Vec::new())
    }

    fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
        Ok(Vec::new())
    }

    fn label_values(&self, _: &SelectRequest, _: &str, _: usize) -> Result<Vec<String>, Failure> {
        Ok(Vec::new())
    }

    fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        Ok(Vec::new())
    }

    fn metadata(&self, _: &TenantId, _: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        Ok(Vec::new())
    }
}

/// Generates an in-memory source of counter series from a fixed seed, with ten series per
/// `instance` label.
fn generate_in_memory_counter_series() -> InMemorySource {
    let mut random = Random::xorshift(7);

    let bounds = [
        "0.1", "0.5", "1", "2.5", "5", "10", "30", "60", "120", "+Inf",
    ];
    let generate_series = |i: usize| {
        let pairs = [
            ("__name__", "requests_total".to_owned()),
            ("job", format!("job{}", i % 5)),
            ("instance", format!("host-{}", i / 10)),
            ("path", format!("/api/v{}", i % 7)),
            ("le", bounds[i % 10].to_owned()),
        ];

        let mut data = SeriesData {
            labels: Labels::from_pairs(pairs).expect("valid labels"),
            ..SeriesData::default()
        };
        let mut value = 0.0;
        for sample in 0..SAMPLES {
            value += random.below(1000) as f64 * 0.25;
            data.timestamps
                .push(sample * 15_000 + (i as i64 % 15) * 1000);
            data.values.push(value);
        }
        data
    };

    InMemorySource((0..SERIES).map(generate_series).collect())
}

fn bench_promql_evaluation(c: &mut Criterion) {
    let source = generate_in_memory_counter_series();
    let range = StepGrid::for_range_query(600_000, (SAMPLES - 1) * 15_000, 60_000);
    let instant = StepGrid::for_instant_query((SAMPLES - 1) * 15_000);
    let queries = [
        "requests_total",
        "rate(requests_total[5m])",
        "sum by (job) (rate(requests_total[5m]))",
        "avg_over_time(requests_total[5m])",
        "max_over_time(requests_total[5m])",
        "histogram_quantile(0.9, sum by (job, le) (rate(requests_total[5m])))",
        "topk(10, rate(requests_total[5m]))",
        "quantile by (job) (0.9, requests_total)",
        "requests_total / requests_total",
        "max_over_time(rate(requests_total[5m])[1h:1m])",
    ];

    for (kind, grid) in [("range", range), ("instant", instant)] {
        let mut group = c.benchmark_group(format!("eval/{kind}"));
        group
            .sample_size(10)
            .measurement_time(Duration::from_secs(2));
        group.throughput(Throughput::Elements((SERIES * grid.count) as u64));
        for query in queries {
            let expr = parse(query, &ParseOptions::ALL).expect("a valid query");
            group.bench_function(query, |b| {
                b.iter(|| {
                    let budget = QueryBudget::unlimited();
                    let ctx = EvalContext {
                        is_instant: kind == "instant",
                        ..EvalContext::for_range_query(
                            TenantId::anonymous(),
                            grid.last_step_time(),
                            budget,
                        )
                    };
                    black_box(
                        evaluate_promql_query(&expr, grid, &source, &ctx)
                            .expect("the query evaluates"),
                    )
                });
            });
        }
        group.finish();
    }
}

/// Benchmarks distributed evaluation over four nodes with a quarter of the series each, including
/// the encoding of partial results. Measures the combined CPU cost of all nodes and the
/// coordinating node.
fn bench_distributed_evaluation(c: &mut Criterion) {
    let source = generate_in_memory_counter_series();
    let nodes: Vec<InMemorySource> = (0..4)
        .map(|node| InMemorySource(source.0.iter().skip(node).step_by(4).cloned().collect()))
        .collect();
    let grid = StepGrid::for_range_query(600_000, (SAMPLES - 1) * 15_000, 60_000);

    let mut group = c.benchmark_group("eval/parts");
    group
        .sample_size(10)
        .measurement_time(Duration::from_secs(2));
    group.throughput(Throughput::Elements((SERIES * grid.count) as u64));

    for query in [
        "requests_total",
        "sum by (job) (rate(requests_total[5m]))",
        "histogram_quantile(0.9, sum by (job, le) (rate(requests_total[5m])))",
        "topk(10, rate(requests_total[5m]))",
    ] {
        let expr = parse(query, &ParseOptions::ALL).expect("a valid query");
        let ctx = EvalContext::for_range_query(
            TenantId::anonymous(),
            grid.last_step_time(),
            QueryBudget::unlimited(),
        );

        group.bench_function(query, |b| {
            b.iter(|| {
                let plan = distribute::plan_distributed_query(
                    &expr,
                    grid,
                    &ctx,
                    distribute::Pushdown::Everything,
                )
                .expect("a plan");
                let mut merged = plan.empty_partial_result(&ctx.budget);
                for node in &nodes {
                    let bytes = distribute::evaluate_pushed_down_subexpressions(
                        plan.pushed_down_subexpressions(),
                        node,
                        &ctx,
                        0,
                    )
                    .expect("a partial")
                    .encode();
                    let partial = distribute::Partial::decode(
                        &bytes,
                        plan.pushed_down_subexpressions(),
                        &ctx.budget,
                    );
                    merged
                        .merge(partial.expect("the partial decodes"))
                        .expect("the partial results merge");
                }
                black_box(
                    plan.evaluate_query_from_merged_partials(merged, &ctx)
                        .expect("the query evaluates"),
                )
            });
        });
    }
    group.finish();
}

criterion_group!(
    benches,
    bench_promql_evaluation,
    bench_distributed_evaluation
);
criterion_main!(benches);
