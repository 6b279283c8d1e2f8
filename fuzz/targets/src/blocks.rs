//! Input of an import: the files of a TSDB block, streamed remote read, and the importer's requests. Where a checksum would
//! stop nearly every input, the input is also tried with a correct one.

use formats::import::{self, Digest, Series};
use formats::tsdb::{Index, Meta, Segment, SeriesEntry, Tombstones, decode_chunk};
use formats::{RequestLimits, remote_read};
use model::seam::{SeriesData, WriteBatch};
use model::{TenantId, TimeRange};

/// The memory of a chunk of histograms.
const CHUNK_LIMIT: usize = 256 << 10;

fn checksummed(body: &[u8]) -> Vec<u8> {
    [body, &crc32c::crc32c(body).to_be_bytes()].concat()
}

fn varint(value: usize) -> Vec<u8> {
    let mut out = Vec::new();
    model::varint::push(&mut out, value as u64);
    out
}

/// Decoded samples must be a valid request.
fn check_samples(data: SeriesData) {
    if data.stamps.first() != Some(&i64::MIN) {
        let request = import::encode(&[Series { range: TimeRange::ALL, data }]);
        let decoded = import::decode(&request, &RequestLimits::default());
        assert!(decoded.is_ok(), "{decoded:?}");
    }
}

/// An encoding and a chunk, and a file of `chunks/`.
pub(crate) fn chunk(data: &[u8]) {
    if let Ok(mut segment) = Segment::open(data) {
        let _ = segment.read(8, CHUNK_LIMIT, &|_| true, &mut SeriesData::default());
    }
    let Some((encoding, bytes)) = data.split_first() else { return };
    // A float can take one bit, so only some are kept.
    let keep = |timestamp: i64| data.len() < 1_000 || timestamp % 64 == 0;
    let (mut direct, mut framed) = (SeriesData::default(), SeriesData::default());
    let is_valid = decode_chunk((*encoding).into(), bytes, CHUNK_LIMIT, &keep, &mut direct).is_ok();
    let file = [b"\x85\xbd\x40\xdd\x01\0\0\0", &varint(bytes.len())[..], &checksummed(data)].concat();
    let read =
        Segment::open(&file[..]).and_then(|mut segment| segment.read(8, CHUNK_LIMIT, &keep, &mut framed));
    assert_eq!((read.is_ok(), &framed.stamps), (is_valid, &direct.stamps));
    if is_valid {
        check_samples(direct);
    }
}

/// An index; and the length of a symbol table, that table and a series.
pub(crate) fn index(data: &[u8]) {
    read_index(data);
    let Some((symbols, series)) =
        data.split_first().and_then(|(at, rest)| rest.split_at_checked((*at).into()))
    else {
        return;
    };
    let mut file =
        [b"\xba\xaa\xd7\x00\x02", &(symbols.len() as u32).to_be_bytes()[..], &checksummed(symbols)].concat();
    let start = file.len() as u64;
    file.resize(file.len().next_multiple_of(16), 0);
    file.extend([varint(series.len()), checksummed(series)].concat());
    file.extend(checksummed([5, start, 0, 0, file.len() as u64, 0].map(u64::to_be_bytes).as_flattened()));
    read_index(&file);
}

fn read_index(file: &[u8]) {
    let Ok(mut index) = Index::open(file) else { return };
    let (mut position, mut scanned, mut looked_up) = (0, SeriesEntry::default(), SeriesEntry::default());
    while let Ok(true) = index.next_series(&mut position, &mut scanned) {
        assert!(index.series(scanned.id, &mut looked_up).is_ok());
        assert_eq!(scanned.chunks, looked_up.chunks);
        index.reset_cache(0);
        let uncached = index.labels(&scanned).ok();
        index.reset_cache(1 << 20);
        assert_eq!(index.labels(&looked_up).ok(), uncached);
    }
}

/// A file of tombstones, and the tombstones in one.
pub(crate) fn tombstones(data: &[u8]) {
    for file in [data, &[b"\x01\x30\xba\x30\x01", &checksummed(data)[..]].concat()] {
        if let Ok(tombstones) = Tombstones::parse(file) {
            assert!(!tombstones.survivors(1, TimeRange::closed(0, 9))(10));
        }
    }
}

/// `meta.json`.
pub(crate) fn meta(data: &[u8]) {
    assert!(Meta::parse(data).ok().is_none_or(|meta| meta.min_time <= meta.max_time));
}

/// A frame of a streamed remote read, and the message in one.
pub(crate) fn frame(data: &[u8]) {
    for bytes in [data, &[&varint(data.len())[..], &crc32c::crc32c(data).to_be_bytes(), data].concat()] {
        let Ok(Some((all, length))) = remote_read::read_frame(bytes) else { continue };
        assert!(length <= bytes.len());
        // A float can take one bit, so only a range is kept.
        let range = TimeRange::closed(0, 10_000);
        all.iter().filter_map(|series| series.decode(CHUNK_LIMIT, range).ok()).for_each(check_samples);
    }
}

/// A request of the importer, decompressed. The first series also serves as the stored samples.
pub(crate) fn request(data: &[u8]) {
    let Ok(all) = import::decode(data, &RequestLimits { max_bytes: 8 << 10 }) else { return };
    for series in &all {
        let count = series.data.stamps.len() as u64;
        assert_eq!(Digest::of(&series.data, series.range).samples, count);
        assert_eq!(import::compare(series, &series.data).identical, count);
        let found = import::compare(series, &all[0].data);
        assert_eq!(found.identical + found.conflicting + found.covered + found.missing, count);
        let mut rest = series.clone();
        import::remove_stored(&mut rest, &all[0].data);
        let mut batch = WriteBatch::new(TenantId::anonymous());
        import::push_to_batch(&mut batch, &rest.data, rest.range);
        assert_eq!(batch.samples.len() + batch.histograms.len(), rest.data.stamps.len());
    }
}
