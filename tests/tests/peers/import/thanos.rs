//! Imports the blocks that a real Thanos wrote; `tests/thanos/README.md` describes them.

use std::process::Command;

use anyhow::{Result, ensure};

use super::support::{MINUTE, SampleBits, read_all_samples, run_import, start_node};

const START_MS: i64 = 1_797_811_200_000;

#[test]
fn thanos_sidecar_receive_and_compactor_blocks_import_without_duplicate_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/thanos/bucket.tar.zst");
    let unpacked = Command::new("tar")
        .args(["--zstd", "-xf", archive, "-C"])
        .arg(dir.path())
        .status()?;
    ensure!(
        unpacked.success(),
        "failed to unpack {archive} (needs tar and zstd)"
    );

    let node = start_node(
        &dir.path().join("node"),
        "",
        &["--storage.tsdb.retention.time=100y"],
    )?;
    let texts = ["it is downsampled to 5m, and raw blocks cover", "Verified."];
    run_import(dir.path(), &node.address, &["bucket"], 0, &texts)?;

    let stored = read_all_samples(&node.address, None)?;
    ensure!(stored.len() == 2, "{:?}", stored.keys());
    for ((labels, samples), (count, interval)) in
        stored.iter().zip([(695, 5 * MINUTE), (60, MINUTE)])
    {
        ensure!(
            labels.iter().all(|(name, _)| !name.contains("replica")),
            "{labels:?}"
        );
        ensure!(samples.len() == count, "{labels:?}: {}", samples.len());

        let timestamps: Vec<i64> = samples.keys().copied().collect();
        ensure!(
            timestamps
                .windows(2)
                .all(|pair| pair[1] - pair[0] < 2 * interval),
            "{labels:?} has a gap"
        );
        for (timestamp, value) in samples {
            let expected = ((timestamp - START_MS) / 1_000) as f64;
            ensure!(
                *value == SampleBits::Float(expected.to_bits()),
                "{labels:?} at {timestamp}"
            );
        }
    }
    Ok(())
}
