//! Tests of the day file encoding and of the samples that a reader may skip.

use chunk::Encoder;
use model::seam::{SeriesData, Windows};
use model::{Labels, TimeRange};
use proptest::prelude::*;

use super::samples::{
    ChunkScratch, Timeline, encode_series_as_day_file_chunks, encode_shared_timestamps,
};
use super::*;
use crate::kv::MemoryFiles;
use crate::metrics::Metrics;

/// Generates a list of timestamps with jitter, and a counter series over them with a few resets,
/// gaps and NaNs.
fn arbitrary_counter_series() -> impl Strategy<Value = (Vec<i64>, SeriesData)> {
    (
        1usize..2500,
        prop::collection::vec((0usize..2500, 0u8..3), 0..4),
        0u32..3,
    )
        .prop_map(|(rows, events, slope)| {
            let timeline: Vec<i64> = (0..rows as i64)
                .map(|row| row * 10 + row * row % 3)
                .collect();
            let mut data = SeriesData::default();
            let mut value = 5.0;
            // Move half of the resets, gaps and NaNs to chunk boundaries, which are the interesting
            // cases.
            let has_event = |row: usize, kind| {
                events.iter().any(|(at, event_kind)| {
                    *event_kind == kind && row == if at % 2 == 0 { at / 480 * 480 } else { *at }
                })
            };
            for (row, timestamp) in timeline
                .iter()
                .enumerate()
                .filter(|(row, _)| !has_event(*row, 0))
            {
                value = if has_event(row, 1) {
                    0.0
                } else {
                    value + f64::from(slope) * 0.1
                };
                data.timestamps.push(*timestamp);
                data.values
                    .push(if has_event(row, 2) { f64::NAN } else { value });
            }
            (timeline, data)
        })
}

fn encode_day_file_timestamps_and_series(
    (timeline, data): &(Vec<i64>, SeriesData),
) -> [Vec<u8>; 2] {
    let mut series = Vec::new();
    encode_series_as_day_file_chunks(data, timeline, &mut Encoder::new(), &mut series);
    [
        encode_shared_timestamps(timeline, &mut Encoder::new()),
        series,
    ]
}

fn decode_series_samples(
    [timeline, series]: &[Vec<u8>; 2],
    range: TimeRange,
    windows: Option<&Windows>,
) -> Option<SeriesData> {
    let mut out = SeriesData::default();
    Timeline::decode(timeline)
        .ok()?
        .read_samples(
            Reader::new(series),
            (range, windows),
            &mut ChunkScratch::default(),
            &mut out,
        )
        .ok()?;
    Some(out)
}

fn samples_in_time_range(data: &SeriesData, window: TimeRange) -> Vec<(i64, u64)> {
    let samples = data
        .timestamps
        .iter()
        .zip(&data.values)
        .map(|(timestamp, value)| (*timestamp, value.to_bits()));
    samples
        .filter(|(timestamp, _)| window.contains(*timestamp))
        .collect()
}

/// Returns the inputs of `increase`: the number of samples, the first and last sample, and the
/// samples around decreases and NaNs.
fn samples_needed_by_increase(data: &SeriesData, window: TimeRange) -> (usize, Vec<(i64, u64)>) {
    let samples = samples_in_time_range(data, window);
    let omitted: usize = data
        .omitted
        .iter()
        .filter(|(timestamp, _)| window.contains(*timestamp))
        .map(|(_, count)| count)
        .sum();
    let drops = samples
        .windows(2)
        .filter(|pair| !pair.is_sorted_by_key(|(_, bits)| f64::from_bits(*bits)));
    (
        samples.len() + omitted,
        drops
            .flatten()
            .chain(samples.first())
            .chain(samples.last())
            .copied()
            .collect(),
    )
}

