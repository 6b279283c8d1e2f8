//! Benchmarks the label index with 100,000 series of ten labels: inserts, typical selectors, label
//! values, sealing, and the same lookups in the sealed index. Ordinals are ordered by (target,
//! metric), as shards assign them.
#![allow(clippy::print_stdout, reason = "the benchmark also prints index sizes")]

use std::hint::black_box;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use model::seam::Terms;
use model::{Labels, MatchOp, Matcher};
use storage::index::{MemIndex, SealedIndex, SeriesIndex};

const SERIES: u32 = 100_000;
const SERIES_PER_TARGET: u32 = 500;

fn series_labels(ordinal: u32) -> Labels {
    let target = ordinal / SERIES_PER_TARGET;
    let series = ordinal % SERIES_PER_TARGET;
    Labels::from_pairs([
        (
            "__name__",
            format!("http_request_duration_seconds_bucket_{}", series / 5),
        ),
        ("cluster", "production-1".to_owned()),
        ("container", format!("container-{}", target % 7)),
        ("env", "production".to_owned()),
        (
            "instance",
            format!("10.0.{}.{}:9100", target / 250, target % 250),
        ),
        ("job", format!("job-{}", target % 20)),
        ("le", (series % 5).to_string()),
        ("namespace", format!("namespace-{}", target % 40)),
        ("pod", format!("pod-{target}-abcdef")),
        ("region", "eu-west-1".to_owned()),
    ])
    .expect("the labels are valid")
}

fn new_label_matcher(name: &str, op: MatchOp, value: &str) -> Matcher {
    Matcher::new(name, op, value).expect("the matcher is valid")
}

fn build_label_index(label_sets: &[Labels]) -> MemIndex {
    let mut index = MemIndex::new();
    for (ordinal, labels) in (0..).zip(label_sets) {
        index.insert(ordinal, labels);
    }
    index
}

fn bench_label_index_lookups(c: &mut Criterion, name: &str, index: &dyn SeriesIndex) {
    let mut group = c.benchmark_group(name);
    let metric = || {
        new_label_matcher(
            "__name__",
            MatchOp::Equal,
            "http_request_duration_seconds_bucket_7",
        )
    };
    let selectors = [
        ("name", vec![metric()]),
        (
            "name and job",
            vec![metric(), new_label_matcher("job", MatchOp::Equal, "job-3")],
        ),
        (
            "name and instance",
            vec![
                metric(),
                new_label_matcher("instance", MatchOp::Equal, "10.0.0.77:9100"),
            ],
        ),
        (
            "name and prefix of pod",
            vec![
                metric(),
                new_label_matcher("pod", MatchOp::Regex, "pod-1.*"),
            ],
        ),
        (
            "name and part of pod",
            vec![
                metric(),
                new_label_matcher("pod", MatchOp::Regex, ".*7-abc.*"),
            ],
        ),
        (
            "name and not job",
            vec![
                metric(),
                new_label_matcher("job", MatchOp::NotEqual, "job-3"),
            ],
        ),
    ];

    for (selector_name, matchers) in &selectors {
        group.bench_function(format!("select {selector_name}"), |b| {
            b.iter(|| {
                index
                    .select_series(black_box(matchers))
                    .expect("the index is valid")
            });
        });
    }

    let metric_series = index
        .select_series(&selectors[0].1)
        .expect("the index is valid");
    group.bench_function("values of pod", |b| {
        b.iter(|| index.find_label_names_or_values(Terms::ValuesOf("pod"), None, &|_| true))
    });
    group.bench_function("values of pod of one metric", |b| {
        b.iter(|| {
            index
                .find_label_names_or_values(Terms::ValuesOf("pod"), Some(&metric_series), &|_| true)
        })
    });
    group.bench_function("names of one metric", |b| {
        b.iter(|| index.find_label_names_or_values(Terms::Names, Some(&metric_series), &|_| true))
    });

    group.throughput(Throughput::Elements(metric_series.len()));
    group.bench_function("labels of one metric", |b| {
        b.iter(|| {
            index.visit_labels(&metric_series, &mut |_, labels| {
                black_box(labels).as_bytes().len() < 10_000
            })
        });
    });
    group.finish();
}

fn bench_label_index(c: &mut Criterion) {
    let label_sets: Vec<Labels> = (0..SERIES).map(series_labels).collect();
    let mut group = c.benchmark_group("index");
    group
        .sample_size(10)
        .throughput(Throughput::Elements(u64::from(SERIES)));
    group.bench_function("insert", |b| {
        b.iter_batched(
            || (),
            |()| build_label_index(&label_sets),
            BatchSize::PerIteration,
        )
    });

    let mut mem_index = build_label_index(&label_sets);
    mem_index.optimize_bitmaps();
    let mut block = Vec::new();
    group.bench_function("seal", |b| {
        b.iter(|| {
            block.clear();
            mem_index
                .serialize_index_into(&mut block)
                .expect("a small index");
        });
    });
    group.finish();

    let per_series = |bytes: usize| bytes as f64 / f64::from(SERIES);
    println!(
        "{:.1} bytes a series in memory, {:.1} sealed",
        per_series(mem_index.memory_bytes()),
        per_series(block.len())
    );

    bench_label_index_lookups(c, "index in memory", &mem_index);
    let sealed = SealedIndex::open(block).expect("a block just sealed");
    bench_label_index_lookups(c, "index sealed", &sealed);
}

criterion_group!(benches, bench_label_index);
criterion_main!(benches);
