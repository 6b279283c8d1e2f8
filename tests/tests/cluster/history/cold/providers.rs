//! Tests cold storage, backups and restores with each type of object storage other than S3.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::bucket::MockBucket;

use super::azurite::Azurite;
use super::deployment::*;
use super::mock::day_objects_in;
use super::objects::{day_objects_in_directory, directory_config};
use crate::history::backup::format_server_url_flag;
use crate::history::support::*;

/// Moves a history to `bucket`, backs it up to another prefix there, brings it back, and restores
/// it. `count_objects` returns the number of cold day files in the bucket.
fn use_bucket_for_cold_days_and_backups(
    dir: &Path,
    bucket: &Value,
    environment: &[(String, String)],
    count_objects: impl Fn() -> Result<usize>,
) -> Result<()> {
    let history = History::new(DAYS);
    let mut original = Deployment::single_node(&dir.join("original"), bucket)?;
    original.environment.extend_from_slice(environment);
    let expected = original.start_with_cold_history(&history)?;
    ensure!(count_objects()? == FILES);
    original.verify_results_from_bucket(&history, &expected)?;

    let (mut backups, file) = (bucket.clone(), dir.join("backups.yml"));
    backups["prefix"] = json!("backups/eu");
    std::fs::write(&file, backups.to_string())?;
    let objstore = format!("--objstore.config-file={}", file.display());
    original.run_tsdb(&["check-bucket", &objstore])?;
    let server = format_server_url_flag(original.node());
    for outcome in ["6 day files transferred", "6 day files unchanged"] {
        let output = original.run_tsdb(&["backup", &server, &objstore, "--keep=1"])?;
        ensure!(output.contains(outcome), "{output}");
    }
    let list = original.run_tsdb(&["restore", "--list", &objstore])?;
    ensure!(list.lines().count() == 1, "{list}");

    original.configure_cold_storage(OFF)?;
    original.wait_until("the bucket is empty", |_| Ok(count_objects()? == 0))?;
    original.verify_results(&history, &expected)?;
    drop(original);

    // The backup depends neither on the objects of cold storage nor on its configuration.
    let mut restored = Deployment::single_node(&dir.join("restored"), bucket)?;
    restored.environment.extend_from_slice(environment);
    restored.restore(&[&objstore])?;
    restored.start(&["a"])?;
    restored.verify_results(&history, &expected)
}

#[test]
fn cold_days_and_backups_work_on_azurite() -> Result<()> {
    let binary = tests::peer::azurite_binary();
    if !testkit::has_test_prerequisites("peers", binary.clone().err()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let azurite = Azurite::start(&binary.unwrap_or_default(), dir.path())?;
    use_bucket_for_cold_days_and_backups(dir.path(), &azurite.objstore_config(), &[], || {
        azurite.count_day_objects()
    })
}

#[test]
fn cold_days_and_backups_work_on_a_mock_of_gcs() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mock = MockBucket::start()?;
    let environment = [
        ("STORAGE_EMULATOR_HOST".to_owned(), mock.address.clone()),
        // Credentials of the developer would be exchanged for a token at Google.
        ("GOOGLE_APPLICATION_CREDENTIALS".to_owned(), String::new()),
    ];
    let bucket = json!({"type": "GCS", "config": {"bucket": "mock"}});
    use_bucket_for_cold_days_and_backups(dir.path(), &bucket, &environment, || {
        Ok(day_objects_in(&mock).len())
    })
}

#[test]
fn cold_days_and_backups_work_in_a_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let bucket = dir.path().join("bucket");
    // The check of a bucket creates no directory.
    std::fs::create_dir_all(bucket.join("backups/eu"))?;
    use_bucket_for_cold_days_and_backups(dir.path(), &directory_config(&bucket), &[], || {
        Ok(day_objects_in_directory(&bucket)?.len())
    })
}
