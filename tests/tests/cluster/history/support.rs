//! Several days of test samples, and queries whose results must not depend on how the samples are
//! stored.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

pub(crate) const NO_CONFIG: &str = "--config.file=/dev/null";
pub(crate) const ADMIN: &str = "--web.enable-admin-api";
pub(crate) const TWO_SHARDS: &str = "--cluster.shards=2";
/// Much longer than the gap between two writes of a [`History`], so that no day is sealed halfway.
pub(crate) const QUICK_SEALING: &str = "--storage.seal-delay=3s";
pub(crate) const QUICK_MAINTENANCE: &str = "--storage.maintenance-interval=1s";
pub(crate) const DAY_MS: i64 = 86_400_000;

/// Range queries, each with its step in seconds.
const QUERIES: [(&str, i64); 12] = [
    ("rate(requests_total[5m])", 3607),
    ("rate(requests_total[1d1m])", 86_400),
    ("increase(requests_total[30d])", 100_000),
    ("increase(requests_total[2d] offset 7h)", 43_201),
    ("sum(increase(requests_total[3d] @ end()))", 3600),
    ("delta(temperature[2d])", 200_000),
    ("resets(requests_total[2d])", 50_000),
    ("temperature", 1801),
    ("timestamp(temperature offset -3m)", 40_000),
    ("max_over_time(rate(requests_total[3m])[1d:47m])", 86_400),
    ("sum_over_time(temperature[1d])", 86_400),
    ("histogram_count(increase(latency[1d]))", 90_000),
];

/// Several whole days of test samples that ended at least a day ago.
pub(crate) struct History {
    pub(crate) start: i64,
    days: i64,
}

impl History {
    pub(crate) fn new(days: i64) -> Self {
        Self {
            start: (SystemClock::new().now_ms() / DAY_MS - 1 - days) * DAY_MS,
            days,
        }
    }

    /// Returns the date of the `nth` day, such as `2026-01-31`.
    pub(crate) fn date(&self, nth: i64) -> String {
        model::time::format_rfc3339(self.start + nth * DAY_MS)[..10].to_owned()
    }

    /// Writes one sample per minute for six targets, with resets, gaps, staleness markers,
    /// histograms and out-of-order samples. It ends with some recent samples.
    pub(crate) fn write_samples(&self, node: &Node) -> Result<()> {
        for target in 0..6 {
            let new_series = |name| {
                Series::from_labels(&[
                    ("__name__", name),
                    ("job", "history"),
                    ("instance", &format!("host-{target}")),
                ])
            };
            let mut counter = new_series("requests_total");
            let mut gauge = new_series("temperature");
            let mut latency = new_series("latency");
            let rows = self.days * 1440;
            let now = SystemClock::new().now_ms();

            for row in 0..rows + 100 {
                let time = if row < rows {
                    self.start + row * 60_000 + row * target % 4
                } else {
                    now - 200 + row - rows
                };
                let since_reset = (row % (1000 + target * target * 1500)) as f64;
                if target != 2 || row % 2000 != 960 {
                    counter =
                        counter.with_float(time, since_reset * 1.3 + (row * row % 7) as f64 / 10.0);
                }
                gauge = gauge.with_float(
                    time,
                    if row % 3000 == 2999 {
                        model::stale_nan()
                    } else {
                        (row as f64 / 99.0).sin()
                    },
                );
                if row % 100 == 50 {
                    let histogram = model::Histogram {
                        count: since_reset,
                        zero_count: since_reset,
                        ..Default::default()
                    };
                    latency = latency.with_histogram(time, histogram);
                }
            }

            remote_write_series_to_node(node, &[counter, gauge, latency])?;
            remote_write_series_to_node(
                node,
                &[new_series("temperature").with_float(self.start + DAY_MS / 2 + 777, 40.0)],
            )?;
        }
        Ok(())
    }

    /// Starts a node, writes the history and waits until it is sealed into day files. `flags` must
    /// select two shards.
    pub(crate) fn start_node_with_day_files(&self, data: &Path, flags: &[&str]) -> Result<Node> {
        let mut node = Node::start(data, &[flags, &[QUICK_SEALING, QUICK_MAINTENANCE]].concat())?;
        self.write_samples(&node)?;
        wait_for_day_file_count(&mut node, data, 2 * self.days as usize)?;
        Ok(node)
    }

