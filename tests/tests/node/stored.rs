//! Data directories of every format open without loss: the same queries return the same results
//! after a start, after a flush and another start, and from every node of a cluster.
//!
//! The directories are in `tests/stored`, whose README describes them. `ISOBAR_STORED_DIR` may name
//! a directory with more versions in the same layout.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use testkit::node::{Node, binary_path};
use tests::launcher::{Launcher, wait_until_healthy};

const FLAGS: &[&str] = &[
    "--config.file=/dev/null",
    "--storage.tsdb.retention.time=100y",
];
/// The peer secret of the clusters whose data directories are in `tests/stored`.
const SECRET: &str = "bar-secret-0123456789abcdef";

/// Returns the files with recorded query results (`VERSION.json`) in `directory`, sorted.
fn list_recorded_query_result_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in
        std::fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))?
    {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            files.push(path);
        }
    }
    files.sort();
    ensure!(
        !files.is_empty(),
        "{} holds no results",
        directory.display()
    );
    Ok(files)
}

/// Returns the files with recorded query results of the versions in the repository, then those of
/// other versions in `ISOBAR_STORED_DIR`.
fn recorded_query_result_files_of_all_versions() -> Result<Vec<PathBuf>> {
    let mut files =
        list_recorded_query_result_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("stored"))?;
    if let Some(directory) = std::env::var_os("ISOBAR_STORED_DIR") {
        for file in list_recorded_query_result_files(Path::new(&directory))? {
            if files
                .iter()
                .all(|existing| existing.file_name() != file.file_name())
            {
                files.push(file);
            }
        }
    }
    Ok(files)
}

fn data_dir_archive_path(results: &Path, kind: &str) -> Result<PathBuf> {
    let version = results.file_stem().context("a file")?.to_string_lossy();
    Ok(results.with_file_name(format!("{version}-{kind}.tar.zst")))
}

/// Unpacks a version's archive of the given `kind` into the directory `destination`.
fn unpack_data_dir_archive(results: &Path, kind: &str, destination: &Path) -> Result<()> {
    let archive = data_dir_archive_path(results, kind)?;
    let output = Command::new("tar")
        .arg("--zstd")
        .arg("-xf")
        .arg(&archive)
        .arg("-C")
        .arg(destination)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.success(),
        "unpacking {} (needs tar and zstd): {stderr}",
        archive.display()
    );
    Ok(())
}

/// Returns the series of a query result in sorted order, with times converted to floats.
fn normalize_query_result_series(result: &Value) -> Vec<String> {
    fn convert_numbers_to_floats(value: &mut Value) {
        match value {
            Value::Number(number) => {
                if let Some(exact) = number.as_f64() {
                    *value = Value::from(exact);
                }
            }
            Value::Array(items) => items.iter_mut().for_each(convert_numbers_to_floats),
            Value::Object(fields) => fields.values_mut().for_each(convert_numbers_to_floats),
            _ => {}
        }
    }

    let mut result = result.clone();
    convert_numbers_to_floats(&mut result);
    let mut series: Vec<String> = result
        .as_array()
        .into_iter()
        .flatten()
        .map(Value::to_string)
        .collect();
    series.sort();
    series
}

/// Runs the queries recorded in the file `results` on `node`, and compares with the recorded
/// results.
fn check_queries_match_recorded_results(node: &Node, results: &Path) -> Result<()> {
    let recorded: Vec<Value> = serde_json::from_slice(&std::fs::read(results)?)?;
    ensure!(!recorded.is_empty(), "{} has no queries", results.display());
    for entry in recorded {
        let query = entry["query"].as_str().context("a query")?;
        let time = entry["time"].as_f64().context("a time")?;
        let old = normalize_query_result_series(&entry["result"]);
        let new = normalize_query_result_series(&node.instant_query(query, Some(time))?);
        ensure!(!old.is_empty(), "{query} has no recorded series");
        let missing: Vec<&String> = old.iter().filter(|series| !new.contains(series)).collect();
        let unexpected: Vec<&String> = new.iter().filter(|series| !old.contains(series)).collect();
        ensure!(
            old == new,
            "{query} at {time}: {missing:#?} became {unexpected:#?}"
        );
    }
    Ok(())
}

