//! Tests three nodes on SeaweedFS, from switching cold storage on, through an outage of the bucket,
//! to switching it off.

use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::node::Node;
use tests::cluster::run_cluster_command;
use tests::remote_write::Series;

use super::deployment::*;
use super::objects::day_objects;
use crate::history::backup::ensure_error_message_contains;
use crate::history::s3::S3Server;
use crate::history::support::*;

/// The number of day files that are cold while the last day is local.
const OLDER_FILES: usize = FILES - 2;
const RULES: &str = "groups: [{name: g, interval: 1s, rules: [{record: doubled, expr: 2 * live}]}]";

struct Scenario {
    cluster: Deployment,
    s3: S3Server,
    history: History,
    expected: Vec<Value>,
}

#[test]
fn days_move_to_s3_outlast_an_outage_and_come_back_with_identical_results() -> Result<()> {
    let weed = tests::peer::seaweedfs_binary();
    if !testkit::has_test_prerequisites("peers", weed.clone().err()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let s3 = S3Server::spawn_with_relay(&weed.unwrap_or_default(), &dir.path().join("s3"))?;
    let bucket = serde_json::from_str(&s3.objstore_config("secret"))?;
    let mut cluster = Deployment::cluster(dir.path(), &bucket)?;
    let history = History::new(DAYS);
    cluster.start(&["a", "b", "c"])?;
    history.write_samples(cluster.node())?;
    let expected = history.run_range_queries(cluster.node())?;
    cluster.wait_until("the S3 server is ready", |_| {
        s3.create_bucket().map(|()| true)
    })?;

    let mut scenario = Scenario {
        cluster,
        s3,
        history,
        expected,
    };
    scenario.move_days()?;
    scenario.count_requests_of_queries()?;
    scenario.interrupt_bucket()?;
    scenario.switch_off()
}

impl Scenario {
    /// Returns the number of requests for day files since the nodes started.
    fn requests(&self) -> Result<i64> {
        let mut requests = 0.0;
        for node in self.cluster.nodes.values() {
            requests += cold_metric(node, "requests_total{operation=\"get\"}")?;
            requests += cold_metric(node, "requests_total{operation=\"put\"}")?;
        }
        Ok(requests as i64)
    }

    /// Returns the path of a query that reads the gauges of the `nth` day.
    fn day_query(&self, nth: i64) -> String {
        let time = (self.history.start + nth * DAY_MS) / 1000 + 80_000;
        format!("/api/v1/query?stats=all&query=sum_over_time(temperature%5B20h%5D)&time={time}")
    }

    fn move_days(&mut self) -> Result<()> {
        self.cluster.wait_until_sealed()?;
        ensure!(self.requests()? == 0);

        // The boundary is at noon of the last day, so that midnight does not move it.
        let after = SystemClock::new().now_ms() - self.history.start - 5 * DAY_MS / 2;
        (self.cluster)
            .configure_cold_storage(&format!("after: {}s, deletion_delay: 1s", after / 1000))?;
        self.cluster.wait_for_cold_files(OLDER_FILES)?;
        let objects = day_objects(self.s3.object_sizes()?);
        ensure!(objects.len() == OLDER_FILES, "{objects:?}");
        for node in self.cluster.nodes.values() {
            ensure!(cold_metric(node, "file_bytes")? == objects.values().sum::<u64>() as f64);
        }
        Ok(())
    }

    fn count_requests_of_queries(&mut self) -> Result<()> {
        self.cluster.restart()?;
        self.cluster.wait_for_cold_files(OLDER_FILES)?;
        ensure!(self.requests()? == 0, "requests at startup");

        let node = self.cluster.node();
        let start = self.history.start / 1000;
        let days = format!("start={}&end={}", start + 3600, start + 2 * 86_400 - 3600);
        let values = node.get_api_data(&format!("/api/v1/label/instance/values?{days}"))?;
        ensure!(values.as_array().map(Vec::len) == Some(6), "{values}");
        ensure!(self.requests()? == 0, "requests for label values");

        let statistics = |node: &Node, day| {
            let mut data = node.get_api_data(&self.day_query(day))?;
            ensure!(data["result"].get(0).is_some(), "{data}");
            anyhow::Ok(data["stats"]["isobar"]["coldStorage"].take())
        };
        ensure!(statistics(node, 2)?.is_null() && self.requests()? == 0);
        let cold = statistics(node, 0)?;
        let requests = cold["requests"].as_i64().context("no statistics")?;
        ensure!(requests == self.requests()?, "{cold}");
        ensure!(requests <= 4, "two for each shard at most: {cold}");
        let mut bytes = 0.0;
        for node in self.cluster.nodes.values() {
            bytes += cold_metric(node, "transferred_bytes_total{operation=\"get\"}")?;
        }
        ensure!(cold["bytes"].as_f64() == Some(bytes), "{cold}: {bytes}");

        self.cluster.verify_results(&self.history, &self.expected)?;
        let before = self.requests()?;
        self.cluster.verify_results(&self.history, &self.expected)?;
        ensure!(self.requests()? == before, "requests for cached queries");
        Ok(())
    }

    fn interrupt_bucket(&mut self) -> Result<()> {
        let local_query = self.day_query(2);
        let local_result = self.cluster.node().get_api_data(&local_query)?["result"].take();
        self.cluster.stop()?;
        self.s3.requests_left.store(0, Ordering::SeqCst);
        self.cluster.write_rules(RULES)?;
        self.cluster.configure_cold_storage(ON)?;
        self.cluster.start(&["a", "b", "c"])?;

        let node = self.cluster.node();
        let limit = ["settings", "retention-size=10KB", "retention-delay=0s"];
        run_cluster_command(node, &limit)?;
        let (status, body) = node.http_get(&self.day_query(0))?;
        ensure!(
            status == 503 && body.contains(&self.history.date(0)),
            "{status} {body}"
        );
        let live = Series::from_labels(&[("__name__", "live")]);
        remote_write_series_to_node(node, &[live.with_float(SystemClock::new().now_ms(), 21.0)])?;
        self.cluster.wait_until("rules are evaluated", |node| {
            Ok(node.query_value("doubled", None)? == Some(42.0))
        })?;
        (self.cluster).wait_on_all_nodes("the size limit is exceeded", |node| {
            has_problem(node, "space")
        })?;
        for node in self.cluster.nodes.values() {
            ensure!(node.get_api_data(&local_query)?["result"] == local_result);
            ensure!(cold_metric(node, "files")? == OLDER_FILES as f64);
            ensure!(
                scrape_node_metric_value(node, "isobar_retention_size_deletions_total")? == 0.0
            );
        }

        self.s3.requests_left.store(i64::MAX, Ordering::SeqCst);
        self.cluster.wait_for_cold_files(FILES)?;
        (self.cluster).wait_on_all_nodes("the outage has ended", |node| {
            Ok(!has_problem(node, "bucket")?)
        })?;
        self.cluster.verify_results(&self.history, &self.expected)
    }

    fn switch_off(&mut self) -> Result<()> {
        ensure_error_message_contains(self.cluster.configure(""), "cannot be removed")?;
        run_cluster_command(self.cluster.node(), &["settings", "retention-size=1GB"])?;
        self.cluster.configure_cold_storage(OFF)?;
        self.cluster.wait_for_cold_files(0)?;
        self.cluster.wait_until("only the marker is left", |_| {
            let objects = self.s3.object_sizes()?;
            Ok(objects.len() == 1 && objects.keys().all(|key| key.ends_with("/marker")))
        })?;
        self.cluster.configure("")?;
        self.cluster.verify_results(&self.history, &self.expected)
    }
}
