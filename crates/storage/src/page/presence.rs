//! The series of a storage page share lists of timestamps. This module encodes at which of a list's
//! timestamps one series has samples: as runs of missing timestamps or as one bit per timestamp,
//! whichever is shorter.
//!
//! ```text
//! number of missing runs varint (at least 1) | for each: rows present before it varint, its length - 1 varint
//! 0 | bitmap, one bit a row, lowest bit first
//! ```

use super::PageError;
use super::format::{Reader, push_varint};

/// Appends to `out` an encoding of which timestamps of `column` are in `subset` (both ascending),
/// and returns `true`. Returns `false` if `subset` is not contained in `column` or covers less than
/// half of it.
pub(super) fn encode_timestamp_subset(column: &[i64], subset: &[i64], out: &mut Vec<u8>) -> bool {
    if subset.is_empty() || subset.len() > column.len() || subset.len() * 2 < column.len() {
        return false;
    }

    let start = out.len();
    let mut runs: Vec<(usize, usize)> = Vec::new();
    let mut n_matched = 0;
    let mut present = 0;
    let mut missing = 0;
    for timestamp in column {
        if subset.get(n_matched) == Some(timestamp) {
            if missing > 0 {
                runs.push((present, missing));
                (present, missing) = (0, 0);
            }
            n_matched += 1;
            present += 1;
        } else {
            missing += 1;
        }
    }

    if n_matched != subset.len() {
        return false;
    }
    if missing > 0 {
        runs.push((present, missing));
    }

    push_varint(out, runs.len() as u64);
    for (present, missing) in &runs {
        push_varint(out, *present as u64);
        push_varint(out, (*missing - 1) as u64);
    }

    let bitmap_len = column.len().div_ceil(8);
    if runs.is_empty() || out.len() - start > 1 + bitmap_len {
        out.truncate(start);
        out.push(0);
        let bitmap = out.len();
        out.resize(bitmap + bitmap_len, 0);
        let mut n_matched = 0;
        for (row, timestamp) in column.iter().enumerate() {
            if subset.get(n_matched) == Some(timestamp) {
                out[bitmap + row / 8] |= 1 << (row % 8);
                n_matched += 1;
            }
        }
    }
    true
}

/// Decodes the output of [`encode_timestamp_subset`] for `column`, and appends the `rows`
/// timestamps of the subset to `out`.
pub(super) fn decode_timestamp_subset(
    reader: &mut Reader<'_>,
    column: &[i64],
    rows: usize,
    out: &mut Vec<i64>,
) -> Result<(), PageError> {
    let start = out.len();
    let runs = reader.read_bounded_len(column.len())?;
    if runs == 0 {
        let bitmap = reader.take_bytes(column.len().div_ceil(8))?;
        out.extend(
            (0..column.len())
                .filter(|row| bitmap[row / 8] >> (row % 8) & 1 != 0)
                .map(|row| column[row]),
        );
    } else {
        let mut row = 0;
        for _ in 0..runs {
            let present = reader.read_bounded_len(column.len() - row)?;
            out.extend_from_slice(&column[row..row + present]);
            row += present;
            row += reader.read_bounded_len(column.len())? + 1;
            if row > column.len() {
                return Err(PageError::Format("presence"));
            }
        }
        out.extend_from_slice(&column[row..]);
    }
    if out.len() - start == rows {
        Ok(())
    } else {
        Err(PageError::Format("number of rows"))
    }
}

/// Skips the output of [`encode_timestamp_subset`] for a column of `rows` timestamps.
pub(super) fn skip_timestamp_subset(reader: &mut Reader<'_>, rows: usize) -> Result<(), PageError> {
    let runs = reader.read_bounded_len(rows)?;
    if runs == 0 {
        reader.take_bytes(rows.div_ceil(8))?;
    }
    for _ in 0..2 * runs {
        reader.read_varint()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn assert_timestamp_subset_round_trips(column: &[i64], subset: &[i64]) -> Option<usize> {
        let mut bytes = Vec::new();
        if !encode_timestamp_subset(column, subset, &mut bytes) {
            return None;
        }

        let mut out = Vec::new();
        let mut reader = Reader {
            bytes: &bytes,
            offset: 0,
        };
        decode_timestamp_subset(&mut reader, column, subset.len(), &mut out).unwrap();
        assert_eq!(out, subset);
        assert_eq!(reader.offset, bytes.len());

        reader.offset = 0;
        skip_timestamp_subset(&mut reader, column.len()).unwrap();
        assert_eq!(reader.offset, bytes.len());
        Some(bytes.len())
    }

    #[test]
    fn missing_row_runs_encode_compactly_and_non_subsets_are_rejected() {
        let column: Vec<i64> = (0..480).map(|i| i * 15).collect();
        assert_eq!(
            assert_timestamp_subset_round_trips(&column, &column[100..]),
            Some(3)
        );
        assert_eq!(
            assert_timestamp_subset_round_trips(&column, &column[..300]),
            Some(5)
        );
        assert_eq!(
            assert_timestamp_subset_round_trips(&column, &column[300..]),
            None,
            "less than half"
        );
        assert_eq!(
            assert_timestamp_subset_round_trips(&column[..4], &[0, 16, 30]),
            None,
            "not a subset"
        );
        let odd: Vec<i64> = column.iter().copied().step_by(2).collect();
        assert_eq!(assert_timestamp_subset_round_trips(&column, &odd), Some(61));
    }

    proptest! {
        #[test]
        fn any_subset_of_timestamps_round_trips(keep in prop::collection::vec(prop::bool::weighted(0.8), 1..300)) {
            let column: Vec<i64> = (0..).take(keep.len()).collect();
            let subset: Vec<i64> = column.iter().zip(&keep).filter(|(_, k)| **k).map(|(s, _)| *s).collect();
            let written = assert_timestamp_subset_round_trips(&column, &subset).is_some();
            prop_assert_eq!(written, !subset.is_empty() && subset.len() * 2 >= column.len());
        }

        #[test]
        fn timestamp_subset_decoder_fails_or_returns_the_expected_row_count_on_random_bytes(bytes in prop::collection::vec(any::<u8>(), 0..40), rows in 0usize..100) {
            let column: Vec<i64> = (0..100).collect();
            let mut out = Vec::new();
            if decode_timestamp_subset(&mut Reader { bytes: &bytes, offset: 0 }, &column, rows, &mut out).is_ok() {
                prop_assert_eq!(out.len(), rows);
            }
        }
    }
}