#[test]
fn data_directory_of_a_killed_node_of_an_earlier_version_opens_without_loss() -> Result<()> {
    for results in recorded_query_result_files_of_all_versions()? {
        let dir = tempfile::tempdir()?;
        unpack_data_dir_archive(&results, "one", dir.path())?;
        let data = dir.path().join("data");
        let node = Node::start(&data, FLAGS)?;
        check_queries_match_recorded_results(&node, &results).context("after replaying the WAL")?;

        let (status, log) = node.stop()?;
        ensure!(status.success(), "{}", log.join("\n"));
        let node = Node::start(&data, FLAGS)?;
        check_queries_match_recorded_results(&node, &results)
            .context("after a flush and another start")?;
    }
    Ok(())
}

#[test]
fn past_days_are_converted_to_day_files_in_the_background() -> Result<()> {
    // Start all nodes before checking any, so that their slow background conversions to day files
    // run concurrently.
    let mut nodes = Vec::new();
    for results in recorded_query_result_files_of_all_versions()? {
        let dir = tempfile::tempdir()?;
        unpack_data_dir_archive(&results, "one", dir.path())?;
        if dir.path().join("data/db/days").try_exists()? {
            // Skip versions that already wrote day files, because they need no conversion.
            continue;
        }
        // Start and stop the node once to flush the samples that are only in the WAL, which
        // otherwise takes five minutes.
        Node::start(&dir.path().join("data"), FLAGS)?.stop()?;
        nodes.push((Node::start(&dir.path().join("data"), FLAGS)?, results, dir));
    }
    ensure!(!nodes.is_empty(), "no version needs a conversion");

    for (node, results, _) in &mut nodes {
        node.wait_for_some("all samples are in day files", |node| {
            let (_, metrics) = node.http_get("/metrics")?;
            Ok((metrics.contains("isobar_storage_days_in_pages 0")
                && !metrics.contains("isobar_storage_day_file_bytes 0"))
            .then_some(()))
        })?;
        check_queries_match_recorded_results(node, results)?;
    }
    Ok(())
}

#[test]
fn backups_of_every_format_restore() -> Result<()> {
    let mut restored = 0;
    for results in recorded_query_result_files_of_all_versions()? {
        if !data_dir_archive_path(&results, "backup")?.try_exists()? {
            continue;
        }
        let directory = tempfile::tempdir()?;
        unpack_data_dir_archive(&results, "backup", directory.path())?;

        let data = directory.path().join("data");
        let output = Command::new(binary_path())
            .args([
                "tsdb",
                "restore",
                &format!("--storage.tsdb.path={}", data.display()),
            ])
            .arg(format!(
                "file://{}",
                directory.path().join("backup").display()
            ))
            .output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );

        let node = Node::start(&data, FLAGS)?;
        check_queries_match_recorded_results(&node, &results)?;
        ensure!(
            node.query_value("count(last_over_time(late{n='now'}[100y]))", Some(4e9))?
                .is_some(),
            "the unsealed day is missing"
        );
        restored += 1;
    }
    ensure!(restored > 0, "no version has a backup");
    Ok(())
}

#[test]
fn cold_days_of_data_format_4_are_read_from_their_bucket() -> Result<()> {
    check_archive_with_bucket("format-4", "cold").map(drop)
}

#[test]
fn split_shards_of_data_format_5_read_only_their_own_series() -> Result<()> {
    check_archive_with_bucket("format-5", "split").map(drop)
}

#[test]
fn adopted_objects_of_data_format_6_are_read_from_their_bucket() -> Result<()> {
    check_archive_with_bucket("format-6", "adopted").map(drop)
}

#[test]
fn index_blocks_and_segments_of_data_format_7_are_read() -> Result<()> {
    let (_dir, node) = check_archive_with_bucket("format-7", "times")?;
    // One of 3,000 pods began in each 20 seconds of this day, and ended ten minutes later.
    for (metric, midnight) in [
        ("sealed_pod", 1_798_761_600.0),
        ("ended_pod", 1_798_848_000.0),
    ] {
        let count = |query: String, time| node.query_value(&query, Some(midnight + time));
        ensure!(count(format!("count(count_over_time({metric}[1d]))"), 86_399.0)? == Some(3000.0));
        ensure!(count(format!("count({metric})"), 30_010.0)? == Some(15.0));
    }
    Ok(())
}

