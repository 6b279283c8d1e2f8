//! Tests that pages round-trip bit for bit, and that compaction agrees with a naive model in which
//! the first value wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::SeriesData;
use model::{Histogram, LogIndex, TimeRange};
use proptest::prelude::*;

use super::*;

/// A sample value in comparable form: the bits of the float, or of the histogram's sum.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Value {
    Float(u64),
    Histogram(u64),
}

type Series = BTreeMap<i64, (Value, i64)>;
/// A test series in which each sample has a precedence, which decides the winner when pages have
/// samples at the same timestamp.
type Ranked = BTreeMap<i64, (Precedence, (Value, i64))>;

fn histogram_with_sum(sum: u64) -> Arc<Histogram> {
    Arc::new(Histogram {
        sum: f64::from_bits(sum),
        positive_spans: vec![model::histogram::Span {
            offset: 1,
            length: 2,
        }],
        positive_buckets: vec![1.0, f64::from_bits(sum)],
        ..Histogram::default()
    })
}

fn model_series_to_series_data(series: &Series) -> SeriesData {
    let mut data = SeriesData::default();
    for (row, (timestamp, (value, start))) in (0..).zip(series) {
        data.timestamps.push(*timestamp);
        data.starts.push(*start);
        match value {
            Value::Float(bits) => data.values.push(f64::from_bits(*bits)),
            Value::Histogram(sum) => {
                data.values.push(f64::NAN);
                data.histograms.push((row, histogram_with_sum(*sum)));
            }
        }
    }
    data
}

fn from_series_data(data: &SeriesData) -> Series {
    let mut histograms = data.histograms.iter().peekable();
    assert!(data.timestamps.is_sorted_by(|a, b| a < b));
    assert_eq!(data.timestamps.len(), data.values.len());
    assert!(data.starts.is_empty() || data.starts.len() == data.timestamps.len());

    let mut series = Series::new();
    for (row, timestamp) in data.timestamps.iter().enumerate() {
        let value = match histograms.next_if(|(at, _)| *at as usize == row) {
            Some((_, h)) => {
                assert!(h.is_bitwise_equal(&histogram_with_sum(h.sum.to_bits())));
                Value::Histogram(h.sum.to_bits())
            }
            None => Value::Float(data.values[row].to_bits()),
        };
        series.insert(
            *timestamp,
            (value, data.starts.get(row).copied().unwrap_or(0)),
        );
    }
    assert!(histograms.next().is_none());
    series
}

type Content = BTreeMap<u32, Series>;

fn encode_storage_page(meta: PageMeta, content: &Content) -> Option<(Vec<u8>, PageSummary)> {
    let mut builder = PageBuilder::new();
    builder.begin_page(meta);
    for (slot, series) in content {
        let data = model_series_to_series_data(series);
        if data.timestamps.is_empty() {
            continue;
        }
        builder
            .add_series(&SeriesInput {
                slot: *slot,
                timestamps: &data.timestamps,
                values: &data.values,
                histograms: &data.histograms,
                starts: &data.starts,
            })
            .unwrap();
    }

    if builder.is_empty() {
        return None;
    }
    let mut page = Vec::new();
    let summary = builder.finish_page(&mut page).unwrap();
    Some((page, summary))
}

fn decode_storage_page_in_time_range(page: &[u8], range: TimeRange) -> Content {
    read_all_series_of_page(&PageReader::open(page).unwrap(), range)
}

fn read_all_series_of_page(page: &PageReader<impl AsRef<[u8]>>, range: TimeRange) -> Content {
    let mut scratch = PageScratch::new();
    let mut content = Content::new();
    let slots: Vec<PageSeries> = page.iter_series().collect();
    for (index, entry) in slots.iter().enumerate() {
        assert_eq!(page.series_position_of_slot(entry.slot), Some(index));
        let mut data = SeriesData::default();
        let n = page
            .read_series(index, range, &mut scratch, &mut data)
            .unwrap();
        assert_eq!(n, data.timestamps.len());
        content.insert(entry.slot, from_series_data(&data));
    }
    content
}

