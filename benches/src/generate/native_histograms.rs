//! Generates scrapes of latency histograms with exponential buckets.

use testkit::Random;

use super::request_writer::{RequestWriter, encode_labels, put_message};
use super::{Request, WorkloadShape, put_varint};

const ROUTES_PER_TARGET: usize = 40;
const OBSERVATIONS_PER_SCRAPE: usize = 10;

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

fn put_number(out: &mut Vec<u8>, field: u8, value: u64) {
    out.push(field << 3);
    put_varint(out, value);
}

/// Encodes an integer histogram of schema 3 with one span of positive buckets.
fn encode_histogram(buckets: &[i64], sum: f64, timestamp: i64) -> Vec<u8> {
    let (mut out, mut span, mut deltas) = (Vec::new(), Vec::new(), Vec::new());
    put_number(&mut out, 1, buckets.iter().sum::<i64>() as u64);
    out.push(3 << 3 | 1);
    out.extend_from_slice(&sum.to_le_bytes());
    put_number(&mut out, 4, zigzag(3));
    put_number(&mut out, 6, 0);
    put_number(&mut span, 1, zigzag(-60));
    put_number(&mut span, 2, buckets.len() as u64);
    put_message(&mut out, 11, &span);
    for (bucket, previous) in buckets.iter().zip([&0].into_iter().chain(buckets)) {
        put_varint(&mut deltas, zigzag(bucket - previous));
    }
    put_message(&mut out, 12, &deltas);
    put_number(&mut out, 15, timestamp as u64);
    out
}

/// Returns the requests of each scrape of the metric `request_duration_seconds`.
pub fn generate_native_histograms(shape: &WorkloadShape, buckets: usize) -> Vec<Vec<Request>> {
    let mut rng = Random::new(shape.seed);
    let mut all_series = Vec::from_iter((0..shape.series).map(|number| {
        let labels = encode_labels(&[
            ("__name__", "request_duration_seconds"),
            ("job", "api"),
            ("instance", &format!("api-{}", number / ROUTES_PER_TARGET)),
            ("route", &format!("/v1/{}", number % ROUTES_PER_TARGET)),
        ]);
        let counts = Vec::from_iter((0..buckets).map(|_| rng.in_range(1..50)));
        (labels, counts, 0.0)
    }));

    Vec::from_iter((0..shape.steps as i64).map(|step| {
        let timestamp = shape.start_ms + step * shape.interval_ms;
        let mut writer = RequestWriter::default();
        for (labels, counts, sum) in &mut all_series {
            for _ in 0..OBSERVATIONS_PER_SCRAPE {
                counts[rng.below(buckets)] += 1;
            }
            *sum += rng.fraction();
            writer.add_histogram(labels, &encode_histogram(counts, *sum, timestamp));
        }
        writer.finish()
    }))
}
