//! Values recorded from real exporters round-trip bit for bit and compress well. The test is
//! skipped with a message unless `ISOBAR_RECORDED_DIR` names a directory of `*.f64` files. Their
//! format is little endian: u64 rows, u64 columns, rows × f64 scrape times, then rows × columns
//! f64, with NaN where a series was absent.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use chunk::{Encoder, decode_float_column};

fn read_u64_words(path: &Path) -> Vec<u64> {
    let bytes = fs::read(path).expect("the file is readable");
    bytes
        .as_chunks()
        .0
        .iter()
        .map(|w| u64::from_le_bytes(*w))
        .collect()
}

#[test]
fn real_exporter_values_round_trip_and_compress_well() {
    let Some(dir) = std::env::var_os("ISOBAR_RECORDED_DIR") else {
        let missing = "ISOBAR_RECORDED_DIR is not set";
        testkit::has_test_prerequisites("recorded", Some(missing.to_owned()));
        return;
    };

    let mut encoder = Encoder::new();
    let mut bytes = Vec::new();
    let mut out = Vec::new();
    for rows_per_block in [32, 120, 480] {
        let mut samples = 0usize;
        let mut size = 0usize;
        let mut by_tag = [(0usize, 0usize); 16];
        let files = fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        for path in files.filter(|path| path.extension() == Some(OsStr::new("f64"))) {
            let words = read_u64_words(&path);
            let rows = words[0] as usize;
            let columns = words[1] as usize;
            let cells = &words[2 + rows..];
            assert_eq!(cells.len(), rows * columns, "{}", path.display());

            for column in 0..columns {
                let values: Vec<f64> = (0..rows)
                    .map(|row| f64::from_bits(cells[row * columns + column]))
                    .filter(|v| !v.is_nan())
                    .collect();
                for block in values.chunks(rows_per_block) {
                    bytes.clear();
                    out.clear();
                    let tag = encoder.encode_float_column(block, &mut bytes) as usize;
                    decode_float_column(&bytes, block.len(), &mut out).unwrap();
                    assert!(
                        block
                            .iter()
                            .zip(&out)
                            .all(|(a, b)| a.to_bits() == b.to_bits())
                    );
                    samples += block.len();
                    size += bytes.len();
                    by_tag[tag].0 += block.len();
                    by_tag[tag].1 += bytes.len();
                }
            }
        }

        assert!(samples > 0, "no *.f64 file in ISOBAR_RECORDED_DIR");
        let per_sample = size as f64 / samples as f64;
        println!(
            "blocks of {rows_per_block}: {samples} samples, {per_sample:.4} bytes a sample, by tag {by_tag:?}"
        );
        let limit = if rows_per_block >= 480 { 0.20 } else { 0.30 };
        assert!(
            per_sample < limit,
            "{per_sample} bytes a sample in blocks of {rows_per_block}"
        );
    }
}
