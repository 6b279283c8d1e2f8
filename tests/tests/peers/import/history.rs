//! Ten hours of samples that cover every branch of the chunk encodings, and the blocks that
//! Prometheus 3 writes for them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, ResetHint, Span};
use model::{Histogram, stale_nan};
use tests::remote_write::Series;

use crate::import::support::{
    self, HOUR, MINUTE, Prometheus, SampleBits, SamplesBySeries, list_subdirectories, remote_write,
};

const INTERVAL: i64 = 15_000;
const STEPS: i64 = 10 * HOUR / INTERVAL;
const TARGETS: u64 = 6;
/// The number of series per target whose values are random bits.
const RANDOM_SERIES: u64 = 12;

fn pseudo_random(a: u64, b: i64) -> u64 {
    let mixed =
        (a.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ b as u64).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ mixed >> 31).wrapping_mul(0x94d0_49bb_1331_11eb)
}

/// Returns the scrape time of `target` at `step`, or `None` during an outage. Targets are scraped
/// regularly, with jitter, or with outages of varying length.
fn scrape_timestamp(start: i64, target: u64, step: i64) -> Option<i64> {
    let is_down = target % 3 == 2
        && [7..8, 20..29, 50..95, 130..420]
            .iter()
            .any(|gap| gap.contains(&(step % 700)));
    let jitter = pseudo_random(target, step) % [1, 30, 9_000][target as usize % 3];
    (!is_down).then_some(start + step * INTERVAL + target as i64 * 700 + jitter as i64)
}

fn histogram_at_step(kind: &str, step: i64) -> Histogram {
    // The histogram's counts are reset every 333 scrapes.
    let steps_since_reset = (step % 333) as f64;
    let mut out = Histogram {
        integer: true,
        schema: 3,
        zero_threshold: 2f64.powi(-128),
        zero_count: steps_since_reset,
        sum: steps_since_reset * 0.37,
        positive_spans: vec![
            Span {
                offset: -2,
                length: 2,
            },
            Span {
                offset: 300,
                length: 1,
            },
        ],
        positive_buckets: vec![
            steps_since_reset * 5.0,
            steps_since_reset * steps_since_reset * 1e6,
            1.0,
        ],
        negative_spans: vec![Span {
            offset: 4,
            length: 2,
        }],
        negative_buckets: vec![steps_since_reset * steps_since_reset, 3.0],
        ..Histogram::default()
    };

    match kind {
        "growing" => {
            out.positive_spans[1].length += step as u32 % 333 / 50;
            out.positive_buckets
                .resize(2 + out.positive_spans[1].length as usize, 2.0);
        }
        "gauge" => {
            (out.reset_hint, out.zero_count) =
                (ResetHint::Gauge, (pseudo_random(1, step) >> 14) as f64)
        }
        "float" => {
            (out.integer, out.zero_threshold, out.zero_count) =
                (false, 0.001, steps_since_reset / 7.0)
        }
        "float_gauge" => (out.integer, out.reset_hint, out.schema) = (false, ResetHint::Gauge, -4),
        "custom" => {
            out = Histogram {
                integer: true,
                schema: CUSTOM_BUCKETS_SCHEMA,
                sum: out.sum,
                ..Histogram::default()
            };
            out.custom_values = Some(Arc::from([-1.5, 0.005, 1.0 / 3.0, 1e9]));
            (out.positive_spans, out.positive_buckets) = (
                vec![Span {
                    offset: 1,
                    length: 4,
                }],
                vec![steps_since_reset; 4],
            );
        }
        _ => {}
    }

    out.count = out.zero_count
        + out
            .positive_buckets
            .iter()
            .chain(&out.negative_buckets)
            .sum::<f64>();
    out
}

/// Generates the samples of the scrapes numbered `steps`. Series of the job `starts` have start
/// timestamps and keep one bucket layout.
fn generate_import_test_series(start: i64, job: &str, steps: Range<i64>) -> Vec<Series> {
    let mut all_series = Vec::new();
    for target in 0..TARGETS {
        let instance = format!("host-{target}.example:80 (\"é\")");
        let series_named = |name: &str| {
            Series::from_labels(&[("__name__", name), ("job", job), ("instance", &instance)])
        };
        let scrapes: Vec<(i64, i64, i64)> = (steps.clone())
            .filter_map(|step| {
                let scraped_at = scrape_timestamp(start, target, step)?;
                // Depending on the target, the start timestamp is constant, changes with each
                // reset, changes with each sample, or is initially unknown.
                let start_timestamps = [
                    start - 5,
                    start + step / 333 * 333 * INTERVAL - 1,
                    scraped_at - 1_000,
                    step / 40 % 2 * (start - 9),
                ];
                Some((
                    step,
                    scraped_at,
                    if job == "starts" {
                        start_timestamps[target as usize % 4]
                    } else {
                        0
                    },
                ))
            })
            .collect();

        let float_series = |name: &str, value: &dyn Fn(i64) -> f64| Series {
            samples: scrapes
                .iter()
                .map(|(step, at, start)| (*at, value(*step), *start))
                .collect(),
            ..series_named(name)
        };
        let special = [
            f64::NAN,
            stale_nan(),
            -0.0,
            f64::INFINITY,
            5e-324,
            f64::from_bits(0xfff8_0000_dead_beef),
            1.0,
        ];
        all_series.push(float_series("special", &|step| {
            special[(step / 2) as usize % special.len()]
        }));
        all_series.push(float_series("flapping", &|step| {
            if step % 3 == 0 { stale_nan() } else { 1.0 }
        }));
        all_series.push(float_series("counter", &|step| (step * step / 50) as f64));
        all_series.push(float_series("constant", &|_| 1.0));
        for number in 0..RANDOM_SERIES {
            all_series.push(float_series(&format!("random_{number}"), &|step| {
                f64::from_bits(pseudo_random(target * 100 + number, step))
            }));
        }

        for kind in [
            "integer",
            "gauge",
            "float",
            "float_gauge",
            "custom",
            if job == "starts" { "" } else { "growing" },
        ] {
            let value = |step: i64| match histogram_at_step(kind, step) {
                original if step % 211 > 208 => Histogram {
                    integer: original.integer,
                    ..Histogram::stale_marker()
                },
                original => original,
            };
            let histograms = scrapes
                .iter()
                .map(|(step, at, start)| (*at, Arc::new(value(*step)), *start))
                .collect();
            all_series.push(Series {
                histograms,
                ..series_named(&format!("histogram_{kind}"))
            });
        }

        let mut mixed = float_series("mixed", &|step| step as f64);
        if steps.start / 120 % 2 == 1 {
            mixed.histograms = mixed
                .samples
                .drain(..)
                .map(|(at, _, start)| (at, Arc::new(histogram_at_step("", 9)), start))
                .collect();
        }
        all_series.push(mixed);
    }

    all_series.retain(|series| !series.samples.is_empty() || !series.histograms.is_empty());
    all_series
}