    /// Deletes the samples of one target in the `nth` ten-minute interval of the first day.
    pub(crate) fn delete_ten_minutes_of_samples(&self, node: &Node, nth: i64) -> Result<()> {
        let start = self.start / 1000 + nth * 600;
        let selector = percent_encode("{instance='host-1'}");
        post_json(
            node,
            &format!(
                "/api/v1/admin/tsdb/delete_series?match[]={selector}&start={start}&end={}",
                start + 599
            ),
            "",
        )
        .map(drop)
    }

    pub(crate) fn run_range_queries(&self, node: &Node) -> Result<Vec<Value>> {
        let range = format!(
            "start={}&end={}",
            self.start / 1000 + 17,
            (self.start + self.days * DAY_MS) / 1000
        );
        let result = |(query, step): &(&str, i64)| {
            let result = node.get_api_data(&format!(
                "/api/v1/query_range?nocache=1&query={}&step={step}&{range}",
                percent_encode(query)
            ))?["result"]
                .take();
            ensure!(result.get(0).is_some(), "{query} has no result");
            Ok(result)
        };
        QUERIES.iter().map(result).collect()
    }

    pub(crate) fn verify_query_results_unchanged(
        &self,
        node: &Node,
        expected: &[Value],
    ) -> Result<()> {
        for ((found, expected), (query, _)) in self
            .run_range_queries(node)?
            .iter()
            .zip(expected)
            .zip(QUERIES)
        {
            ensure!(found == expected, "{query}: {expected} became {found}");
        }
        Ok(())
    }
}

pub(crate) fn remote_write_series_to_node(node: &Node, series: &[Series]) -> Result<()> {
    let response = send_write_request(
        &mut node.client(),
        Version::V2,
        None,
        &encode_remote_write_v2(series),
    )?;
    ensure!(
        response.status == 204,
        "{} {}",
        response.status,
        response.text
    );
    Ok(())
}

pub(crate) fn post_json(node: &Node, path: &str, body: &str) -> Result<String> {
    let (status, response) = node.client().fetch_status_and_body(
        "POST",
        path,
        &[("Content-Type", "application/json")],
        body.as_bytes(),
    )?;
    let response = String::from_utf8(response)?;
    ensure!(status < 300, "{path}: {status} {response}");
    Ok(response)
}

pub(crate) fn scrape_node_metric_value(node: &Node, series: &str) -> Result<f64> {
    let (_, text) = node.http_get("/metrics")?;
    Ok(text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))
        .context(series.to_owned())?
        .parse()?)
}

/// Returns the sorted names of the day files in the data directory.
pub(crate) fn day_file_names(data: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(data.join("db/days"))
        .into_iter()
        .flatten()
        .flatten();
    let mut names: Vec<_> = entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    names.retain(|name| name.ends_with(".day"));
    names.sort();
    names
}

pub(crate) fn data_format_of_dir(data: &Path) -> Result<u32> {
    let text = std::fs::read_to_string(data.join("NODE"))?;
    let format = text.split_whitespace().nth(1);
    Ok(format.context("a format")?.parse()?)
}

/// Waits until the node has exactly `files` day files and uses all of them.
pub(crate) fn wait_for_day_file_count(node: &mut Node, data: &Path, files: usize) -> Result<()> {
    node.wait_for_some("the days are sealed", |node| {
        let names = day_file_names(data);
        let sizes = names
            .iter()
            .map(|name| Ok(std::fs::metadata(data.join("db/days").join(name))?.len() as f64));
        ensure!(names.len() == files, "{names:?}");
        Ok((sizes.sum::<Result<f64>>()?
            == scrape_node_metric_value(node, "isobar_storage_day_file_bytes")?)
        .then_some(()))
    })
}

pub(crate) fn wait_for_ui_banner(node: &mut Node, text: &str) -> Result<()> {
    node.wait_for_some(text, |node| {
        Ok(node
            .http_get("/api/v1/notifications")?
            .1
            .contains(text)
            .then_some(()))
    })
}
