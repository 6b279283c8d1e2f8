//! Tests of the hand-written wire encodings: round trips are bit-exact, and malformed input is an
//! error.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;

use model::histogram::{ResetHint, Span};
use model::seam::{
    Counts, FencingToken, RejectReason, ScrapeMark, SeriesData, ShardBatch, ShardReport,
    ShardSeries,
};
use model::{
    Epoch, Exemplar, Histogram, Labels, MetricKind, MetricMetadata, Sample, SeriesRef, TenantId,
};
use proptest::prelude::*;
use rpc::codec::{batch, report, series};

fn arb_float() -> impl Strategy<Value = f64> {
    prop_oneof![
        any::<u64>().prop_map(f64::from_bits),
        (0..1_000_000_u32).prop_map(f64::from),
        Just(f64::from_bits(model::STALE_NAN_BITS)),
        Just(-0.0),
    ]
}

fn arb_labels() -> impl Strategy<Value = Labels> {
    prop::collection::btree_map("[a-z]{1,8}", ".{1,12}", 0..5)
        .prop_map(|pairs| Labels::from_pairs(pairs).unwrap())
}

fn arb_histogram() -> impl Strategy<Value = Arc<Histogram>> {
    let spans = || prop::collection::vec((any::<i32>(), any::<u32>()), 0..4);
    let floats = || prop::collection::vec(arb_float(), 0..6);
    let custom = prop::option::of(prop::collection::vec(arb_float(), 0..4));

    (
        any::<bool>(),
        0..4_u8,
        any::<i8>(),
        prop::array::uniform4(arb_float()),
        spans(),
        floats(),
        spans(),
        floats(),
        custom,
    )
        .prop_map(
            |(
                integer,
                hint,
                schema,
                scalars,
                positive_spans,
                positive_buckets,
                negative_spans,
                negative_buckets,
                custom,
            )| {
                let spans = |s: Vec<(i32, u32)>| {
                    s.into_iter()
                        .map(|(offset, length)| Span { offset, length })
                        .collect()
                };
                Arc::new(Histogram {
                    integer,
                    reset_hint: [
                        ResetHint::Unknown,
                        ResetHint::Reset,
                        ResetHint::NotReset,
                        ResetHint::Gauge,
                    ][usize::from(hint)],
                    schema,
                    zero_threshold: scalars[0],
                    zero_count: scalars[1],
                    count: scalars[2],
                    sum: scalars[3],
                    positive_spans: spans(positive_spans),
                    positive_buckets,
                    negative_spans: spans(negative_spans),
                    negative_buckets,
                    custom_values: custom.map(Into::into),
                })
            },
        )
}

/// One series of a write batch: its ref if known, labels, placement key, floats with start
/// timestamps, histograms, and whether it is excluded from staleness tracking.
type BatchSeries = (
    Option<u64>,
    Labels,
    u64,
    Vec<(i64, f64, i64)>,
    Vec<(i64, Arc<Histogram>)>,
    bool,
);

fn arb_batch_series() -> impl Strategy<Value = BatchSeries> {
    let samples = prop::collection::vec((any::<i64>(), arb_float(), any::<i64>()), 0..5);
    let histograms = prop::collection::vec((any::<i64>(), arb_histogram()), 0..2);
    (
        prop::option::of(any::<u64>()),
        arb_labels(),
        any::<u64>(),
        samples,
        histograms,
        any::<bool>(),
    )
}

prop_compose! {
    fn arb_shard_write_batch()(
        parts in prop::collection::vec(arb_batch_series(), 0..12),
        tenant in prop::option::of("[a-z]{1,20}"),
        (epoch, incarnation, known_check) in any::<(u64, u64, u128)>(),
        scrape in prop::option::of((any::<u64>(), any::<i64>())),
        token in prop::option::of((any::<u16>(), any::<u64>(), any::<i64>())),
        (min_timestamp, max_timestamp) in any::<(i64, i64)>(),
        (with_starts, with_untracked, is_delta, with_replicas) in any::<(bool, bool, bool, bool)>(),
        exemplars in prop::collection::vec((0..12_u32, arb_labels(), arb_float(), any::<i64>()), 0..4),
        metadata in prop::collection::vec(("[a-z]{0,8}", 0..8_u64, ".{0,9}", ".{0,4}"), 0..3),
    ) -> ShardBatch {
        let mut batch = ShardBatch {
            tenant: tenant.map(|name| TenantId::new(&name).unwrap()),
            epoch: Epoch(epoch),
            incarnation,
            known_series_checksum: known_check,
            scrape: scrape.map(|(target, timestamp)| ScrapeMark { target, timestamp }),
            token: token.map(|(bucket, epoch, due)| FencingToken { bucket, epoch, due }),
            min_timestamp,
            max_timestamp,
            is_delta,
            ..ShardBatch::default()
        };

        for (known, labels, key, samples, histograms, untracked) in parts {
            if with_replicas {
                let replica = model::seam::HaReplica { pair: labels.clone(), name: format!("r{}", key % 2) };
                batch.replicas.push((key % 3 > 0).then(|| replica.into()));
                batch.is_relayed |= key % 3 == 1;
            }
            batch.series.push(match known {
                Some(known) => ShardSeries::Known(SeriesRef(known)),
                None => ShardSeries::New { labels, key },
            });
            for (timestamp, value, start) in samples {
                batch.samples.push(Sample { timestamp, value });
                if with_starts {
                    batch.starts.push(start);
                }
            }
            if with_starts {
                batch.histogram_starts.extend(histograms.iter().map(|(timestamp, _)| timestamp / 3));
            }
            batch.histograms.extend(histograms);
            batch.ends.push((batch.samples.len() as u32, batch.histograms.len() as u32));
            if with_untracked {
                batch.untracked.push(untracked);
            }
        }

        for (series, labels, value, timestamp) in exemplars {
            if (series as usize) < batch.series.len() {
                batch.exemplars.push((series, Exemplar { labels, value, timestamp }));
            }
        }
        for (family, kind, help, unit) in metadata {
            batch.metadata.push(MetricMetadata { family, kind: MetricKind::from_number(kind), help, unit });
        }

        batch
    }
}

