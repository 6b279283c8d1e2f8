//! Tests shard splits of real nodes with several days of history (invariant I30).

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::node::Node;
use tests::cluster::{fetch_status, run_cluster_command};
use tests::oracle::Writer;
use tests::remote_write::Series;

use crate::history::backup::{ensure_error_message_contains, format_server_url_flag};
use crate::history::cold::deployment::*;
use crate::history::cold::objects::{day_objects_in_directory, directory_config};
use crate::history::support::*;

fn request_shards(node: &Node, count: &str) -> Result<String> {
    run_cluster_command(node, &["settings", &format!("shards={count}")])
}

fn describe_splits(node: &Node) -> Result<String> {
    let status = fetch_status(node)?;
    Ok(status["splits"].as_str().context("a text")?.to_owned())
}

/// Returns whether the cluster has `count` shards, and has trimmed their day files.
pub(crate) fn has_shards(node: &Node, count: usize) -> Result<bool> {
    let status = fetch_status(node)?;
    let shards = status["shards"].as_array().context("the shards")?;
    ensure!(shards.len() == count && status["splits"] == "", "{status}");
    Ok(true)
}

fn wait_for_shards(deployment: &mut Deployment, count: usize) -> Result<()> {
    deployment.wait_on_all_nodes("the splits are complete", |node| has_shards(node, count))
}

/// Returns the results of range queries, label requests and a count of the history's series.
fn read_history(history: &History, node: &Node) -> Result<Vec<Value>> {
    let mut results = history.run_range_queries(node)?;
    let (start, end) = (history.start / 1000, (history.start + DAY_MS) / 1000 - 1);
    for request in [
        "labels?".to_owned(),
        "label/instance/values?".to_owned(),
        "series?match[]=temperature".to_owned(),
        format!("query?nocache=1&time={end}&query=sum(count_over_time(temperature[1d]))"),
    ] {
        let mut data = node.get_api_data(&format!("/api/v1/{request}&start={start}&end={end}"))?;
        // As in Prometheus, series are listed in no particular order.
        if let Some(series) = data
            .as_array_mut()
            .filter(|_| request.starts_with("series"))
        {
            series.sort_by_key(Value::to_string);
        }
        results.push(data);
    }
    Ok(results)
}

fn verify_history(history: &History, node: &Node, expected: &[Value]) -> Result<()> {
    for (found, expected) in read_history(history, node)?.iter().zip(expected) {
        ensure!(found == expected, "{expected} became {found}");
    }
    Ok(())
}

/// Calls `repeated` again and again while `work` runs. It must never fail.
fn repeat_during(
    mut repeated: impl FnMut() -> Result<()> + Send,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let repeating = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                repeated()?;
            }
            Ok(())
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        result.and(repeating.join().expect("the thread does not panic"))
    })
}

#[test]
fn results_stay_equal_and_no_request_fails_while_shards_split_and_move() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(DAYS);
    let mut cluster = Deployment::cluster(dir.path(), &Value::Null)?;
    cluster.start_with_history(&history)?;
    let expected = read_history(&history, cluster.node())?;
    let mut writer = Writer::new(1, 60);

    let mut reader = cluster.take_node("c")?;
    let address = cluster.node().address.clone();
    let use_cluster = || {
        // A node cannot be shared between threads.
        let reader = &mut reader;
        let reply = writer.send_next_write(&address)?;
        ensure!(reply.status < 300, "{reply:?}");
        verify_history(&history, reader, &expected)?;
        writer.check_stored_samples(reader).map(drop)
    };
    repeat_during(use_cluster, || {
        request_shards(cluster.node(), "5")?;
        wait_for_shards(&mut cluster, 5)
    })?;
    cluster.nodes.insert("c", reader);
    ensure_error_message_contains(request_shards(cluster.node(), "4"), "cannot be merged")?;

    cluster.start(&["d"])?;
    request_shards(cluster.node(), "auto")?;
    wait_for_shards(&mut cluster, 8)?;
    run_cluster_command(cluster.node(), &["drain", "a"])?;
    cluster.restart()?;
    for node in cluster.nodes.values() {
        verify_history(&history, node, &expected)?;
        ensure!(writer.check_stored_samples(node)? > 0);
    }
    ensure!(day_file_names(&cluster.data_dir("a")).is_empty());
    Ok(())
}

