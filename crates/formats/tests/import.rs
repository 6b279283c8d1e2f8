//! Tests of the decoders and comparisons used by imports. `tests/tests/peers/import.rs` checks them
//! against Prometheus itself.

use std::sync::Arc;

use formats::import::{self, Comparison, Digest, Series};
use formats::remote_read::{
    decode_remote_read_frame, encode_samples_as_chunks, write_chunked_frames,
};
use formats::tsdb::{MAX_DECODED_CHUNK, decode_tsdb_chunk};
use formats::{RequestLimits, snappy};
use model::histogram::{ResetHint, Span};
use model::seam::SeriesData;
use model::{Histogram, TimeRange, stale_nan};
use proptest::prelude::*;

/// Builds a series with the value 1 at each of the timestamps, which are in seconds.
fn series_of_ones_at_seconds(seconds: impl IntoIterator<Item = i64>) -> SeriesData {
    let timestamps: Vec<i64> = seconds.into_iter().map(|second| second * 1000).collect();
    SeriesData {
        values: vec![1.0; timestamps.len()],
        timestamps,
        ..SeriesData::default()
    }
}

fn import_series_with_unbounded_time_range(data: SeriesData) -> Series {
    Series {
        range: TimeRange::ALL,
        data,
    }
}

fn digest_of_all_samples(data: &SeriesData) -> Digest {
    Digest::from_samples(data, TimeRange::ALL)
}

fn test_histogram(count: u32, integer: bool) -> Histogram {
    let count = f64::from(count);
    let positive_spans = vec![Span {
        offset: -3,
        length: 1,
    }];
    Histogram {
        integer,
        count,
        positive_spans,
        positive_buckets: vec![count],
        ..Histogram::default()
    }
}

proptest! {
    #[test]
    fn samples_round_trip_through_remote_read_frames_and_import_requests(
        samples in prop::collection::vec((1..40u32, any::<u64>(), prop::option::of(any::<(u32, bool)>())), 1..300),
    ) {
        let mut data = SeriesData::default();
        for (width, bits, kind) in samples {
            data.histograms.extend(kind.map(|(count, integer)| (data.timestamps.len() as u32, Arc::new(test_histogram(count, integer)))));
            data.timestamps.push(data.timestamps.last().unwrap_or(&-1_000_000) + 1 + (bits >> (64 - width)) as i64);
            data.values.push(if kind.is_some() { 0.0 } else { f64::from_bits(bits) });
        }

        let mut frame = Vec::new();
        write_chunked_frames(&mut frame, &[], &encode_samples_as_chunks(&data), 0, usize::MAX);
        prop_assert!(decode_remote_read_frame(&frame[..frame.len() - 1]).unwrap().is_none());
        let (series, length) = decode_remote_read_frame(&frame).unwrap().unwrap();
        let decoded = series[0].decode_samples(MAX_DECODED_CHUNK, TimeRange::ALL).unwrap();
        prop_assert_eq!((length, digest_of_all_samples(&decoded)), (frame.len(), digest_of_all_samples(&data)));

        let request = snappy::compress_snappy_block(&import::encode_import_request(&[import_series_with_unbounded_time_range(decoded)])).unwrap();
        let received = import::decode_import_request(&snappy::decompress_snappy_block(&request, 0).unwrap(), &RequestLimits::default()).unwrap();
        prop_assert_eq!(digest_of_all_samples(&received[0].data), digest_of_all_samples(&data));
    }
}

#[test]
fn unknown_chunk_encodings_and_invalid_import_requests_are_errors() {
    let unknown = decode_tsdb_chunk(255, &[], 0, &|_| true, &mut SeriesData::default());
    assert_eq!(
        unknown.unwrap_err().to_string(),
        "chunk encoding 255 is not supported"
    );
    for invalid in [
        import_series_with_unbounded_time_range(series_of_ones_at_seconds([2, 1])),
        import_series_with_unbounded_time_range(SeriesData {
            values: Vec::new(),
            ..series_of_ones_at_seconds([1])
        }),
        import_series_with_unbounded_time_range(SeriesData {
            starts: vec![1],
            ..series_of_ones_at_seconds([1, 2])
        }),
        import_series_with_unbounded_time_range(SeriesData {
            histograms: vec![(1, Arc::default())],
            ..series_of_ones_at_seconds([1])
        }),
        Series {
            range: TimeRange::from_inclusive_bounds(0, 999),
            data: series_of_ones_at_seconds([1]),
        },
    ] {
        assert!(
            import::decode_import_request(
                &import::encode_import_request(&[invalid]),
                &RequestLimits::default()
            )
            .is_err()
        );
    }
}