/// Formats the contents of a batch, with floats as bits, for exact comparison.
fn format_batch_for_comparison(batch: &ShardBatch) -> String {
    let bits: Vec<_> = batch
        .samples
        .iter()
        .map(|s| (s.timestamp, s.value.to_bits()))
        .collect();
    let exemplars: Vec<_> = batch
        .exemplars
        .iter()
        .map(|(n, e)| (n, &e.labels, e.value.to_bits(), e.timestamp))
        .collect();

    format!(
        "{:?} {:?} {} {} {:?} {:?} {:?} {bits:?} {:?} {:?} {exemplars:?} {:?} {:?} {} {}",
        batch.tenant,
        batch.epoch,
        batch.incarnation,
        batch.known_series_checksum,
        batch.series,
        batch.ends,
        batch.untracked,
        (&batch.starts, &batch.histogram_starts),
        batch.histograms.iter().map(|(t, _)| t).collect::<Vec<_>>(),
        batch.metadata,
        (batch.scrape, batch.token),
        batch.min_timestamp,
        batch.max_timestamp
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn shard_write_batches_round_trip_through_the_wire_encoding(original in arb_shard_write_batch()) {
        let bytes = batch::encode_shard_batch(&original);
        let decoded = batch::decode_shard_batch(&bytes).unwrap();
        prop_assert_eq!(format_batch_for_comparison(&decoded), format_batch_for_comparison(&original));
        for ((_, a), (_, b)) in decoded.histograms.iter().zip(&original.histograms) {
            prop_assert!(a.is_bitwise_equal(b));
        }

        // Truncation at any point is an error, and corrupting any byte causes no panic.
        for cut in 0..bytes.len() {
            prop_assert!(batch::decode_shard_batch(&bytes[..cut]).is_err(), "cut at {}", cut);
        }
        let mut flipped = bytes;
        for index in 0..flipped.len() {
            flipped[index] ^= 0xa5;
            let _ = batch::decode_shard_batch(&flipped);
            flipped[index] ^= 0xa5;
        }
    }

    #[test]
    fn rpc_decoders_never_panic_on_random_bytes(mut bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        let _ = batch::decode_shard_batch(&bytes);
        let _ = report::decode_shard_write_response(&bytes);
        let _ = series::decode_series_records(&mut &*bytes, false, &mut SeriesData::default());
        let _ = series::decode_series_records(&mut &*bytes, true, &mut SeriesData::default());
        if let Some(first) = bytes.first_mut() {
            *first = 1;
        }
        let _ = batch::decode_shard_batch(&bytes);
        let _ = report::decode_shard_write_response(&bytes);
    }

    #[test]
    fn shard_write_reports_round_trip_through_the_wire_encoding(
        incarnation: u64,
        refs in prop::collection::vec(prop::option::of(any::<u64>()), 0..50),
        written: (u64, u64, u64),
        rejections in prop::collection::vec((any::<u32>(), any::<i64>()), 0..5),
        count: u64,
        totals in prop::collection::vec((any::<(u32, i64, i64)>(), arb_float(), prop::option::of(arb_histogram())), 0..3),
    ) {
        let totals = totals.into_iter().map(|((series, timestamp, start), value, histogram)| {
            model::seam::RunningTotal { series, sample: Sample { timestamp, value }, histogram, start }
        });
        let original = ShardReport {
exceeded_limit: (refs.len() % 2 == 1).then(|| "max_series".to_owned()),
            totals: totals.collect(),
            incarnation,
            refs: refs.into_iter().map(|reference| reference.map(SeriesRef)).collect(),
            written: Counts { samples: written.0, histograms: written.1, exemplars: written.2 },
            rejections: rejections.into_iter().map(|(n, t)| (n, t, RejectReason::OutOfOrder)).collect(),
            rejected: [(RejectReason::Fenced, count)].into(),
        };

        let bytes = report::encode_shard_write_response(&Ok(original.clone()));
        let decoded = report::decode_shard_write_response(&bytes).unwrap().unwrap();
        prop_assert_eq!(format!("{decoded:?}"), format!("{original:?}"));
        for cut in 0..bytes.len() {
            prop_assert!(report::decode_shard_write_response(&bytes[..cut]).is_err());
        }
    }

    #[test]
    fn series_round_trip_in_any_number_of_response_messages(
        inputs in prop::collection::vec((arb_labels(), prop::collection::vec((any::<i64>(), arb_float(), any::<i64>()), 0..30), any::<bool>(), arb_histogram()), 1..5),
        long_series_len in 0..20_000_usize,
    ) {
        let mut originals: Vec<SeriesData> = Vec::new();
        for (labels, samples, with_starts, histogram) in inputs {
            let mut data = SeriesData { labels, ..SeriesData::default() };
            for (number, (timestamp, value, start)) in samples.into_iter().enumerate() {
                data.timestamps.push(timestamp);
                data.values.push(value);
                if with_starts {
                    data.starts.push(start);
                }
                if number % 7 == 3 {
                    data.histograms.push((number as u32, Arc::clone(&histogram)));
                }
            }
            originals.push(data);
        }

        let mut data = SeriesData { labels: originals[0].labels.clone(), ..SeriesData::default() };
        for number in 0..long_series_len {
            data.timestamps.push(number as i64 * 15_000);
            data.values.push(number as f64 / 3.0);
            if number % 2 == 0 {
                data.histograms.push((number as u32, Arc::new(Histogram::stale_marker())));
            }
        }
        originals.push(data);

        // Put each encoded series record into a separate response message, which is the most
        // fragmented form that the decoder can receive.
        let mut parts = Vec::new();
        for data in &originals {
            let mut from = Some(0);
            while let Some(start) = from {
                let mut part = Vec::new();
                from = series::encode_series_record(data, start, &mut part);
                parts.push(part);
            }
        }

        let mut parts = parts.iter();
        for original in &originals {
            let mut decoded = SeriesData::default();
            let mut is_continuation = false;
            loop {
                let mut part: &[u8] = parts.next().unwrap();
                let is_complete = series::decode_series_records(&mut part, is_continuation, &mut decoded).unwrap();
                prop_assert!(part.is_empty());
                if is_complete {
                    break;
                }
                is_continuation = true;
            }

            prop_assert_eq!(&decoded.labels, &original.labels);
            prop_assert_eq!(&decoded.timestamps, &original.timestamps);
            prop_assert_eq!(&decoded.starts, &original.starts);
            let bits = |data: &SeriesData| data.values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
            prop_assert_eq!(bits(&decoded), bits(original));
            prop_assert_eq!(decoded.histograms.len(), original.histograms.len());
            for (a, b) in decoded.histograms.iter().zip(&original.histograms) {
                prop_assert!(a.0 == b.0 && a.1.is_bitwise_equal(&b.1));
            }
        }
    }
}

#[test]
fn write_batch_with_an_oversized_series_count_is_rejected_before_allocating() {
    // An encoded batch with version 1, no flags, a zeroed header, and a count of four billion
    // series with no data after it.
    let mut bytes = vec![1, 0, 0, 0];
    bytes.extend_from_slice(&[0; 16]);
    bytes.extend_from_slice(&[0, 0]);
    bytes.extend_from_slice(&[0xff, 0xff, 0xff, 0xff, 0x0f]);
    let error = batch::decode_shard_batch(&bytes).unwrap_err();
    assert!(
        error.to_string().contains("exceeds the remaining bytes"),
        "{error}"
    );
}

#[test]
fn typical_write_batch_encodes_to_under_eight_bytes_per_sample() {
    let batch = ShardBatch {
        tenant: Some(TenantId::anonymous()),
        series: (0..10_000)
            .map(|n| ShardSeries::Known(SeriesRef(n + 5)))
            .collect(),
        ends: (1..=10_000).map(|n| (n, 0)).collect(),
        samples: (0..10_000)
            .map(|n| Sample {
                timestamp: 1_700_000_000_000,
                value: f64::from(n * 37),
            })
            .collect(),
        ..ShardBatch::default()
    };
    let bytes = batch::encode_shard_batch(&batch).len();
    assert!(bytes < 10_000 * 8, "{bytes} bytes for 10,000 samples");
}