/// Sends the samples half an hour at a time, because Prometheus rejects samples older than an hour.
pub(crate) fn remote_write_historical_samples(
    address: &str,
    start: i64,
    job: &str,
    steps: Range<i64>,
) -> Result<()> {
    steps.step_by(120).try_for_each(|step| {
        remote_write(
            address,
            None,
            &generate_import_test_series(start, job, step..step + 120),
        )
    })
}

/// Reads all samples stored in Prometheus. Restores -0 in the series `special`: the response turns
/// it into 0, a value that this series never has.
pub(crate) fn read_all_prometheus_samples(prometheus: &Prometheus) -> Result<SamplesBySeries> {
    let mut contents = support::read_all_samples(&prometheus.address, None)?;
    let special = contents
        .iter_mut()
        .filter(|(labels, _)| labels.metric_name() == "special");
    for bits in special
        .flat_map(|(_, samples)| samples.values_mut())
        .filter(|bits| **bits == SampleBits::Float(0))
    {
        *bits = SampleBits::Float((-0f64).to_bits());
    }
    Ok(contents)
}

/// The range of scrape numbers in which the job `starts`, whose series have start timestamps, has
/// samples.
pub(crate) const STARTS_STEPS: Range<i64> = 720..1440;

/// Returns a Prometheus with three overlapping blocks in all six encodings and with tombstones, and
/// a snapshot of it.
pub(crate) fn prometheus_with_blocks(
    binary: &str,
    dir: &Path,
    start: i64,
) -> Result<(Prometheus, PathBuf)> {
    let data = dir.join("all/data");
    std::fs::create_dir_all(&data)?;

    let start_timestamp_flags = ["--enable-feature=st-storage"];
    let parts = [
        (&[][..], "plain", 0..1440),
        (&start_timestamp_flags, "plain", 1200..STEPS),
        (&start_timestamp_flags, "starts", STARTS_STEPS),
    ];
    for (number, (flags, job, steps)) in parts.into_iter().enumerate() {
        let prometheus = Prometheus::start(binary, &dir.join(number.to_string()), "", flags)?;
        remote_write_historical_samples(&prometheus.address, start, job, steps)?;
        for block in list_subdirectories(&prometheus.take_tsdb_snapshot()?)? {
            std::fs::rename(&block, data.join(block.file_name().context("a name")?))?;
        }
    }

    let flags = ["--no-storage.tsdb.allow-overlapping-compaction"];
    let prometheus = Prometheus::start(binary, &dir.join("all"), "", &flags)?;

    let seconds = |offset: i64| (start + offset) / 1000;
    // Where two blocks overlap, the bucket layouts of `histogram_growing` depend on which block a
    // store prefers.
    let overlap = (seconds(5 * HOUR - MINUTE), seconds(6 * HOUR + MINUTE));
    let deletions = [
        ("histogram_growing", overlap),
        ("counter", (seconds(HOUR), seconds(7 * HOUR))),
        ("random_0", (0, seconds(11 * HOUR))),
    ];
    for (name, (from, to)) in deletions {
        prometheus.post_admin_request(&format!(
            "delete_series?match[]={name}%7Bjob=%22plain%22%7D&start={from}&end={to}"
        ))?;
    }

    let snapshot = prometheus.take_tsdb_snapshot()?;

    let mut encodings = BTreeSet::new();
    let mut tombstones = 0;
    for block in list_subdirectories(&snapshot)? {
        // A `tombstones` file without any entries has 9 bytes.
        tombstones += usize::from(block.join("tombstones").metadata()?.len() > 9);
        let Ok(segment) = std::fs::read(block.join("chunks/000001")) else {
            continue;
        };
        let mut rest = &segment[8..];
        while let Ok((length, header)) = model::varint::read_varint(rest) {
            encodings.insert(rest[header]);
            rest = &rest[header + 1 + length as usize + 4..];
        }
    }
    ensure!(
        encodings.iter().copied().eq(1..=6) && tombstones == 2,
        "{encodings:?}, {tombstones} with tombstones"
    );
    Ok((prometheus, snapshot))
}
