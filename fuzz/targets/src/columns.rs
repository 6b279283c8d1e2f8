//! Fuzz targets for the `chunk` crate's compression of sequences of timestamps, values and
//! histograms.

use std::sync::Arc;

use model::Histogram;

/// Fuzzes the decoders of compressed timestamps, values and histograms. The first byte determines
/// the number of samples, and the rest is the encoded data.
pub(crate) fn fuzz_chunk_decode(data: &[u8]) {
    let Some((count, column)) = data.split_first() else {
        return;
    };
    let count = usize::from(*count) * 5;
    let mut values = Vec::new();
    let mut timestamps = Vec::new();
    let mut histograms = Vec::<Arc<Histogram>>::new();

    if chunk::decode_float_column(column, count, &mut values).is_ok() {
        assert_eq!(values.len(), count);
    }
    if chunk::decode_timestamp_column(column, count, &mut timestamps).is_ok() {
        assert_eq!(timestamps.len(), count);
    }

    if chunk::decode_histogram_column(column, count, &mut histograms).is_ok() {
        assert_eq!(histograms.len(), count);
        let mut reencoded = Vec::new();
        chunk::Encoder::new().encode_histogram_column(&histograms, &mut reencoded);
        let mut decoded = Vec::new();
        chunk::decode_histogram_column(&reencoded, count, &mut decoded)
            .expect("encoded histograms decode");
        assert_eq!(format!("{decoded:?}"), format!("{histograms:?}"));
    }

    let _ = chunk::decode_histogram_bucket_layout(column, 1_000);
}

/// Checks that arbitrary floats and integers round-trip. The first byte selects how they are
/// derived from the remaining bytes.
pub(crate) fn fuzz_chunk_round_trip(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else {
        return;
    };
    let to_i64 = |chunk: &[u8; 8]| i64::from_le_bytes(*chunk);
    let mut integers: Vec<i64> = match mode % 3 {
        0 => rest.as_chunks::<8>().0.iter().map(to_i64).collect(),
        1 => rest.iter().map(|byte| i64::from(*byte)).collect(),
        // Treat the bytes as deltas and sum them up, so that the integers resemble timestamps and
        // counters.
        _ => rest
            .iter()
            .scan(1_700_000_000_000, |total, byte| {
                *total += i64::from(*byte as i8) * 250;
                Some(*total)
            })
            .collect(),
    };
    integers.truncate(4_000);

    let floats: Vec<f64> = match mode / 3 % 3 {
        0 => integers
            .iter()
            .map(|n| f64::from_bits(n.cast_unsigned()))
            .collect(),
        1 => integers.iter().map(|n| *n as f64).collect(),
        _ => integers.iter().map(|n| *n as f64 / 1000.0).collect(),
    };

    let mut encoder = chunk::Encoder::new();
    let mut bytes = Vec::new();
    let mut decoded = Vec::new();
    encoder.encode_float_column(&floats, &mut bytes);
    chunk::decode_float_column(&bytes, floats.len(), &mut decoded).expect("encoded values decode");
    let bits = |values: &[f64]| {
        values
            .iter()
            .map(|value| value.to_bits())
            .collect::<Vec<_>>()
    };
    assert_eq!(bits(&decoded), bits(&floats));

    let mut bytes = Vec::new();
    let mut decoded = Vec::new();
    encoder.encode_timestamp_column(&integers, &mut bytes);
    chunk::decode_timestamp_column(&bytes, integers.len(), &mut decoded)
        .expect("encoded timestamps decode");
    assert_eq!(decoded, integers);
}