#[test]
fn an_object_that_26dc860b_trimmed_after_a_split_is_repaired_from_an_earlier_backup() -> Result<()>
{
    let dir = unpack_archive_with_bucket("26dc860b", "trimmed")?;
    let lost = remove_day_objects(&dir.path().join("bucket"))?;
    ensure!(lost > 8, "only {lost} objects");

    let output = Command::new(binary_path())
        .current_dir(dir.path())
        .args([
            "tsdb",
            "cold",
            "verify",
            "--objstore.config-file=bucket.yml",
        ])
        .arg(format!(
            "--repair-from=file://{}/backup",
            dir.path().display()
        ))
        .output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        text.contains(&format!("repaired {lost} of {lost}")),
        "{text}"
    );
    check_directory_with_bucket(dir.path()).map(drop)
}

#[test]
fn pending_days_of_data_format_6_arrive_from_a_backup_whose_shards_share_files() -> Result<()> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored");
    let dir = tempfile::tempdir()?;
    unpack_data_dir_archive(&stored.join("format-6"), "pending", dir.path())?;
    let (config, backup) = (dir.path().join("config.yml"), dir.path().join("backup"));
    let source = format!("file://{}", backup.display());
    let section = serde_json::json!({"isobar": {"restore": {"source": source}}});
    std::fs::write(&config, section.to_string())?;

    let config = format!("--config.file={}", config.display());
    let mut node = Node::start(&dir.path().join("pending"), &[&config, FLAGS[1]])?;
    node.wait_for_log("the restore is complete")?;
    check_queries_match_recorded_results(&node, &stored.join("7f01253.json"))
}

/// Returns the number of removed objects.
fn remove_day_objects(directory: &Path) -> Result<usize> {
    let mut count = 0;
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            count += remove_day_objects(&path)?;
        } else if path.to_string_lossy().contains("/2026-") {
            std::fs::remove_file(path)?;
            count += 1;
        }
    }
    Ok(count)
}

fn check_archive_with_bucket(format: &str, kind: &str) -> Result<(TempDir, Node)> {
    let dir = unpack_archive_with_bucket(format, kind)?;
    let node = check_directory_with_bucket(dir.path())?;
    Ok((dir, node))
}

fn unpack_archive_with_bucket(format: &str, kind: &str) -> Result<TempDir> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored");
    let dir = tempfile::tempdir()?;
    unpack_data_dir_archive(&stored.join(format), kind, dir.path())?;
    let bucket = dir.path().join("bucket");
    let bucket = serde_json::json!({"type": "FILESYSTEM", "config": {"directory": bucket}});
    std::fs::write(dir.path().join("bucket.yml"), bucket.to_string())?;
    Ok(dir)
}

fn check_directory_with_bucket(dir: &Path) -> Result<Node> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored");
    let config = dir.join("config.yml");
    let section = "isobar: {cold_storage: {objstore_config_file: bucket.yml, after: 1d}}";
    std::fs::write(&config, section)?;

    let config = format!("--config.file={}", config.display());
    let node = Node::start(&dir.join("data"), &[&config, FLAGS[1]])?;
    check_queries_match_recorded_results(&node, &stored.join("7f01253.json"))?;
    let (_, metrics) = node.http_get("/metrics")?;
    let reads = "isobar_cold_storage_requests_total{operation=\"get\"} ";
    let reads = metrics.lines().find_map(|line| line.strip_prefix(reads));
    ensure!(reads.is_some_and(|reads| reads != "0"), "no day was cold");
    Ok(node)
}

#[test]
fn cluster_data_directories_of_every_format_open_without_loss() -> Result<()> {
    for results in recorded_query_result_files_of_all_versions()? {
        let dir = tempfile::tempdir()?;
        unpack_data_dir_archive(&results, "three", dir.path())?;
        let secret = dir.path().join("secret");
        std::fs::write(&secret, SECRET)?;

        let secret = format!("--cluster.secret-file={}", secret.display());
        let flags = [FLAGS, &["--cluster.name=bar", &secret]].concat();
        let cluster = Launcher::new(dir.path(), &flags);
        let (mut nodes, mut peers) = (Vec::new(), Vec::new());
        for name in ["n0", "n1", "n2"] {
            let (node, address) = cluster.member(name).join(&peers).spawn_with_address()?;
            nodes.push(node);
            peers.push(address);
        }
        nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
        wait_until_healthy(&mut nodes)?;
        for (index, node) in nodes.iter().enumerate() {
            check_queries_match_recorded_results(node, &results)
                .with_context(|| format!("node n{index}"))?;
        }
    }
    Ok(())
}