#[test]
fn import_checksum_covers_labels_and_samples_but_not_counter_reset_hints() {
    let with_histogram = |histogram: Histogram| SeriesData {
        histograms: vec![(0, Arc::new(histogram))],
        ..series_of_ones_at_seconds([1])
    };
    let with_hint = |reset_hint| {
        with_histogram(Histogram {
            reset_hint,
            ..test_histogram(1, true)
        })
    };
    let different = [
        series_of_ones_at_seconds([1]),
        series_of_ones_at_seconds([2]),
        SeriesData {
            labels: model::Labels::from_pairs([("a", "b")]).unwrap(),
            ..series_of_ones_at_seconds([1])
        },
        SeriesData {
            starts: vec![5],
            ..series_of_ones_at_seconds([1])
        },
        SeriesData {
            values: vec![f64::NAN],
            ..series_of_ones_at_seconds([1])
        },
        SeriesData {
            values: vec![stale_nan()],
            ..series_of_ones_at_seconds([1])
        },
        with_histogram(test_histogram(1, false)),
        with_histogram(test_histogram(2, true)),
        with_hint(ResetHint::Unknown),
        with_hint(ResetHint::Gauge),
    ];

    let checksums: std::collections::BTreeSet<u64> = different
        .iter()
        .map(|data| digest_of_all_samples(data).checksum)
        .collect();
    assert_eq!(checksums.len(), different.len());
    assert_eq!(
        digest_of_all_samples(&with_hint(ResetHint::Unknown)),
        digest_of_all_samples(&with_hint(ResetHint::NotReset))
    );
}

#[test]
fn import_skips_only_samples_already_stored_or_covered_by_regular_scrapes() {
    let remaining = |stored: SeriesData| {
        let mut series = import_series_with_unbounded_time_range(series_of_ones_at_seconds(
            (0..1000).step_by(100),
        ));
        import::drop_already_stored_samples_from_import(&mut series, &stored);
        series
            .data
            .timestamps
            .iter()
            .map(|timestamp| timestamp / 100_000)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        remaining(series_of_ones_at_seconds([0, 100, 500])),
        [2, 3, 4, 6, 7, 8, 9],
        "an earlier attempt"
    );
    assert_eq!(
        remaining(series_of_ones_at_seconds([250, 350, 750, 850])),
        [0, 1, 5, 6],
        "a scraper with an outage"
    );
    assert_eq!(
        remaining(series_of_ones_at_seconds([250])).len(),
        10,
        "a single sample"
    );
    assert_eq!(
        remaining(series_of_ones_at_seconds([250, 650])).len(),
        10,
        "samples far apart"
    );
}

#[test]
fn staleness_marker_dropped_by_storage_is_not_reported_as_missing() {
    let series = import_series_with_unbounded_time_range(SeriesData {
        values: vec![1.0, stale_nan()],
        ..series_of_ones_at_seconds([0, 15])
    });
    let identical = Comparison {
        identical: 1,
        ..Comparison::default()
    };
    assert_eq!(
        import::compare_import_with_stored_samples(&series, &series_of_ones_at_seconds([0, 315])),
        Comparison {
            covered: 1,
            first_other: Some(315_000),
            ..identical
        }
    );
    assert_eq!(
        import::compare_import_with_stored_samples(&series, &series_of_ones_at_seconds([0, 316])),
        Comparison {
            missing: 1,
            first_missing: Some(15_000),
            ..identical
        }
    );
}

#[test]
fn import_skips_samples_covered_by_a_replica_with_a_long_scrape_interval() {
    let mut series =
        import_series_with_unbounded_time_range(series_of_ones_at_seconds((0..3000).step_by(600)));
    import::drop_already_stored_samples_from_import(
        &mut series,
        &series_of_ones_at_seconds([1400, 2000, 2600]),
    );
    assert_eq!(series.data.timestamps, [0, 600_000]);
}

proptest! {
    #[test]
    fn imported_ha_replicas_merge_to_one_sample_per_scrape_interval(
        interval in prop::sample::select(vec![15, 60, 600, 3600]),
        offsets in (0..15i64, 0..15i64),
        outages in prop::collection::btree_set(2..58i64, 0..30),
        has_markers: bool,
    ) {
        let replica = |offset: i64| series_of_ones_at_seconds((0..60).map(|step| step * interval + offset * interval / 15));
        let mut flaky = replica(0);
        outages.iter().for_each(|step| flaky.values[*step as usize] = stale_nan());
        let is_stored = |step: &i64| !outages.contains(step) || has_markers && !outages.contains(&(step - 1));
        let flaky = import::copy_samples_at_positions(&flaky, (0..60).filter(is_stored).map(|step| step as usize));

        let merged = import::fill_gaps_from_other_replica(&flaky, &replica(offsets.0));
        prop_assert_eq!(&merged.values, &[1.0; 60]);
        prop_assert_eq!(import::fill_gaps_from_other_replica(&merged, &replica(offsets.1)).timestamps, merged.timestamps);
    }
}

#[test]
fn series_that_ends_on_both_replicas_keeps_one_staleness_marker() {
    let ending = |seconds: [i64; 3]| SeriesData {
        values: vec![1.0, 1.0, stale_nan()],
        ..series_of_ones_at_seconds(seconds)
    };
    let preferred = ending([0, 30, 60]);
    assert_eq!(
        digest_of_all_samples(&import::fill_gaps_from_other_replica(
            &preferred,
            &ending([11, 41, 71])
        )),
        digest_of_all_samples(&preferred)
    );
}

#[test]
fn imported_replicas_with_shared_timestamps_merge_to_the_union_of_their_samples() {
    let merged = import::fill_gaps_from_other_replica(
        &series_of_ones_at_seconds([0, 100, 200]),
        &series_of_ones_at_seconds([0, 100, 200, 210]),
    );
    assert_eq!(
        merged.timestamps,
        series_of_ones_at_seconds([0, 100, 200, 210]).timestamps
    );
}
