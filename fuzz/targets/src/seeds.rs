//! Generates fuzzing seeds, in addition to the files of `fuzz/corpus`, by encoding small values.
//! They are regenerated on each run, so that they have the format version that the decoders read.

use std::sync::Arc;
use std::time::Duration;

use engine::Features;
use engine::distribute::Fragment;
use model::histogram::Span;
use model::seam::{ReadLevel, SeriesData, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use model::{
    Code, Epoch, Exemplar, Failure, Histogram, Labels, LogIndex, Sample, ShardId, StepGrid,
    TenantId,
};
use rpc::codec;
use storage::page::{PageBuilder, PageMeta, SeriesInput};
use topology::ShardMap;

use crate::{peers, stored};

fn example_histogram() -> Histogram {
    Histogram {
        count: 7.0,
        sum: 12.5,
        integer: true,
        zero_count: 1.0,
        positive_spans: vec![
            Span {
                offset: -1,
                length: 2,
            },
            Span {
                offset: 3,
                length: 1,
            },
        ],
        positive_buckets: vec![1.0, 2.0, 3.0],
        ..Histogram::default()
    }
}

fn labels_from_pairs(pairs: &[(&str, &str)]) -> Labels {
    Labels::from_pairs(pairs.iter().copied()).unwrap_or_else(|_| Labels::empty())
}

const NOW: i64 = 1_700_000_000_000;

/// Returns a write batch with float samples, a histogram and an exemplar.
fn example_shard_write_batch() -> ShardBatch {
    let series = ["up", "h"].map(|name| ShardSeries::New {
        labels: labels_from_pairs(&[("__name__", name), ("job", "a"), ("instance", "b:80")]),
        key: 77,
    });
    ShardBatch {
        tenant: Some(TenantId::anonymous()),
        series: series.to_vec(),
        ends: vec![(2, 0), (2, 1)],
        samples: vec![
            Sample {
                timestamp: NOW,
                value: 1.0,
            },
            Sample {
                timestamp: NOW + 15_000,
                value: 1.5,
            },
        ],
        starts: vec![0, NOW - 1],
        histograms: vec![(NOW, Arc::new(example_histogram()))],
        exemplars: vec![(
            0,
            Exemplar {
                labels: labels_from_pairs(&[("trace_id", "x")]),
                value: 0.5,
                timestamp: NOW,
            },
        )],
        min_timestamp: 0,
        max_timestamp: i64::MAX,
        ..ShardBatch::default()
    }
}

fn encoded_series_fuzz_seed() -> Vec<u8> {
    let data = SeriesData {
        labels: labels_from_pairs(&[("__name__", "h")]),
        timestamps: vec![NOW, NOW + 15_000],
        values: vec![1.0, 0.0],
        histograms: vec![(1, Arc::new(example_histogram()))],
        ..SeriesData::default()
    };
    let mut out = Vec::new();
    codec::series::encode_series_record(&data, 0, &mut out);
    out
}

fn storage_page_fuzz_seed() -> Vec<u8> {
    let mut builder = PageBuilder::new();
    builder.begin_page(PageMeta::for_in_order_samples(LogIndex(5)));
    let timestamps = [NOW, NOW + 15_000, NOW + 30_000];
    let histograms = [(1, Arc::new(example_histogram()))];
    let input = |slot, timestamps, histograms| SeriesInput {
        slot,
        timestamps,
        values: &[1.0, 2.5, 2.5],
        histograms,
        starts: &[],
    };

    let mut out = Vec::new();
    let result = builder
        .add_series(&input(3, &timestamps, &[]))
        .and_then(|()| builder.add_series(&input(9, &timestamps, &histograms)))
        .and_then(|()| builder.finish_page(&mut out));
    result.expect("the series are valid");
    out.truncate(out.len() - 4);
    out
}

fn encoded_sample_column_fuzz_seeds() -> [Vec<u8>; 3] {
    let mut encoder = chunk::Encoder::new();
    let mut columns = [vec![1], vec![1], vec![1]];
    encoder.encode_float_column(&[1.5, 2.25, 2.25, 1e300, f64::NAN], &mut columns[0]);
    encoder.encode_timestamp_column(
        &[NOW, NOW + 15_000, NOW + 30_000, NOW + 45_001, NOW],
        &mut columns[1],
    );
    encoder.encode_histogram_column(&vec![example_histogram(); 5], &mut columns[2]);
    columns
}

fn query_fragment_fuzz_seed() -> Vec<u8> {
    Fragment {
        tenant: TenantId::anonymous(),
        shards: vec![ShardId(0), ShardId(5)],
        epoch: Epoch(3),
        read_level: ReadLevel::Linearizable,
        deadline: Duration::from_secs(3),
        memory_bytes: 1 << 20,
        is_rule: false,
        counts_series: false,
        reports_versions: false,
        lookback_ms: 300_000,
        features: Features::default(),
        step_count_grid: Some(StepGrid::for_range_query(0, 600_000, 60_000)),
        parts: peers::example_pushdown_subexpressions(),
        extra_label: None,
    }
    .encode()
}

/// Returns a log entry without its checksum, which the fuzz target computes.
fn raft_log_entry_fuzz_seed() -> Vec<u8> {
    let mut entry = stored::encode_batch_as_log_entry(example_shard_write_batch());
    entry.drain(2..6);
    entry
}

/// Returns the message of a remote read frame and an import request, both with floats and a
/// histogram.
fn remote_read_and_import_fuzz_seeds() -> [Vec<u8>; 2] {
    let series = |timestamps: [i64; 4]| SeriesData {
        omitted: Vec::new(),
        labels: labels_from_pairs(&[("__name__", "h")]),
        timestamps: timestamps.to_vec(),
        values: vec![1.0, model::stale_nan(), 0.0, 2.5],
        histograms: vec![(2, Arc::new(example_histogram()))],
        starts: vec![0, 5, 5, 7],
    };

    let mut frame = Vec::new();
    let chunks = formats::remote_read::encode_samples_as_chunks(&series([10, 20, 30, 41]));
    formats::remote_read::write_chunked_frames(
        &mut frame,
        &[("__name__", "h")],
        &chunks,
        0,
        1 << 20,
    );
    let header_len = model::varint::read_varint(&frame).expect("a length").1 + 4;

    let range = model::TimeRange::from_inclusive_bounds(0, 99);
    let request = [[10, 20, 30, 41], [10, 25, 30, 60]].map(|timestamps| formats::import::Series {
        range,
        data: series(timestamps),
    });
    [
        frame.split_off(header_len),
        formats::import::encode_import_request(&request),
    ]
}

/// Returns the generated seeds as (target name, seed name, bytes).
pub fn generate_fuzz_seeds() -> Vec<(&'static str, String, Vec<u8>)> {
    let mut seeds: Vec<(&str, &str, Vec<u8>)> = Vec::new();
    for (name, column) in ["values", "stamps", "histograms"]
        .into_iter()
        .zip(encoded_sample_column_fuzz_seeds())
    {
        seeds.push(("chunk_decode", name, column));
    }
    seeds.push((
        "chunk_round_trip",
        "distances",
        [&[8u8; 1][..], &[60; 40], &[0, 1, 255, 60]].concat(),
    ));
    seeds.push((
        "chunk_round_trip",
        "bits",
        [&[0u8; 1][..], &f64::NAN.to_le_bytes(), &[7; 24]].concat(),
    ));

    let [frame, request] = remote_read_and_import_fuzz_seeds();
    seeds.push(("remote_read_frame", "three_chunks", frame));
    seeds.push(("import_request", "two_series", request));
    seeds.push((
        "tsdb_index",
        "two_chunks",
        b"\x0a\0\0\0\x03\0\x01a\x02bc\x01\x01\x02\x02\x14\x05\x08\x01\x05\x20".to_vec(),
    ));
    seeds.push(("tsdb_tombstones", "two_ranges", vec![1, 2, 8, 1, 20, 40]));
    let meta = r#"{"version":1,"ulid":"x","minTime":1,"maxTime":2,"thanos":{"labels":{"a":"b"},"downsample":{"resolution":0}}}"#;
    seeds.push(("tsdb_meta", "thanos", meta.into()));

    seeds.push(("page", "two_series", storage_page_fuzz_seed()));
    seeds.push((
        "index",
        "three_series",
        stored::sealed_label_index_fuzz_seed(),
    ));
    seeds.push(("entry", "write", raft_log_entry_fuzz_seed()));
    seeds.push((
        "state_transfer",
        "shard",
        stored::shard_snapshot_fuzz_seed(example_shard_write_batch()),
    ));
    seeds.push((
        "log",
        "header_of_the_second_record",
        [&[0x20, 0x10, 4][..], &[0xff; 4]].concat(),
    ));

    seeds.push((
        "shard_map",
        "eight_shards",
        topology::encoding::encode_shard_map(&ShardMap::new_with_equal_key_ranges(8)),
    ));
    seeds.push(("handshake", "hello", peers::handshake_fuzz_seed()));
    seeds.push((
        "peer_batch",
        "each_kind",
        codec::batch::encode_shard_batch(&example_shard_write_batch()),
    ));
    seeds.push((
        "peer_series",
        "floats_and_a_histogram",
        encoded_series_fuzz_seed(),
    ));
    seeds.push((
        "peer_report",
        "report",
        codec::report::encode_shard_write_response(&Ok(ShardReport::default())),
    ));
    let failure = ShardWriteError::Failed(Failure::new(Code::Unavailable, "no leader"));
    seeds.push((
        "peer_report",
        "failure",
        codec::report::encode_shard_write_response(&Err(failure)),
    ));
    seeds.push((
        "peer_failure",
        "unavailable",
        codec::status::encode_rpc_failure(&Failure::new(Code::Unavailable, "x")),
    ));
    seeds.push(("fragment", "two_shards", query_fragment_fuzz_seed()));
    for (name, bytes) in replication::fuzz::fuzz_seed_corpus() {
        seeds.push(("raft", name, bytes));
    }

    let mut seeds: Vec<_> = seeds
        .into_iter()
        .map(|(target, name, bytes)| (target, name.to_owned(), bytes))
        .collect();
    for (i, bytes) in peers::partial_query_result_fuzz_seeds()
        .into_iter()
        .enumerate()
    {
        seeds.push(("partial", format!("of_query_{i}"), bytes));
    }
    seeds
}