fn filter_samples_by_time_range(content: &Content, range: TimeRange) -> Content {
    content
        .iter()
        .filter(|(_, series)| !series.is_empty())
        .map(|(slot, series)| {
            let series = series
                .iter()
                .filter(|(t, _)| range.contains(**t))
                .map(|(t, v)| (*t, *v))
                .collect();
            (*slot, series)
        })
        .collect()
}

fn any_sample_value() -> impl Strategy<Value = Value> {
    prop_oneof![
        6 => (0u32..9).prop_map(|v| Value::Float(f64::from(v).to_bits())),
        1 => any::<u64>().prop_map(Value::Float),
        1 => Just(Value::Float(model::STALE_NAN_BITS)),
        1 => (0u64..3).prop_map(|v| Value::Histogram((v as f64).to_bits())),
    ]
}

/// Generates series for a page that mostly share their timestamps, as those of one target do.
fn arbitrary_series_for_storage_page() -> impl Strategy<Value = Content> {
    let floats = prop::bool::weighted(0.7);
    let slot_spec = (
        any::<u32>(),
        floats,
        prop::collection::vec((any_sample_value(), 0i64..3), 1..40),
        prop::bool::weighted(0.3),
    );
    (
        prop::collection::btree_map(0u32..40, slot_spec, 1..12),
        0i64..3,
    )
        .prop_map(|(slots, jitter)| {
            slots
                .into_iter()
                .map(|(slot, (misses, plain, values, starts))| {
                    let series = values
                        .into_iter()
                        .enumerate()
                        .filter(|(row, _)| misses % 3 > 0 || misses >> (row % 32) & 1 == 0)
                        .map(|(row, (value, start))| {
                            let value = match value {
                                Value::Histogram(sum) if plain => Value::Float(sum),
                                value => value,
                            };
                            (
                                row as i64 * 2 + i64::from(misses % 5 == 0) * jitter,
                                (value, if starts { start } else { 0 }),
                            )
                        })
                        .collect();
                    (slot, series)
                })
                .collect()
        })
}

fn any_time_range() -> impl Strategy<Value = TimeRange> {
    prop_oneof![
        Just(TimeRange::ALL),
        (-5i64..90, 0i64..90).prop_map(|(a, n)| TimeRange {
            after: a,
            until: a + n
        })
    ]
}

