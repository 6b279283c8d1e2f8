//! Benchmarks encoding and decoding columns, and reading and compacting pages. The values come from
//! a fixed seed and follow patterns that are typical of exporters. The throughput of `columns/*` is
//! in samples per second.
#![allow(
    clippy::print_stdout,
    reason = "the benchmark also prints encoded sizes"
)]

use std::hint::black_box;

use chunk::{Encoder, decode_float_column};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use model::seam::SeriesData;
use model::{LogIndex, TimeRange};
use storage::page::{
    MergeInput, PageBuilder, PageMeta, PageReader, PageScratch, SeriesInput, compact_storage_pages,
};

/// A deterministic random number generator (splitmix64), so that every run gets the same values.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// Generates a column of `rows` values that follow the pattern `kind`.
fn generate_sample_values_with_pattern(kind: &str, rows: usize, rng: &mut SplitMix64) -> Vec<f64> {
    let mut sum = rng.random_below(100_000) as f64;
    (0..rows)
        .map(|_| match kind {
            "constant" => 42.0,
            "counter" => {
                sum += rng.random_below(40) as f64;
                sum
            }
            "rare counter" => {
                sum += f64::from(rng.random_below(20) == 0);
                sum
            }
            "bytes" => {
                sum += 4096.0 * (rng.random_below(64) as f64 - 31.0);
                sum
            }
            "seconds" => {
                sum += rng.random_below(300) as f64 * 0.01;
                sum
            }
            "ratio" => rng.next() as f64 / u64::MAX as f64,
            _ => unreachable!("no such kind"),
        })
        .collect()
}

const KINDS: [&str; 6] = [
    "constant",
    "counter",
    "rare counter",
    "bytes",
    "seconds",
    "ratio",
];

fn bench_float_column_encoding(c: &mut Criterion) {
    let mut group = c.benchmark_group("columns");
    for rows in [32, 480] {
        for kind in KINDS {
            let mut rng = SplitMix64(1);
            let values: Vec<Vec<f64>> = (0..64)
                .map(|_| generate_sample_values_with_pattern(kind, rows, &mut rng))
                .collect();
            group.throughput(Throughput::Elements(64 * rows as u64));

            let mut encoder = Encoder::new();
            let mut bytes = Vec::new();
            group.bench_function(format!("encode {kind} {rows}"), |b| {
                b.iter(|| {
                    bytes.clear();
                    for values in &values {
                        encoder.encode_float_column(black_box(values), &mut bytes);
                    }
                });
            });
            println!(
                "{kind} {rows}: {:.3} bytes a sample",
                bytes.len() as f64 / (64 * rows) as f64
            );

            let encoded: Vec<Vec<u8>> = values
                .iter()
                .map(|values| {
                    let mut bytes = Vec::new();
                    encoder.encode_float_column(values, &mut bytes);
                    bytes
                })
                .collect();
            let mut out = Vec::new();
            group.bench_function(format!("decode {kind} {rows}"), |b| {
                b.iter(|| {
                    for bytes in &encoded {
                        out.clear();
                        decode_float_column(black_box(bytes), rows, &mut out)
                            .expect("an encoded column decodes");
                    }
                });
            });
        }
    }
    group.finish();
}

/// Builds a page of 64 series with mixed value patterns, starting at row `first_row`.
fn build_storage_page(first_row: i64, rows: usize, builder: &mut PageBuilder) -> Vec<u8> {
    let mut rng = SplitMix64(first_row.unsigned_abs());
    let timestamps: Vec<i64> = (first_row..)
        .take(rows)
        .map(|row| 1_700_000_000_000 + 15_000 * row + row % 7)
        .collect();

    builder.begin_page(PageMeta::for_in_order_samples(LogIndex(
        first_row.unsigned_abs(),
    )));
    for slot in 0..64 {
        let values =
            generate_sample_values_with_pattern(KINDS[slot as usize % KINDS.len()], rows, &mut rng);
        builder
            .add_series(&SeriesInput {
                slot,
                timestamps: &timestamps,
                values: &values,
                ..SeriesInput::default()
            })
            .expect("the series is valid");
    }

    let mut bytes = Vec::new();
    builder.finish_page(&mut bytes).expect("a page with series");
    bytes
}

fn bench_storage_pages(c: &mut Criterion) {
    let mut group = c.benchmark_group("pages");
    let mut builder = PageBuilder::new();
    let bytes = build_storage_page(0, 480, &mut builder);

    group.throughput(Throughput::Elements(480 * 64));
    let mut scratch = PageScratch::new();
    let mut out = SeriesData::default();
    group.bench_function("read 64 series of 480", |b| {
        b.iter(|| {
            let reader = PageReader::open(black_box(&bytes)).expect("a page just built");
            scratch.discard_decoded_columns();
            for index in 0..64 {
                out.clear();
                reader
                    .read_series(index, TimeRange::ALL, &mut scratch, &mut out)
                    .expect("a page just built");
            }
        });
    });

    group.throughput(Throughput::Elements(480));
    group.bench_function("read 1 series of 480", |b| {
        b.iter(|| {
            let reader = PageReader::open(black_box(&bytes)).expect("a page just built");
            scratch.discard_decoded_columns();
            out.clear();
            reader
                .read_series(31, TimeRange::ALL, &mut scratch, &mut out)
                .expect("a page just built")
        });
    });

    group.throughput(Throughput::Elements(480 * 64));
    let small_pages: Vec<Vec<u8>> = (0..15)
        .map(|n| build_storage_page(32 * n, 32, &mut builder))
        .collect();
    group.bench_function("merge 15 pages of 32 rows", |b| {
        b.iter_batched(
            || {
                small_pages
                    .iter()
                    .map(|bytes| PageReader::open(bytes).expect("a page just built"))
                    .collect::<Vec<_>>()
            },
            |readers| {
                let inputs: Vec<_> = readers
                    .iter()
                    .map(|page| MergeInput { page, masks: &[] })
                    .collect();
                let mut size = 0;
                compact_storage_pages(&inputs, 480, |bytes, _| size += bytes.len())
                    .expect("pages just built");
                size
            },
            BatchSize::SmallInput,
        );
    });
    group.finish();
}

criterion_group!(benches, bench_float_column_encoding, bench_storage_pages);
criterion_main!(benches);