proptest! {
    #[test]
    fn day_file_reads_return_all_samples_that_range_query_windows_need(
        series in arbitrary_counter_series(), end in -100i64..30_000, step in 1i64..12_000, width in 1i64..30_000, count in 1i64..9, is_increase: bool,
    ) {
        let encoded = encode_day_file_timestamps_and_series(&series);
        let last = end + step * (count - 1);
        prop_assert_eq!(samples_in_time_range(&decode_series_samples(&encoded, TimeRange::ALL, None).unwrap(), TimeRange::ALL), samples_in_time_range(&series.1, TimeRange::ALL));
        for width in [width, width / 50 + 1, step, step + width % 25] {
            let mut windows = Windows::new((end, last), step, width).unwrap();
            windows.is_increase = is_increase;
            let read = decode_series_samples(&encoded, TimeRange { after: end - width, until: last }, Some(&windows)).unwrap();
            for window in (end..=last).step_by(step as usize).map(|until| TimeRange { after: until - width, until }) {
                prop_assert_eq!(samples_needed_by_increase(&read, window), samples_needed_by_increase(&series.1, window));
                prop_assert!(is_increase || samples_in_time_range(&read, window) == samples_in_time_range(&series.1, window));
            }
        }
    }

    #[test]
    fn corrupt_day_file_records_yield_errors_or_consistent_samples(series in arbitrary_counter_series(), changes: [(bool, usize, u8); 24]) {
        for (is_series, at, byte) in changes {
            let mut encoded = encode_day_file_timestamps_and_series(&series);
            let record = &mut encoded[usize::from(is_series)];
            let at = at % record.len().min(if byte % 2 == 0 { 16 } else { usize::MAX });
            record[at] = byte;
            let mut data = Vec::new();
            crate::codec::put_length_prefixed_bytes(&mut data, &encoded[0]);
            fuzz::fuzz_decoders(&[&data[..], &encoded[1]].concat());
        }
    }
}

#[test]
fn day_file_reads_skip_samples_outside_query_windows_or_not_needed_by_increase() {
    let timestamps: Vec<i64> = (1..=1440).collect();
    let data = SeriesData {
        values: timestamps.iter().map(|t| *t as f64).collect(),
        timestamps,
        ..SeriesData::default()
    };
    let encoded = encode_day_file_timestamps_and_series(&(data.timestamps.clone(), data));
    let read = |windows| decode_series_samples(&encoded, TimeRange::ALL, Some(&windows)).unwrap();

    assert_eq!(
        read(Windows::new((100, 1100), 1000, 2).unwrap()).values,
        [99.0, 100.0, 1099.0, 1100.0]
    );
    let mut whole = Windows::new((2000, 2000), 0, 2000).unwrap();
    whole.is_increase = true;
    assert_eq!(read(whole).values, [1.0, 481.0, 961.0, 1440.0]);
    assert_eq!(read(whole).omitted, [(1, 479), (481, 479), (961, 478)]);

    let mut overlapping = Windows::new((200, 400), 200, 201).unwrap();
    overlapping.is_increase = true;
    assert_eq!(
        read(overlapping).values,
        [1.0, 199.0, 200.0, 201.0, 400.0, 401.0, 480.0]
    );
    assert_eq!(read(overlapping).omitted, [(1, 197), (201, 198), (401, 78)]);
}

/// Pins the byte encoding of day files. If the same samples were encoded differently, backups and
/// replicas of different versions would copy days that they already have.
#[test]
fn format_md_examples_match_writer_and_reader() {
    check_format_md_example(FileLayout::WholeIndexes, "day file");
    check_format_md_example(FileLayout::IndexBlocks, "day file of format 7");
}

fn check_format_md_example(layout: FileLayout, name: &str) {
    let metrics = Metrics::default();
    let shard = ShardFiles::new(
        ShardId(3),
        Arc::new(MemoryFiles::default()),
        DayCache::new(0, 0, &metrics),
        Arc::default(),
        metrics.corruptions,
    );
    let series = SeriesIdentity {
        tenant: 0,
        labels: Labels::from_pairs([("__name__", "up")]).unwrap(),
        location: (2, 5, 9),
    };
    let data = SeriesData {
        timestamps: vec![1000, 2000, 3000],
        values: vec![1.0, 2.0, 4.0],
        ..SeriesData::default()
    };

    let mut writer = DayWriter::new(&shard, 0, layout).unwrap();
    writer.add_series(&series, &data).unwrap();
    let file = DayFile::new(
        &shard,
        0,
        FileRecord {
            id: writer.finish_day_file().unwrap().unwrap(),
            sequence: 0,
            cold: None,
            inherited: None,
            pending: None,
        },
    );
    let bytes = file.read_checksum_verified_bytes(0, u64::MAX).unwrap();
    assert!(
        bytes == crate::page::example::read_example_bytes_from_format_doc(name),
        "{bytes:02x?}"
    );

    let mut read = SeriesData::default();
    let found = SeriesScan::new(&file, &[0])
        .unwrap()
        .next(&mut read)
        .unwrap()
        .unwrap();
    assert_eq!(
        (found.labels, found.location, read.timestamps, read.values),
        (series.labels, series.location, data.timestamps, data.values)
    );
}
