//! Scheduled backups, and restores of the newest one while the cluster keeps running.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::time::format_rfc3339;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::eventually;
use testkit::node::{Node, binary_path};

use super::client::Api;
use super::config::{Config, merge_json};
use super::size_limit::{RETENTION_INTERVAL_MS, list_files};
use super::wait::{now_ms, sleep_until_ms};
use super::{FEATURES_FLAG, MAINTENANCE_FLAG, Production};

const REPOSITORY: &str = "backup";

fn path_to_file_url(path: &Path) -> String {
    format!("file://{}", path.display())
}

pub(super) fn configure_backups(config: &mut Config) {
    let destination = path_to_file_url(&config.file_path(REPOSITORY));
    config.merge_config_fragment(
        json!({"isobar": {"backup": {"destination": destination, "interval": "8s", "keep": 2}}}),
    );
}

/// Returns the digits of the date and time, to the second, at the start of a timestamp or of a
/// backup's name.
fn extract_date_time_digits(text: &str) -> String {
    text.chars()
        .filter(char::is_ascii_digit)
        .take("YYYYMMDDhhmmss".len())
        .collect()
}

fn wait_for_backup_newer_than(config: &Config, time_ms: i64) -> Result<()> {
    eventually("a new scheduled backup is complete", || {
        let (newest, _) = list_files(&config.file_path(REPOSITORY).join("backups"), "json")?
            .pop()
            .context("no backup")?;
        let name = newest
            .file_name()
            .context("no file name")?
            .to_string_lossy();
        ensure!(
            extract_date_time_digits(&name) > extract_date_time_digits(&format_rfc3339(time_ms)),
            "the newest is {name}"
        );
        Ok(())
    })
}

fn restore_newest_backup(config: &Config, data: &Path, flags: &[&str]) -> Result<()> {
    let output = Command::new(binary_path())
        .args([
            "tsdb",
            "restore",
            &format!("--storage.tsdb.path={}", data.display()),
        ])
        .args(flags)
        .arg(path_to_file_url(&config.file_path(REPOSITORY)))
        .output()?;
    ensure!(
        output.status.success(),
        "I28 restore: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Checks that a backup from the last minute exists and can be restored, with all its objects
/// present and intact.
pub(super) fn check_newest_backup_is_restorable(config: &Config) -> Result<()> {
    wait_for_backup_newer_than(config, now_ms() - 60_000)?;
    restore_newest_backup(config, &tempfile::tempdir()?.path().join("data"), &[])
}

/// Returns the prefixes in the bucket of cold storage, one for each cluster that has written to it.
fn list_bucket_prefixes(production: &Production) -> BTreeSet<String> {
    let keys = production.bucket.object_sizes().into_keys();
    keys.map(|key| key.split_inclusive('/').take(2).collect())
        .collect()
}

/// Starts a restore drill on the newest backup. The restored node must have all data, and must not
/// notify, forward or back up.
pub(super) fn run_restore_drill(production: &mut Production) -> Result<()> {
    let endpoint = TcpListener::bind("127.0.0.1:0")?;
    endpoint.set_nonblocking(true)?;
    let mut document = production.config.document.clone();
    merge_json(
        &mut document,
        json!({"remote_write": [{"url": format!("http://{}/api/v1/write", endpoint.local_addr()?)}]}),
    );

    let owners = list_bucket_prefixes(production);
    let restored = RestoredNode::start_from_backup_and_verify(production, &["--drill"], document)?;

    ensure!(
        list_bucket_prefixes(production) == owners,
        "I28 drill: the restored node wrote to cold storage"
    );
    let is_unused = endpoint
        .accept()
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    ensure!(is_unused, "I28 drill: the restored node forwarded samples");
    ensure!(
        !restored.directory.path().join(REPOSITORY).try_exists()?,
        "I28 drill: the restored node started a backup"
    );
    restored.node.kill()
}

/// Starts a node on the newest backup, as after a disaster. It receives no samples, so it must hold
/// back all notifications.
pub(super) fn check_restored_node_holds_notifications(production: &mut Production) -> Result<()> {
    let mut document = production.config.document.clone();
    document["scrape_configs"] = json!([]);

    let restored =
        RestoredNode::start_from_backup_and_verify(production, &["--background"], document)?;

    let is_held = restored
        .api
        .scrape_node_metric_value("isobar_restore_notifications_held{tenant=\"shop\"}")?
        == 1.0;
    ensure!(
        is_held,
        "I28 hold: the restored node does not report that it holds notifications"
    );
    restored.node.kill()
}

struct RestoredNode {
    node: Node,
    api: Api,
    directory: TempDir,
}

impl RestoredNode {
    /// Restores the newest backup and starts a node on it with the configuration `document`, plus
    /// an alert and a backup destination that only this node has. The test's workloads verify the
    /// restored data, and would report any notification of that alert as a violation.
    fn start_from_backup_and_verify(
        production: &mut Production,
        restore_flags: &[&str],
        mut document: Value,
    ) -> Result<Self> {
        let config = &production.config;
        let as_of_ms = now_ms().max(production.size_limit.retention_size_effective_time_ms());
        wait_for_backup_newer_than(config, as_of_ms)?;

        let directory = tempfile::tempdir()?;
        let data = directory.path().join("data");
        restore_newest_backup(config, &data, restore_flags)?;

        let rule = json!({"alert": "RestoredNodeNotifies", "expr": "vector(1)"});
        let rules = json!({"groups": [{"name": "restored", "interval": "1s", "rules": [rule]}]});
        merge_json(
            &mut document,
            json!({
                "rule_files": [config.write_file("restored-rules.yml", &rules)?],
                "isobar": {"backup": {"destination": path_to_file_url(&directory.path().join(REPOSITORY))}},
            }),
        );

        let mut flags = production.security.node_flags();
        flags.extend(["--cluster.name=eu", FEATURES_FLAG, MAINTENANCE_FLAG].map(str::to_owned));
        flags.push(format!(
            "--config.file={}",
            config.write_file("restored.yml", &document)?.display()
        ));
        let mut node = Node::start(&data, &flags.iter().map(String::as_str).collect::<Vec<_>>())?;
        let api = Api::new(&production.security.start_gateway(&node.address)?);

        let started_ms = now_ms();
        production.await_progress_and_verify_workloads()?;
        eventually("the past days have arrived", || {
            ensure!(api.scrape_node_metric_value("isobar_restore_pending_files")? == 0.0);
            Ok(())
        })?;
        sleep_until_ms(started_ms + RETENTION_INTERVAL_MS + 2_000);
        production
            .verify_workload_data(&api, as_of_ms)
            .with_context(|| {
                format!(
                    "on the restored node, whose log is:\n{}",
                    node.read_log().join("\n")
                )
            })?;
        Ok(Self {
            node,
            api,
            directory,
        })
    }
}
