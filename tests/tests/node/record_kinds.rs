//! Each kind of record in the meta group has a sample in `tests/stored`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

const KINDS: &str = include_str!("../../../crates/replication/src/meta/record_kinds.txt");
/// The kinds that the archives lack. Record a sample of a new kind instead of adding it here.
const WITHOUT_SAMPLE: &str = "
    backup-owner disk-size drained duty/data/alerting/finding duty/data/alerting/sending
    duty/data/backup/*/destination duty/data/backup/*/schedule duty/data/cold/*/snapshots
    duty/data/cold/lost-shards duty/data/definitions/lost duty/data/limits/created
    duty/data/limits/origins duty/data/restore/files duty/data/restore/source duty/data/restored
    duty/data/rules/aggregation duty/data/rules/backlog duty/data/rules/firing
    duty/data/rules/kept duty/data/rules/other-senders duty/data/rules/recovery
    duty/data/rules/scraping-outages duty/data/rules/slo duty/data/rules/unauthorized
    duty/data/rules/wait-ended duty/data/scrape/history/barrier duty/data/scrape/history/horizon
    duty/data/statefulset/drained duty/data/tenancy/name lost removed split waiting-for-space
";

/// Adds the keys of each data directory in `dir` to `keys`.
fn collect_keys(dir: &Path, keys: &mut BTreeSet<String>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let database = entry?.path().join("db");
        if database.is_dir() {
            let store = storage::legacy::open_store_unchanged(&database)?;
            let records = store.meta_table().scan_by_prefix(&[])?;
            keys.extend(
                records
                    .iter()
                    .map(|it| String::from_utf8_lossy(&it.0).into_owned()),
            );
        }
    }
    Ok(())
}

#[test]
fn every_kind_of_record_has_a_stored_sample() -> Result<()> {
    let mut keys = BTreeSet::new();
    for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("stored"))? {
        let (archive, dir) = (entry?.path(), tempfile::tempdir()?);
        if archive.extension().is_some_and(|it| it == "zst") {
            let status = Command::new("tar")
                .args(["--zstd", "--extract", "--exclude=*/log/*", "--file"])
                .arg(&archive)
                .current_dir(dir.path())
                .status()?;
            ensure!(status.success(), "failed to unpack {}", archive.display());
            collect_keys(dir.path(), &mut keys)?;
        }
    }

    let has_sample = |kind: &str| {
        keys.iter().any(|key| {
            let mut segments = key.split('/');
            (kind.split('/')).all(|it| segments.next().is_some_and(|own| it == "*" || it == own))
        })
    };
    let kinds = KINDS.lines().filter(|line| !line.starts_with('#'));
    assert_eq!(
        BTreeSet::from_iter(kinds.filter(|kind| !has_sample(kind))),
        BTreeSet::from_iter(WITHOUT_SAMPLE.split_whitespace())
    );
    Ok(())
}
