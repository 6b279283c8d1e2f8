//! Data directories of earlier versions open without loss: the same queries return the same results after a start, after a
//! flush and another start, and from every node of a cluster.
//!
//! The directories are in `tests/stored`, whose README describes them. `ISOBAR_STORED_DIR` may name a directory with more
//! versions in the same layout.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tests::cluster::{PATIENCE, is_whole, spawn};
use tests::node::{Node, binary};

const FLAGS: &[&str] = &["--config.file=/dev/null", "--storage.tsdb.retention.time=100y"];
/// Of the stored clusters.
const SECRET: &str = "bar-secret-0123456789abcdef";

/// The result files (`VERSION.json`) in `directory`, sorted.
fn result_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            files.push(path);
        }
    }
    files.sort();
    ensure!(!files.is_empty(), "{} holds no results", directory.display());
    Ok(files)
}

/// The result files of the committed versions, then those of other versions in `ISOBAR_STORED_DIR`.
fn versions() -> Result<Vec<PathBuf>> {
    let mut files = result_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("stored"))?;
    if let Some(directory) = std::env::var_os("ISOBAR_STORED_DIR") {
        for file in result_files(Path::new(&directory))? {
            if files.iter().all(|known| known.file_name() != file.file_name()) {
                files.push(file);
            }
        }
    }
    Ok(files)
}

fn archive(results: &Path, kind: &str) -> Result<PathBuf> {
    let version = results.file_stem().context("a file")?.to_string_lossy();
    Ok(results.with_file_name(format!("{version}-{kind}.tar.zst")))
}

/// Unpacks the folders of a version's `kind` into `into`.
fn unpack(answers: &Path, kind: &str, into: &Path) -> Result<()> {
    let archive = archive(answers, kind)?;
    let output = Command::new("tar").arg("--zstd").arg("-xf").arg(&archive).arg("-C").arg(into).output()?;
    let complaint = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "unpacking {} (needs tar and zstd): {complaint}", archive.display());
    Ok(())
}

/// An answer without the order of its series, and with times as floats.
fn normal(result: &Value) -> Vec<String> {
    fn floats(value: &mut Value) {
        match value {
            Value::Number(number) => {
                if let Some(exact) = number.as_f64() {
                    *value = Value::from(exact);
                }
            }
            Value::Array(all) => all.iter_mut().for_each(floats),
            Value::Object(all) => all.values_mut().for_each(floats),
            _ => {}
        }
    }
    let mut result = result.clone();
    floats(&mut result);
    let mut series: Vec<String> = result.as_array().into_iter().flatten().map(Value::to_string).collect();
    series.sort();
    series
}

/// Asks a node what the version of that time was asked, and compares.
fn check(node: &Node, answers: &Path) -> Result<()> {
    let wanted: Vec<Value> = serde_json::from_slice(&std::fs::read(answers)?)?;
    ensure!(!wanted.is_empty(), "{} has no queries", answers.display());
    for one in wanted {
        let query = one["query"].as_str().context("a query")?;
        let time = one["time"].as_f64().context("a time")?;
        let (old, new) = (normal(&one["result"]), normal(&node.query(query, Some(time))?));
        ensure!(!old.is_empty(), "{query} had an answer");
        let gone: Vec<&String> = old.iter().filter(|series| !new.contains(series)).collect();
        let came: Vec<&String> = new.iter().filter(|series| !old.contains(series)).collect();
        ensure!(old == new, "{query} at {time}: {gone:#?} became {came:#?}");
    }
    Ok(())
}

#[test]
fn a_folder_of_a_killed_node_opens_whole() -> Result<()> {
    for answers in versions()? {
        let folder = tempfile::tempdir()?;
        unpack(&answers, "one", folder.path())?;
        let data = folder.path().join("data");
        let node = Node::start(&data, FLAGS)?;
        check(&node, &answers).context("from the log")?;
        let (status, log) = node.stop()?;
        ensure!(status.success(), "{}", log.join("\n"));
        let node = Node::start(&data, FLAGS)?;
        check(&node, &answers).context("after a flush and another start")?;
    }
    Ok(())
}

#[test]
fn ended_days_are_converted_to_day_files_in_the_background() -> Result<()> {
    // Side by side: each node waits for its housekeeping.
    let mut nodes = Vec::new();
    for results in versions()? {
        let dir = tempfile::tempdir()?;
        unpack(&results, "one", dir.path())?;
        if dir.path().join("data/db/days").try_exists()? {
            // This version wrote day files itself.
            continue;
        }
        // A stop flushes what was only in the WAL, which otherwise takes five minutes.
        Node::start(&dir.path().join("data"), FLAGS)?.stop()?;
        nodes.push((Node::start(&dir.path().join("data"), FLAGS)?, results, dir));
    }
    ensure!(!nodes.is_empty(), "no version needs a conversion");
    for (node, results, _) in &mut nodes {
        node.eventually(PATIENCE, "all samples are in day files", |node| {
            let (_, metrics) = node.get("/metrics")?;
            Ok((metrics.contains("isobar_storage_days_in_pages 0")
                && !metrics.contains("isobar_storage_day_file_bytes 0"))
            .then_some(()))
        })?;
        check(node, results)?;
    }
    Ok(())
}

#[test]
fn backups_of_earlier_versions_restore() -> Result<()> {
    let mut restored = 0;
    for results in versions()? {
        if !archive(&results, "backup")?.try_exists()? {
            continue;
        }
        let directory = tempfile::tempdir()?;
        unpack(&results, "backup", directory.path())?;

        let data = directory.path().join("data");
        let output = Command::new(binary())
            .args(["tsdb", "restore", &format!("--storage.tsdb.path={}", data.display())])
            .arg(format!("file://{}", directory.path().join("backup").display()))
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        let node = Node::start(&data, FLAGS)?;
        check(&node, &results)?;
        ensure!(
            node.value("count(last_over_time(late{n='now'}[100y]))", Some(4e9))?.is_some(),
            "the unsealed day is missing"
        );
        restored += 1;
    }
    ensure!(restored > 0, "no version has a backup");
    Ok(())
}

#[test]
fn the_folders_of_a_cluster_open_whole() -> Result<()> {
    for answers in versions()? {
        let folder = tempfile::tempdir()?;
        unpack(&answers, "three", folder.path())?;
        let secret = folder.path().join("secret");
        std::fs::write(&secret, SECRET)?;
        let mut nodes: Vec<Node> = Vec::new();
        let mut known: Vec<String> = Vec::new();
        for name in ["n0", "n1", "n2"] {
            let mut flags: Vec<String> = FLAGS.iter().map(|flag| (*flag).to_owned()).collect();
            flags.extend([
                format!("--node.name={name}"),
                "--cluster.name=bar".to_owned(),
                "--cluster.bootstrap-expect=3".to_owned(),
                format!("--cluster.secret-file={}", secret.display()),
            ]);
            if !known.is_empty() {
                flags.push(format!("--cluster.join={}", known.join(",")));
            }
            let (node, address) = spawn(&folder.path().join(name), &flags)?;
            nodes.push(node);
            known.push(address);
        }
        for node in &mut nodes {
            node.wait_until_ready()?;
        }
        nodes[0].eventually(PATIENCE, "the cluster is whole", is_whole)?;
        for (at, node) in nodes.iter().enumerate() {
            check(node, &answers).with_context(|| format!("node n{at}"))?;
        }
    }
    Ok(())
}