#[test]
fn split_says_why_it_waits() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Deployment::cluster(dir.path(), &Value::Null)?;
    cluster.start(&["a", "b", "c"])?;
    run_cluster_command(cluster.node(), &["maintenance", "1h"])?;
    request_shards(cluster.node(), "3")?;
    let wait_for_reason = |cluster: &mut Deployment, reason: &str| {
        cluster.wait_until(reason, |node| Ok(describe_splits(node)?.contains(reason)))
    };
    wait_for_reason(&mut cluster, "the cluster is in maintenance")?;
    let status = run_cluster_command(cluster.node(), &["status"])?;
    ensure!(status.contains("2 of 3 shards; waiting"), "{status}");

    cluster.take_node("b")?.kill()?;
    cluster.wait_until("maintenance has ended", |node| {
        run_cluster_command(node, &["maintenance", "off"]).map(|_| true)
    })?;
    wait_for_reason(&mut cluster, "node b does not respond")?;
    cluster.wait_until("the gauges are refreshed", |node| {
        let metric = |name| scrape_node_metric_value(node, name);
        Ok(metric("isobar_cluster_shards")? == 2.0
            && metric("isobar_cluster_wanted_shards")? == 3.0)
    })?;

    cluster.start(&["b"])?;
    wait_for_shards(&mut cluster, 3)?;
    Ok(())
}

#[test]
fn every_backup_during_splits_restores() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(DAYS);
    let mut original = Deployment::single_node(&dir.path().join("original"), &Value::Null)?;
    original.start_with_history(&history)?;
    let expected = read_history(&history, original.node())?;

    let mut locations = Vec::new();
    request_shards(original.node(), "8")?;
    let server = format_server_url_flag(original.node());
    while has_shards(original.node(), 8).is_err() {
        ensure!(locations.len() < 1000, "the splits do not end");
        let location = format!("file://{}/{}", dir.path().display(), locations.len());
        original.run_tsdb(&["backup", &server, &location])?;
        locations.push(location);
    }
    ensure!(locations.len() > 1, "no backup ran during a split");

    let step = locations.len().div_ceil(6);
    for (number, location) in locations.iter().enumerate().step_by(step) {
        let dir = dir.path().join(format!("restored-{number}"));
        let mut restored = Deployment::single_node(&dir, &Value::Null)?;
        restored.restore(&[location])?;
        restored.start(&["a"])?;
        verify_history(&history, restored.node(), &expected)?;
    }
    Ok(())
}

#[test]
fn children_share_the_cold_objects_of_their_parent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let mut node = Deployment::single_node(&dir.path().join("node"), &directory_config(&bucket))?;
    let expected = node.start_with_cold_history(&history)?;
    let objects = day_objects_in_directory(&bucket)?;

    request_shards(node.node(), "5")?;
    wait_for_shards(&mut node, 5)?;
    node.wait_for_collections()?;
    node.verify_results_from_bucket(&history, &expected)?;
    ensure!(day_objects_in_directory(&bucket)? == objects);

    // One child rewrites its day, and its sibling still needs the shared object.
    history.delete_ten_minutes_of_samples(node.node(), 3)?;
    let expected = history.run_range_queries(node.node())?;
    node.clean_tombstones()?;
    node.wait_for_collections()?;
    node.verify_results_from_bucket(&history, &expected)?;

    let location = format!("file://{}/backups", dir.path().display());
    node.run_tsdb(&["backup", &format_server_url_flag(node.node()), &location])?;
    let mut restored = Deployment::single_node(&dir.path().join("restored"), &Value::Null)?;
    restored.restore(&[&location])?;
    restored.start(&["a"])?;
    restored.verify_results(&history, &expected)?;

    node.configure_cold_storage(OFF)?;
    node.wait_until("the bucket is empty", |_| {
        Ok(day_objects_in_directory(&bucket)?.is_empty())
    })?;
    wait_for_shards(&mut node, 5)?;
    node.verify_results(&history, &expected)
}

#[test]
fn backup_after_splits_stores_no_day_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let mut node = Deployment::single_node(&dir.path().join("node"), &directory_config(&bucket))?;
    node.start_with_history(&history)?;
    // The last day stays on disk, where each child trims its file.
    let after = SystemClock::new().now_ms() - history.start - 5 * DAY_MS / 2;
    node.configure_cold_storage(&format!("after: {}s", after / 1000))?;
    node.wait_for_cold_files(FILES - 2)?;
    let expected = read_history(&history, node.node())?;
    let location = format!("file://{}/backups", dir.path().display());
    let server = format_server_url_flag(node.node());
    let back_up = ["backup", &server, "--keep=2", &location];
    node.run_tsdb(&back_up)?;

    request_shards(node.node(), "8")?;
    wait_for_shards(&mut node, 8)?;
    let reads = |node: &Node| cold_metric(node, "requests_total{operation=\"get\"}");
    let before = reads(node.node())?;
    let output = node.run_tsdb(&back_up)?;
    ensure!(output.contains(" 0 day files transferred"), "{output}");
    ensure!(reads(node.node())? == before);

    let restore = |backup: &str| -> Result<()> {
        let mut restored = Deployment::single_node(&dir.path().join(backup), &Value::Null)?;
        restored.restore(&[&format!("--backup={backup}"), &location])?;
        restored.start(&["a"])?;
        verify_history(&history, restored.node(), &expected)
    };
    let list = || node.run_tsdb(&["restore", "--list", &location]);
    list()?.lines().try_for_each(restore)?;
    // Pruning the parents' backup keeps the files that the children share.
    node.run_tsdb(&["backup", &server, "--keep=1", &location])?;
    restore(list()?.trim())
}

