//! Shows that the time and memory of PromQL parsing are linear in the query length
//! (`docs/internals/benchmarks.md`). Query limits are disabled so that much longer queries can be
//! measured. An `element` is one byte of query text. The memory use of each syntax tree is printed
//! first.

#![allow(clippy::print_stdout, reason = "a benchmark prints what it measures")]

use std::hint::black_box;
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use model::seam::{Clock as _, SystemClock};
use promql::{Limits, ParseOptions, parse};

/// The stack size of the parser thread, in bytes. It must be large: the syntax tree of an operator
/// chain is as deep as the chain is long, and it is checked and dropped recursively.
const STACK_BYTES: usize = 4 << 30;

/// The number of syntax trees kept alive at once, so that their memory use is large enough to
/// measure in the resident set size.
const RETAINED_TREES: usize = 8;

const UNLIMITED: ParseOptions = ParseOptions {
    limits: Limits {
        max_length: usize::MAX,
        max_depth: usize::MAX,
        max_operators: usize::MAX,
    },
    ..ParseOptions::ALL
};

/// Returns named queries with `terms` operands, matchers, grouping labels or arguments.
fn generate_long_promql_queries(terms: usize) -> [(&'static str, String); 4] {
    let names = (0..terms).map(|i| format!("l{i}")).collect::<Vec<_>>();
    [
        ("operators", format!("x{}", " + x".repeat(terms - 1))),
        (
            "matchers",
            format!(
                "x{{{}}}",
                names
                    .iter()
                    .map(|n| format!("{n}=\"v\""))
                    .collect::<Vec<_>>()
                    .join(",")
            ),
        ),
        ("grouping", format!("sum by ({}) (x)", names.join(","))),
        (
            "arguments",
            format!(
                "label_join(x, \"a\", \",\", {})",
                names
                    .iter()
                    .map(|n| format!("{n:?}"))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
        ),
    ]
}

/// Returns the resident memory of this process in bytes.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    statm
        .split_whitespace()
        .nth(1)
        .and_then(|pages| pages.parse::<usize>().ok())
        .unwrap_or(0)
        * 4096
}

fn run_on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, work);
        thread
            .expect("a thread with a large stack")
            .join()
            .expect("the thread does not panic")
    })
}

fn report_tree_memory() {
    for terms in [1_000, 10_000, 100_000] {
        for (kind, text) in generate_long_promql_queries(terms) {
            let bytes = run_on_large_stack(|| {
                // Parse once beforehand, so that the stack's pages are already resident.
                black_box(parse(&text, &UNLIMITED).expect("a valid query"));

                let before = resident_bytes();
                let trees: Vec<_> = (0..RETAINED_TREES)
                    .map(|_| parse(&text, &UNLIMITED).expect("a valid query"))
                    .collect();
                let bytes_per_tree = resident_bytes().saturating_sub(before) / RETAINED_TREES;
                black_box(trees);
                bytes_per_tree
            });
            println!(
                "parse/{kind}/{terms}: {} bytes of text, a tree takes {bytes} bytes",
                text.len()
            );
        }
    }
}

fn bench_promql_parsing(c: &mut Criterion) {
    report_tree_memory();

    let mut group = c.benchmark_group("parse");
    group
        .sample_size(10)
        .measurement_time(Duration::from_secs(2))
        .warm_up_time(Duration::from_millis(500));

    for terms in [1_000, 10_000, 100_000] {
        for (kind, text) in generate_long_promql_queries(terms) {
            group.throughput(Throughput::Bytes(text.len() as u64));
            group.bench_with_input(BenchmarkId::new(kind, terms), &text, |b, text| {
                b.iter_custom(|iterations| {
                    run_on_large_stack(|| {
                        let clock = SystemClock::new();
                        let started = clock.monotonic_time();
                        for _ in 0..iterations {
                            black_box(parse(text, &UNLIMITED).expect("a valid query"));
                        }
                        clock.monotonic_time() - started
                    })
                });
            });
        }
    }
    group.finish();
}

criterion_group!(benches, bench_promql_parsing);
criterion_main!(benches);
