//! Fuzz targets for TSDB import: the files of a TSDB block, streamed remote read, and the
//! importer's requests. Where a checksum would reject nearly every input, the input is also tried
//! with a correct checksum.

use formats::import::{self, Digest, Series};
use formats::tsdb::{Index, Meta, Segment, SeriesEntry, Tombstones, decode_tsdb_chunk};
use formats::{RequestLimits, remote_read};
use model::seam::{SeriesData, WriteBatch};
use model::{TenantId, TimeRange};

/// The memory limit in bytes for a decoded histogram chunk.
const CHUNK_LIMIT: usize = 256 << 10;

fn with_crc32c_appended(body: &[u8]) -> Vec<u8> {
    [body, &crc32c::crc32c(body).to_be_bytes()].concat()
}

fn encode_varint(value: usize) -> Vec<u8> {
    let mut out = Vec::new();
    model::varint::push_varint(&mut out, value as u64);
    out
}

/// Checks that decoded samples form a valid import request.
fn check_samples_are_importable(data: SeriesData) {
    if data.timestamps.first() != Some(&i64::MIN) {
        let request = import::encode_import_request(&[Series {
            range: TimeRange::ALL,
            data,
        }]);
        let decoded = import::decode_import_request(&request, &RequestLimits::default());
        assert!(decoded.is_ok(), "{decoded:?}");
    }
}

/// Fuzzes TSDB chunks. The input is read as a segment file of `chunks/`, and as an encoding byte
/// followed by a chunk.
pub(crate) fn fuzz_tsdb_chunk(data: &[u8]) {
    if let Ok(mut segment) = Segment::open(data) {
        let _ = segment.read_chunk(8, CHUNK_LIMIT, &|_| true, &mut SeriesData::default());
    }

    let Some((encoding, bytes)) = data.split_first() else {
        return;
    };
    // Keep only some of the samples of a large input: a float can be encoded in one bit, so the
    // input can decode to very many.
    let keep = |timestamp: i64| data.len() < 1_000 || timestamp % 64 == 0;
    let mut direct = SeriesData::default();
    let mut framed = SeriesData::default();
    let is_valid =
        decode_tsdb_chunk((*encoding).into(), bytes, CHUNK_LIMIT, &keep, &mut direct).is_ok();

    let file = [
        b"\x85\xbd\x40\xdd\x01\0\0\0",
        &encode_varint(bytes.len())[..],
        &with_crc32c_appended(data),
    ]
    .concat();
    let read = Segment::open(&file[..])
        .and_then(|mut segment| segment.read_chunk(8, CHUNK_LIMIT, &keep, &mut framed));
    assert_eq!(
        (read.is_ok(), &framed.timestamps),
        (is_valid, &direct.timestamps)
    );
    if is_valid {
        check_samples_are_importable(direct);
    }
}

/// Fuzzes the TSDB index. The input is read as an index file, and as a length byte, a symbol table
/// and a series, which are wrapped into an index file.
pub(crate) fn fuzz_tsdb_index(data: &[u8]) {
    check_index_file(data);

    let Some((symbols, series)) = data
        .split_first()
        .and_then(|(length, rest)| rest.split_at_checked((*length).into()))
    else {
        return;
    };

    let mut file = [
        b"\xba\xaa\xd7\x00\x02",
        &(symbols.len() as u32).to_be_bytes()[..],
        &with_crc32c_appended(symbols),
    ]
    .concat();
    let start = file.len() as u64;
    file.resize(file.len().next_multiple_of(16), 0);
    file.extend([encode_varint(series.len()), with_crc32c_appended(series)].concat());
    file.extend(with_crc32c_appended(
        [5, start, 0, 0, file.len() as u64, 0]
            .map(u64::to_be_bytes)
            .as_flattened(),
    ));
    check_index_file(&file);
}

fn check_index_file(file: &[u8]) {
    let Ok(mut index) = Index::open(file) else {
        return;
    };
    let mut position = 0;
    let mut scanned = SeriesEntry::default();
    let mut looked_up = SeriesEntry::default();
    while let Ok(true) = index.next_series(&mut position, &mut scanned) {
        assert!(index.read_series(scanned.id, &mut looked_up).is_ok());
        assert_eq!(scanned.chunks, looked_up.chunks);
        index.reset_symbol_cache(0);
        let uncached = index.resolve_labels(&scanned).ok();
        index.reset_symbol_cache(1 << 20);
        assert_eq!(index.resolve_labels(&looked_up).ok(), uncached);
    }
}

/// Fuzzes TSDB tombstones. The input is read as a whole file, and as the content of a file with a
/// valid header and checksum.
pub(crate) fn fuzz_tombstones(data: &[u8]) {
    for file in [
        data,
        &[b"\x01\x30\xba\x30\x01", &with_crc32c_appended(data)[..]].concat(),
    ] {
        if let Ok(tombstones) = Tombstones::parse(file) {
            assert!(!tombstones
                .timestamp_filter(1, TimeRange::from_inclusive_bounds(0, 9))(
                10
            ));
        }
    }
}

/// Fuzzes the parser of a block's `meta.json`.
pub(crate) fn fuzz_meta_json(data: &[u8]) {
    assert!(
        Meta::parse(data)
            .ok()
            .is_none_or(|meta| meta.min_time <= meta.max_time)
    );
}

/// Fuzzes streamed remote read. The input is read as a frame, and as the message of a frame with a
/// valid header.
pub(crate) fn fuzz_remote_read_frame(data: &[u8]) {
    for bytes in [
        data,
        &[
            &encode_varint(data.len())[..],
            &crc32c::crc32c(data).to_be_bytes(),
            data,
        ]
        .concat(),
    ] {
        let Ok(Some((frame_series, length))) = remote_read::decode_remote_read_frame(bytes) else {
            continue;
        };
        assert!(length <= bytes.len());
        // Decode only a limited time range: a float can be encoded in one bit, so a frame can hold
        // very many samples.
        let range = TimeRange::from_inclusive_bounds(0, 10_000);
        frame_series
            .iter()
            .filter_map(|series| series.decode_samples(CHUNK_LIMIT, range).ok())
            .for_each(check_samples_are_importable);
    }
}

/// Fuzzes decompressed import requests. The first series also serves as the stored samples to
/// compare with.
pub(crate) fn fuzz_import_request(data: &[u8]) {
    let Ok(all_series) = import::decode_import_request(data, &RequestLimits::for_body(8 << 10))
    else {
        return;
    };
    for series in &all_series {
        let count = series.data.timestamps.len() as u64;
        assert_eq!(
            Digest::from_samples(&series.data, series.range).samples,
            count
        );
        assert_eq!(
            import::compare_import_with_stored_samples(series, &series.data).identical,
            count
        );
        let comparison = import::compare_import_with_stored_samples(series, &all_series[0].data);
        assert_eq!(
            comparison.identical + comparison.conflicting + comparison.covered + comparison.missing,
            count
        );

        let mut remaining = series.clone();
        import::drop_already_stored_samples_from_import(&mut remaining, &all_series[0].data);
        let mut batch = WriteBatch::new(TenantId::anonymous());
        import::append_samples_to_write_batch(&mut batch, &remaining.data, remaining.range);
        assert_eq!(
            batch.samples.len() + batch.histograms.len(),
            remaining.data.timestamps.len()
        );
    }
}
