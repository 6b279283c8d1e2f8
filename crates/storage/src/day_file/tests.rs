//! The encoding of day files, and what a reader may skip.

use chunk::Encoder;
use model::seam::{SeriesData, Windows};
use model::{Labels, TimeRange};
use proptest::prelude::*;

use super::samples::{ChunkScratch, Timeline, encode_series, encode_timeline};
use super::*;
use crate::kv::MemoryFiles;
use crate::metrics::Metrics;

/// A timeline with jitter, and a counter on it with a few resets, gaps and NaNs.
fn counter() -> impl Strategy<Value = (Vec<i64>, SeriesData)> {
    (1usize..2500, prop::collection::vec((0usize..2500, 0u8..3), 0..4), 0u32..3).prop_map(
        |(rows, events, slope)| {
            let timeline: Vec<i64> = (0..rows as i64).map(|row| row * 10 + row * row % 3).collect();
            let (mut data, mut value) = (SeriesData::default(), 5.0);
            // Events at the edges of chunks are the interesting ones.
            let has = |row: usize, kind| {
                events
                    .iter()
                    .any(|(at, of)| *of == kind && row == if at % 2 == 0 { at / 480 * 480 } else { *at })
            };
            for (row, stamp) in timeline.iter().enumerate().filter(|(row, _)| !has(*row, 0)) {
                value = if has(row, 1) { 0.0 } else { value + f64::from(slope) * 0.1 };
                data.stamps.push(*stamp);
                data.values.push(if has(row, 2) { f64::NAN } else { value });
            }
            (timeline, data)
        },
    )
}

fn encode((timeline, data): &(Vec<i64>, SeriesData)) -> [Vec<u8>; 2] {
    let mut series = Vec::new();
    encode_series(data, timeline, &mut Encoder::new(), &mut series);
    [encode_timeline(timeline, &mut Encoder::new()), series]
}

fn decode(
    [timeline, series]: &[Vec<u8>; 2],
    range: TimeRange,
    windows: Option<&Windows>,
) -> Option<SeriesData> {
    let mut out = SeriesData::default();
    Timeline::decode(timeline)
        .ok()?
        .read(Reader::new(series), (range, windows), &mut ChunkScratch::default(), &mut out)
        .ok()?;
    Some(out)
}

fn within(data: &SeriesData, window: TimeRange) -> Vec<(i64, u64)> {
    let samples = data.stamps.iter().zip(&data.values).map(|(stamp, value)| (*stamp, value.to_bits()));
    samples.filter(|(stamp, _)| window.contains(*stamp)).collect()
}

/// All that `increase` uses: the number of samples, the first and last one, and those around decreases and NaNs.
fn essence(data: &SeriesData, window: TimeRange) -> (usize, Vec<(i64, u64)>) {
    let samples = within(data, window);
    let omitted: usize =
        data.omitted.iter().filter(|(stamp, _)| window.contains(*stamp)).map(|(_, count)| count).sum();
    let drops = samples.windows(2).filter(|pair| !pair.is_sorted_by_key(|(_, bits)| f64::from_bits(*bits)));
    (samples.len() + omitted, drops.flatten().chain(samples.first()).chain(samples.last()).copied().collect())
}

proptest! {
    #[test]
    fn windows_get_what_they_need(
        series in counter(), end in -100i64..30_000, step in 1i64..12_000, width in 1i64..30_000, count in 1i64..9, is_increase: bool,
    ) {
        let (encoded, last) = (encode(&series), end + step * (count - 1));
        prop_assert_eq!(within(&decode(&encoded, TimeRange::ALL, None).unwrap(), TimeRange::ALL), within(&series.1, TimeRange::ALL));
        for width in [width, width / 50 + 1] {
            let mut windows = Windows::new((end, last), step, width).unwrap();
            windows.is_increase = is_increase;
            let read = decode(&encoded, TimeRange { after: end - width, until: last }, Some(&windows)).unwrap();
            for window in (end..=last).step_by(step as usize).map(|until| TimeRange { after: until - width, until }) {
                prop_assert_eq!(essence(&read, window), essence(&series.1, window));
                prop_assert!(is_increase || within(&read, window) == within(&series.1, window));
            }
        }
    }

    #[test]
    fn invalid_records_are_errors_or_consistent_samples(series in counter(), changes: [(bool, usize, u8); 24]) {
        for (is_series, at, byte) in changes {
            let mut encoded = encode(&series);
            let record = &mut encoded[usize::from(is_series)];
            let at = at % record.len().min(if byte % 2 == 0 { 16 } else { usize::MAX });
            record[at] = byte;
            let mut data = Vec::new();
            crate::codec::put_bytes(&mut data, &encoded[0]);
            fuzz::fuzz(&[&data[..], &encoded[1]].concat());
        }
    }
}

#[test]
fn samples_between_windows_and_in_rising_chunks_are_skipped() {
    let stamps: Vec<i64> = (1..=1440).collect();
    let data =
        SeriesData { values: stamps.iter().map(|t| *t as f64).collect(), stamps, ..SeriesData::default() };
    let encoded = encode(&(data.stamps.clone(), data));
    let read = |windows| decode(&encoded, TimeRange::ALL, Some(&windows)).unwrap();
    assert_eq!(read(Windows::new((100, 1100), 1000, 2).unwrap()).values, [99.0, 100.0, 1099.0, 1100.0]);
    let mut whole = Windows::new((2000, 2000), 0, 2000).unwrap();
    whole.is_increase = true;
    assert_eq!(read(whole).values, [1.0, 481.0, 961.0, 1440.0]);
    assert_eq!(read(whole).omitted, [(1, 479), (481, 479), (961, 478)]);
}

/// Other bytes for the same samples would make replicas of two versions, and backups, copy days that they have.
#[test]
fn the_example_of_format_md_is_what_is_written_and_read() {
    let metrics = Metrics::default();
    let shard = ShardFiles::new(
        ShardId(3),
        Arc::new(MemoryFiles::default()),
        DayCache::new(0, 0, &metrics),
        metrics.corruptions,
    );
    let series = SeriesIdentity {
        tenant: 0,
        labels: Labels::from_pairs([("__name__", "up")]).unwrap(),
        location: (2, 5, 9),
    };
    let data =
        SeriesData { stamps: vec![1000, 2000, 3000], values: vec![1.0, 2.0, 4.0], ..SeriesData::default() };
    let mut writer = DayWriter::new(&shard, 0).unwrap();
    writer.add(&series, &data).unwrap();
    let file = DayFile::new(&shard, 0, FileRecord { id: writer.finish().unwrap().unwrap(), sequence: 0 });
    let bytes = file.read_verified(0, u64::MAX).unwrap();
    assert!(bytes == crate::page::example::example("day file"), "{bytes:02x?}");
    let mut read = SeriesData::default();
    let found = SeriesScan::new(&file, &[0]).unwrap().next(&mut read).unwrap().unwrap();
    assert_eq!(
        (found.labels, found.location, read.stamps, read.values),
        (series.labels, series.location, data.stamps, data.values)
    );
}