#[test]
fn size_limit_deletes_nothing_for_the_copies_of_a_split() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(8);
    let flags = [NO_CONFIG, ADMIN, TWO_SHARDS];
    let mut node = history.start_node_with_day_files(&dir.path().join("data"), &flags)?;
    let expected = read_history(&history, &node)?;
    let wait_for_measurement = |node: &mut Node, limit: f64| {
        let size = format!("retention-size={limit}B");
        run_cluster_command(node, &["settings", &size, "retention-delay=0s"])?;
        node.wait_for_some("the size is measured", |node| {
            let metric = |name| {
                scrape_node_metric_value(node, &format!("isobar_retention_size_{name}_bytes"))
            };
            Ok((metric("limit")? == limit).then_some(metric("used")?))
        })
    };

    // Counting each inherited file twice would exceed this limit.
    let limit = (wait_for_measurement(&mut node, 1e9)? * 1.4).round();
    wait_for_measurement(&mut node, limit)?;
    request_shards(&node, "4")?;
    node.wait_for_some("the splits are complete", |node| {
        has_shards(node, 4).map(Some)
    })?;
    let used = wait_for_measurement(&mut node, limit + 1.0)?;
    ensure!(used <= limit, "{used} of {limit} bytes");
    ensure!(scrape_node_metric_value(&node, "isobar_retention_size_deletions_total")? == 0.0);
    verify_history(&history, &node, &expected)?;
    Ok(())
}

#[test]
fn metadata_limit_is_shared_by_the_unequal_ranges_of_the_shards() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Deployment::single_node(dir.path(), &Value::Null)?;
    node.write_config("tenancy: {limits: {max_series: 10000, max_metadata: 1000}}")?;
    node.start(&["a"])?;
    request_shards(node.node(), "3")?;
    wait_for_shards(&mut node, 3)?;

    // The shard with half of the keys gets more than a third of the limit.
    let now = SystemClock::new().now_ms();
    let series = Vec::from_iter((0..850).map(|number| {
        let series = Series::from_labels(&[("__name__", &format!("metric_{number}"))]);
        Series {
            metadata: Some((model::MetricKind::Gauge, "Help.".to_owned(), String::new())),
            ..series.with_float(now, 1.0)
        }
    }));
    remote_write_series_to_node(node.node(), &series)?;
    let stored = node.node().get_api_data("/api/v1/metadata")?;
    ensure!(stored.as_object().map(|families| families.len()) == Some(850));
    Ok(())
}

#[test]
fn flag_auto_applies_only_to_a_new_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let read_setting = |name: &str, flag: &str| -> Result<String> {
        let node = Node::start(&dir.path().join(name), &[NO_CONFIG, ADMIN, flag])?;
        let settings = run_cluster_command(&node, &["settings"])?;
        node.stop()?;
        let line = settings.lines().find(|line| line.starts_with("shards"));
        Ok(line.context("the setting")?.to_owned())
    };
    ensure!(read_setting("new", "--cluster.shards=auto")?.ends_with("auto"));
    read_setting("existing", "--cluster.shards=1")?;
    ensure!(read_setting("existing", "--cluster.shards=auto")?.ends_with('1'));
    Ok(())
}

#[test]
fn split_that_a_node_fails_to_prepare_is_cancelled_and_repeated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, data) = (History::new(DAYS), dir.path().join("data"));
    let mut node = history.start_node_with_day_files(&data, &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let expected = read_history(&history, &node)?;
    // Directories take the names under which the child, shard 3, links the day files.
    let link_path = |name: String| data.join(format!("db/days/3{}", &name[1..]));
    let obstacles = Vec::from_iter(day_file_names(&data).into_iter().map(link_path));
    obstacles.iter().try_for_each(std::fs::create_dir_all)?;

    request_shards(&node, "3")?;
    node.wait_for_some("the status has the failure", |node| {
        Ok((describe_splits(node)?.contains("failed to copy a shard")).then_some(()))
    })?;
    node.wait_for_log("cancelled a shard split")?;

    obstacles.iter().try_for_each(std::fs::remove_dir)?;
    node.wait_for_some("the split is complete", |node| {
        has_shards(node, 3).map(Some)
    })?;
    verify_history(&history, &node, &expected)
}
