//! A test workload that writes samples of past days, under the default retention and under
//! retention rules. They end up in day files (one immutable file per day) and are most of the data
//! in every shard.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use model::TenantId;
use serde_json::json;
use topology::{ShardMap, placement_key};

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request};
use crate::production::config::Config;
use crate::production::size_limit::list_files;
use crate::production::wait::{now_ms, retry_until_ok};
use crate::production::{Plan, SHARDS, ZONES};
use crate::random_query::Random;
use crate::remote_write::Series;
use crate::tls::User;

/// The selector of the series that a retention rule keeps for two years.
pub(crate) const ARCHIVE_SELECTOR: &str = "{__name__=~'archive_.*'}";

const DAY_MS: i64 = 86_400_000;
/// The past days that are written, each as its age in days and its metric name. The default
/// retention is 15 days.
const DAYS: [(i64, &str); 4] = [
    (300, "archive_bytes"),
    (10, "history_bytes"),
    (3, "history_bytes"),
    (2, "history_bytes"),
];
const SAMPLES_PER_DAY: i64 = 5_760;
/// The minimum size in bytes of a day file that holds this workload's samples. Day files with only
/// the samples of other workloads are smaller.
const MIN_FILE_BYTES: u64 = 100_000;

struct Day {
    metric: &'static str,
    end_ms: i64,
    /// The sum of the samples of each instance.
    sums: BTreeMap<String, f64>,
}

pub(super) struct History {
    random: Random,
    series_per_shard: usize,
    days: Vec<Day>,
}

impl History {
    pub(super) fn new(plan: &Plan) -> Self {
        // The past days must hold more data than a long test run adds. Otherwise the size-based
        // retention limit would leave enough disk space for the replicas of a lost zone.
        let series_per_shard = if plan.duration.is_zero() { 6 } else { 24 };
        Self {
            random: Random::new(plan.seed),
            series_per_shard,
            days: Vec::new(),
        }
    }

    fn write_day_of_samples(
        &mut self,
        api: &Api,
        metric: &'static str,
        start_ms: i64,
    ) -> Result<()> {
        let mut day = Day {
            metric,
            end_ms: start_ms + DAY_MS - 1,
            sums: BTreeMap::new(),
        };
        let map = ShardMap::new_with_equal_key_ranges(SHARDS);
        let series_of = |instance: &str| {
            Series::from_labels(&[
                ("__name__", metric),
                ("instance", instance),
                ("job", "history"),
            ])
        };

        for shard in map.all_shards() {
            let instances = (0..10_000)
                .map(|number| format!("host-{number}"))
                .filter(|instance| {
                    map.route_sample(
                        placement_key(&TenantId::anonymous(), &series_of(instance).labels),
                        0,
                    ) == shard
                });

            let mut batch = Vec::new();
            for instance in instances.take(self.series_per_shard) {
                let mut series = series_of(&instance);
                for step in 0..SAMPLES_PER_DAY {
                    // Random sample values do not compress, and integers below 2^40 sum exactly as
                    // floats.
                    let value = self.random.next_random_below(1 << 40) as f64;
                    series = series.with_float(start_ms + step * DAY_MS / SAMPLES_PER_DAY, value);
                }
                day.sums.insert(
                    instance,
                    series.samples.iter().map(|(_, value, _)| value).sum(),
                );
                batch.push(series);
            }
            // Retry the write, because the samples of the oldest day are rejected until the
            // retention rules are in force.
            retry_until_ok("the history is accepted", || api.write_series(&batch))?;
        }
        self.days.push(day);
        Ok(())
    }
}

impl Workload for History {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        config.merge_config_fragment(json!({"isobar": {"retention": [
            {"match": ARCHIVE_SELECTOR, "time": "2y"},
            {"tenant": "shop", "time": "30d"},
        ]}}));
        Ok(())
    }

    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        let today = now_ms() / DAY_MS;
        for (age, metric) in DAYS {
            self.write_day_of_samples(&Api::for_node(cluster, 0), metric, (today - age) * DAY_MS)?;
        }
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, _as_of_ms: i64) -> Result<()> {
        for Day {
            metric,
            end_ms,
            sums,
        } in &self.days
        {
            let date = model::time::format_rfc3339(*end_ms);
            let stored = api.instant_query(&format!("sum_over_time({metric}[1d])"), *end_ms)?;
            ensure!(
                stored.len() == sums.len(),
                "I1 lost history: {metric} has {} of {} series on the day before {date}",
                stored.len(),
                sums.len()
            );

            for series in stored {
                let expected = series.labels["instance"]
                    .as_str()
                    .and_then(|instance| sums.get(instance));
                ensure!(
                    series.samples.first().map(|(_, sum)| sum) == expected,
                    "I1 lost history: {metric} has {series:?} instead of {expected:?} on the day before {date}"
                );
            }
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        let sample = Series::from_labels(&[("__name__", "backfilled")])
            .with_float(now_ms() - 20 * DAY_MS, 1.0);
        let request = Request::remote_write(&[sample])?;
        api.with_user(User::Shop).send_expecting_success(&request)?;
        let (status, body) = api.send_with_retries(&request)?;
        ensure!(
            status == 400,
            "the retention rule of one tenant applies to another: {status} {body}"
        );

        let series_days: usize = self.days.iter().map(|day| day.sums.len()).sum();
        Ok(format!(
            "history: {} samples in sealed days",
            series_days as i64 * SAMPLES_PER_DAY
        ))
    }
}

/// Returns the day files in a data directory that contain this workload's samples.
pub(crate) fn list_day_files_of_history_workload(data: &Path) -> Result<Vec<PathBuf>> {
    let files = list_files(&data.join("db/days"), "day")?;
    Ok(files
        .into_iter()
        .filter(|(_, bytes)| *bytes >= MIN_FILE_BYTES)
        .map(|(path, _)| path)
        .collect())
}

/// Checks that every replica has sealed each past day of this workload into one day file.
pub(crate) fn check_days_are_sealed(cluster: &Cluster) -> Result<()> {
    let mut files = 0;
    for node in 0..cluster.len() {
        files += list_day_files_of_history_workload(&cluster.data_dir(node))?.len();
    }
    let expected = DAYS.len() * SHARDS as usize * ZONES;
    ensure!(
        files == expected,
        "there are {files} day files instead of {expected}"
    );
    Ok(())
}