#[test]
fn adjacent_series_round_trip_in_pages_and_partial_page_copies() {
    // Each series gets distinct values, so that the encoded lengths of series need either one or
    // two bytes.
    let series = |slot: u32| -> Series {
        let bits = |row: u64| {
            (u64::from(slot) + 1)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .wrapping_mul(row + 1)
        };
        (0..30)
            .map(|row| {
                (
                    row as i64,
                    (Value::Float(bits(row * u64::from(slot % 2)) >> 2), 0),
                )
            })
            .collect()
    };
    for slots in [0..=63, 64..=66, 1..=63, 5..=5, u32::MAX - 63..=u32::MAX] {
        let mut content: Content = slots.map(|slot| (slot, series(slot))).collect();
        let (page, _) =
            encode_storage_page(PageMeta::for_in_order_samples(LogIndex(7)), &content).unwrap();
        assert_eq!(
            decode_storage_page_in_time_range(&page, TimeRange::ALL),
            filter_samples_by_time_range(&content, TimeRange::ALL)
        );
        let wanted = 0x8000_0000_0010_0025;
        let excerpt = PageReader::open(&page)
            .unwrap()
            .copy_selected_series(wanted)
            .unwrap();
        content.retain(|slot, _| wanted & page_bitmask_for_series_slot(*slot) != 0);
        assert_eq!(
            read_all_series_of_page(&excerpt, TimeRange::ALL),
            filter_samples_by_time_range(&content, TimeRange::ALL)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn storage_pages_round_trip(content in arbitrary_series_for_storage_page(), range in any_time_range(), is_out_of_order in any::<bool>(), sequence in any::<u64>()) {
        let meta = PageMeta { is_out_of_order, ..PageMeta::for_in_order_samples(LogIndex(sequence)) };
        if let Some((page, summary)) = encode_storage_page(meta, &content) {
            prop_assert_eq!(decode_storage_page_in_time_range(&page, TimeRange::ALL), filter_samples_by_time_range(&content, TimeRange::ALL));
            prop_assert_eq!(decode_storage_page_in_time_range(&page, range), filter_samples_by_time_range(&content, range));
            let reader = PageReader::open(&page).unwrap();
            prop_assert_eq!(reader.page_metadata(), meta);
            prop_assert_eq!(summary.samples, content.values().map(|s| s.len() as u64).sum::<u64>());
            prop_assert_eq!((reader.min_time(), reader.max_time()), (summary.min_time, summary.max_time));
            let times = content.values().flat_map(|s| s.keys().copied());
            prop_assert_eq!(times.clone().min(), Some(summary.min_time));
            prop_assert_eq!(times.max(), Some(summary.max_time));
        }
    }

    #[test]
    fn partial_storage_page_copy_has_the_requested_series_and_at_most_twice_as_many(
        mut content in arbitrary_series_for_storage_page(),
        copies in prop::collection::vec((0u32..64, 0u32..64), 0..40),
        slots in (any::<u64>(), any::<u64>()).prop_map(|(a, b)| a & b),
    ) {
        // Duplicates some series, so that the page stores their values once and refers to them from
        // the copies.
        for (from, to) in copies {
            let slot = |nth: u32| content.keys().nth(nth as usize % content.len().max(1)).copied();
            if let Some((from, to)) = slot(from).zip(slot(to)) {
                content.insert(to, content[&from].clone());
            }
        }
        if let Some((page, _)) = encode_storage_page(PageMeta::for_in_order_samples(LogIndex(7)), &content) {
            let excerpt = PageReader::open(&page).unwrap().copy_selected_series(slots).unwrap();
            let mut whole = decode_storage_page_in_time_range(&page, TimeRange::ALL);
            let found = read_all_series_of_page(&excerpt, TimeRange::ALL);
            prop_assert!(found.iter().all(|(slot, series)| whole[slot] == *series));
            whole.retain(|slot, _| slots & page_bitmask_for_series_slot(*slot) != 0);
            prop_assert!(whole.keys().all(|slot| found.contains_key(slot)) && found.len() <= 2 * whole.len());
        }
    }

    #[test]
    fn every_flipped_bit_in_a_storage_page_is_detected(content in arbitrary_series_for_storage_page(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        if let Some((mut page, _)) = encode_storage_page(PageMeta::for_in_order_samples(LogIndex(7)), &content) {
            let at = at.index(page.len());
            page[at] ^= 1 << bit;
            prop_assert!(PageReader::open(&page).is_err());
        }
    }

    #[test]
    fn reading_a_corrupt_storage_page_with_a_valid_checksum_never_panics(
        content in arbitrary_series_for_storage_page(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        if let Some((mut page, _)) = encode_storage_page(PageMeta::for_in_order_samples(LogIndex(7)), &content) {
            let end = page.len() - format::CHECKSUM_LEN;
            for (at, byte) in changes {
                page[at.index(end - 1) + 1] = byte;
            }
            let checksum = crc32c::crc32c(&page[..end]);
            page[end..].copy_from_slice(&checksum.to_le_bytes());
            if let Ok(reader) = PageReader::open(&page) {
                let whole = PageReader::open(Arc::from(&page[..]));
                for reader in [whole, reader.copy_selected_series(0x5555_5555_5555_5555)].into_iter().flatten() {
                    let mut scratch = PageScratch::new();
                    for index in 0..reader.len() {
                        let mut data = SeriesData::default();
                        let _ = reader.read_series(index, TimeRange::ALL, &mut scratch, &mut data);
                    }
                }
            }
        }
    }

    #[test]
    fn storage_page_compaction_agrees_with_a_naive_merge(
        contents in prop::collection::vec((arbitrary_series_for_storage_page(), 0i64..60, any::<bool>()), 1..6),
        masks in prop::collection::vec((any::<prop::sample::Index>(), 0u32..40, any_time_range()), 0..4),
        target in 1usize..60,
    ) {
        // The input pages are shifted in time and may overlap. Each has a different log index,
        // which ranks its samples against duplicates in other pages.
        let mut pages = Vec::new();
        let mut expected: BTreeMap<u32, Ranked> = BTreeMap::new();
        let masks: Vec<(usize, Mask)> =
            masks.into_iter().map(|(at, slot, range)| (at.index(contents.len()), Mask { slot, range })).collect();
        for (n, (content, offset, is_out_of_order)) in contents.into_iter().enumerate() {
            let shifted: Content = content
                .into_iter()
                .map(|(slot, series)| (slot, series.into_iter().map(|(t, v)| (t + offset, v)).collect()))
                .collect();
            let meta = PageMeta { is_out_of_order, ..PageMeta::for_in_order_samples(LogIndex(100 - n as u64)) };
            let Some((page, _)) = encode_storage_page(meta, &shifted) else { continue };
            let page_masks: Vec<Mask> = masks.iter().filter(|(at, _)| *at == n).map(|(_, m)| *m).collect();
            for (slot, series) in shifted {
                let masked = |t: i64| page_masks.iter().any(|m| m.slot == slot && m.range.contains(t));
                for (t, value) in series.into_iter().filter(|(t, _)| !masked(*t)) {
                    let best = expected.entry(slot).or_default().entry(t).or_insert((meta.duplicate_sample_precedence(), value));
                    if meta.duplicate_sample_precedence() < best.0 {
                        *best = (meta.duplicate_sample_precedence(), value);
                    }
                }
            }
            pages.push((page, page_masks));
        }

        let readers: Vec<_> = pages.iter().map(|(page, _)| PageReader::open(page).unwrap()).collect();
        let inputs: Vec<_> =
            readers.iter().zip(&pages).map(|(page, (_, masks))| MergeInput { page, masks }).collect();
        let mut found: BTreeMap<u32, Series> = BTreeMap::new();
        let mut samples = 0;
        compact_storage_pages(&inputs, target, |page, summary| {
            let reader = PageReader::open(&page).unwrap();
            assert_eq!(reader.page_metadata().is_out_of_order, readers.iter().all(|r| r.page_metadata().is_out_of_order));
            assert_eq!(Some(reader.page_metadata().sequence), readers.iter().map(|r| r.page_metadata().sequence).min());
            assert_eq!(Some(reader.page_metadata().last_sequence), readers.iter().map(|r| r.page_metadata().sequence).max());
            samples += summary.samples;
            for (slot, series) in decode_storage_page_in_time_range(&page, TimeRange::ALL) {
                assert!(series.len() <= target);
                let earlier = found.entry(slot).or_default();
                assert!(earlier.keys().last() < series.keys().next() || series.is_empty(), "pages are in order");
                earlier.extend(series);
            }
        })
        .unwrap();

        let expected: BTreeMap<u32, Series> = expected
            .into_iter()
            .map(|(slot, series)| (slot, series.into_iter().map(|(t, (_, v))| (t, v)).collect::<Series>()))
            .filter(|(_, series): &(u32, Series)| !series.is_empty())
            .collect();
        found.retain(|_, series| !series.is_empty());
        prop_assert_eq!(samples, expected.values().map(|s| s.len() as u64).sum::<u64>());
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn series_in_one_page_share_a_timestamp_column() {
    let mut builder = PageBuilder::new();
    builder.begin_page(PageMeta::for_in_order_samples(LogIndex(1)));
    // The timestamps are irregular, so that storing them once per series would be expensive.
    let timestamps: Vec<i64> = (0..480i64)
        .map(|i| 1_700_000_000_000 + 15_000 * i + i * i * 7919 % 11)
        .collect();
    let values: Vec<f64> = (0..480).map(|i| f64::from(i / 100)).collect();
    for slot in 0..64 {
        let from = if slot % 9 == 4 { 200 } else { 0 };
        builder
            .add_series(&SeriesInput {
                slot,
                timestamps: &timestamps[from..],
                values: &values[from..],
                ..SeriesInput::default()
            })
            .unwrap();
    }

    let mut page = Vec::new();
    let summary = builder.finish_page(&mut page).unwrap();
    assert_eq!(
        (summary.series, summary.first_slot, summary.last_slot),
        (64, 0, 63)
    );
    assert!(page.len() < 64 * 40, "{} bytes", page.len());

    let mut out = SeriesData::default();
    let reader = PageReader::open(&page).unwrap();
    let index = reader.series_position_of_slot(4).unwrap();
    reader
        .read_series(index, TimeRange::ALL, &mut PageScratch::new(), &mut out)
        .unwrap();
    assert_eq!(out.timestamps, timestamps[200..]);
}

#[test]
fn series_with_equal_values_store_them_once_per_page() {
    let timestamps: Vec<i64> = (0..100).collect();
    let values: Vec<f64> = (0..100).map(|i| f64::from(i * i % 17)).collect();
    let mut builder = PageBuilder::new();
    let mut sizes = Vec::new();
    for copies in [1, 3] {
        builder.begin_page(PageMeta::for_in_order_samples(LogIndex(1)));
        for slot in 0..copies {
            // Each iteration adds two series with equal values. Those of the second iteration have
            // a gap in the middle, so their timestamps differ from those of the other series.
            let gap = if slot == 1 { 30..40 } else { 0..0 };
            let rows = || (0..100).filter(|row| !gap.contains(row));
            let timestamps: Vec<i64> = rows().map(|row| timestamps[row]).collect();
            let values: Vec<f64> = rows().map(|row| values[row % 50]).collect();
            builder
                .add_series(&SeriesInput {
                    slot: 2 * slot,
                    timestamps: &timestamps,
                    values: &values,
                    ..SeriesInput::default()
                })
                .unwrap();
            builder
                .add_series(&SeriesInput {
                    slot: 2 * slot + 1,
                    timestamps: &timestamps,
                    values: &values,
                    ..SeriesInput::default()
                })
                .unwrap();
        }

        let mut page = Vec::new();
        builder.finish_page(&mut page).unwrap();
        let content = decode_storage_page_in_time_range(&page, TimeRange::ALL);
        for slot in 0..copies {
            assert_eq!(content[&(2 * slot)], content[&(2 * slot + 1)]);
            assert_eq!(content[&(2 * slot)].len(), if slot == 1 { 90 } else { 100 });
            assert_eq!(
                content[&(2 * slot)][&45].0,
                Value::Float(values[45].to_bits())
            );
        }
        sizes.push(page.len());
    }
    assert!(sizes[1] < 2 * sizes[0] + 40, "{sizes:?}");
}

#[test]
fn page_builder_rejects_invalid_series() {
    let mut builder = PageBuilder::new();
    builder.begin_page(PageMeta::for_out_of_order_samples(LogIndex(1)));
    assert_eq!(
        builder.finish_page(&mut Vec::new()),
        Err(PageError::Format("number of series"))
    );

    let valid = SeriesInput {
        slot: 3,
        timestamps: &[1, 2],
        values: &[1.0, 2.0],
        ..SeriesInput::default()
    };
    builder.add_series(&valid).unwrap();
    let mut assert_rejected = |input: &SeriesInput<'_>, what: &'static str| {
        assert_eq!(
            builder.add_series(input),
            Err(PageError::Input {
                slot: input.slot,
                what
            })
        );
    };

    assert_rejected(&valid, "slots are not ascending");
    let valid = SeriesInput { slot: 9, ..valid };
    assert_rejected(
        &SeriesInput {
            timestamps: &[2, 2],
            ..valid
        },
        "its stamps are not ascending",
    );
    assert_rejected(
        &SeriesInput {
            values: &[1.0],
            ..valid
        },
        "its columns differ in length",
    );
    assert_rejected(
        &SeriesInput {
            starts: &[1],
            ..valid
        },
        "its columns differ in length",
    );
    assert_rejected(
        &SeriesInput {
            timestamps: &[],
            values: &[],
            ..valid
        },
        "it has no samples",
    );
    assert_rejected(
        &SeriesInput {
            histograms: &[(2, histogram_with_sum(0))],
            ..valid
        },
        "its histograms are not ascending rows",
    );
    assert_eq!(builder.len(), 1);
}

fn assert_documented_float_encoding_example_round_trips(name: &str, expected: &[f64]) {
    let bytes = example::read_example_bytes_from_format_doc(name);
    let mut values = Vec::new();
    chunk::decode_float_column(&bytes, expected.len(), &mut values)
        .unwrap_or_else(|e| panic!("{name}: {e}"));
    let bits = |values: &[f64]| values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
    assert_eq!(bits(&values), bits(expected), "{name}");
    let mut encoded = Vec::new();
    chunk::Encoder::new().encode_float_column(expected, &mut encoded);
    assert_eq!(encoded, bytes, "{name} matches the encoder's output");
}

#[test]
fn column_examples_in_format_documentation_decode() {
    assert_documented_float_encoding_example_round_trips("constant", &[1.0; 4]);
    assert_documented_float_encoding_example_round_trips(
        "decimal",
        &[10.0, 10.5, 11.25, model::stale_nan()],
    );
    assert_documented_float_encoding_example_round_trips("near decimal", &[0.01, 0.1 + 0.2, 0.04]);
    let patched: Vec<f64> = (0..34)
        .map(|row| if row == 7 { 1000.0 } else { f64::from(row % 2) })
        .collect();
    assert_documented_float_encoding_example_round_trips("patches", &patched);

    let mut timestamps = Vec::new();
    chunk::decode_timestamp_column(
        &example::read_example_bytes_from_format_doc("stamps"),
        4,
        &mut timestamps,
    )
    .unwrap();
    assert_eq!(
        timestamps,
        [
            1_700_000_000_000,
            1_700_000_015_000,
            1_700_000_030_000,
            1_700_000_045_001
        ]
    );

    let mut histograms = Vec::new();
    chunk::decode_histogram_column(
        &example::read_example_bytes_from_format_doc("histograms"),
        2,
        &mut histograms,
    )
    .unwrap();
    let first = Histogram {
        integer: true,
        schema: 3,
        zero_count: 1.0,
        count: 4.0,
        sum: 2.5,
        positive_spans: vec![model::histogram::Span {
            offset: -1,
            length: 2,
        }],
        positive_buckets: vec![1.0, 2.0],
        ..Histogram::default()
    };
    let second = Histogram {
        count: 5.0,
        sum: 3.0,
        positive_buckets: vec![1.0, 3.0],
        ..first.clone()
    };
    assert!(
        histograms[0].is_bitwise_equal(&first) && histograms[1].is_bitwise_equal(&second),
        "{histograms:?}"
    );
}

#[test]
fn page_example_in_format_documentation_decodes() {
    let bytes = example::read_example_bytes_from_format_doc("page");
    let reader = PageReader::open(&bytes).unwrap();
    assert_eq!(
        reader.page_metadata(),
        PageMeta::for_in_order_samples(LogIndex(42))
    );

    let timestamp = |row: i64| 1_700_000_000_000 + 15_000 * row;
    let floats = |rows: &[(i64, f64)]| -> Series {
        rows.iter()
            .map(|(row, v)| (timestamp(*row), (Value::Float(v.to_bits()), 0)))
            .collect()
    };
    let ramp = floats(&[(0, 10.0), (1, 20.0), (2, 30.0), (3, 60.0)]);
    let expected = Content::from([
        (5, floats(&[(0, 1.0), (1, 1.0), (2, 1.0), (3, 1.0)])),
        (6, ramp.clone()),
        (9, floats(&[(1, 7.0), (2, 7.0), (3, 8.0)])),
        (10, ramp),
    ]);
    assert_eq!(
        decode_storage_page_in_time_range(&bytes, TimeRange::ALL),
        expected
    );
}
