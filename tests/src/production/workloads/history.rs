//! Sealed days under the default retention and under retention rules. They are most of the data in every shard.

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
use crate::production::wait::{now_ms, wait_for};
use crate::production::{Plan, SHARDS, ZONES};
use crate::random_query::Random;
use crate::remote_write::Series;
use crate::tls::User;

/// The series that are kept for two years.
pub(crate) const ARCHIVE_SELECTOR: &str = "{__name__=~'archive_.*'}";

const DAY_MS: i64 = 86_400_000;
/// The age of each day with its metric. The default retention is 15 days.
const DAYS: [(i64, &str); 4] =
    [(300, "archive_bytes"), (10, "history_bytes"), (3, "history_bytes"), (2, "history_bytes")];
const SAMPLES_PER_DAY: i64 = 5_760;
/// The minimum size of a day file with history. Day files with only the samples of other workloads
/// are smaller.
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
        // The history must outweigh the data that a long run adds, or the size limit would have
        // room for a lost zone.
        let series_per_shard = if plan.duration.is_zero() { 6 } else { 24 };
        Self { random: Random::new(plan.seed), series_per_shard, days: Vec::new() }
    }

    fn write_day(&mut self, api: &Api, metric: &'static str, start_ms: i64) -> Result<()> {
        let mut day = Day { metric, end_ms: start_ms + DAY_MS - 1, sums: BTreeMap::new() };
        let map = ShardMap::initial(SHARDS);
        let series_of = |instance: &str| {
            Series::from_labels(&[("__name__", metric), ("instance", instance), ("job", "history")])
        };

        for shard in map.all_shards() {
            let instances = (0..10_000).map(|number| format!("host-{number}")).filter(|instance| {
                map.route(placement_key(&TenantId::anonymous(), &series_of(instance).labels), 0) == shard
            });

            let mut batch = Vec::new();
            for instance in instances.take(self.series_per_shard) {
                let mut series = series_of(&instance);
                for step in 0..SAMPLES_PER_DAY {
                    // The values are incompressible, and small enough for exact sums.
                    let value = self.random.below(1 << 40) as f64;
                    series = series.with_float(start_ms + step * DAY_MS / SAMPLES_PER_DAY, value);
                }
                day.sums.insert(instance, series.samples.iter().map(|(_, value, _)| value).sum());
                batch.push(series);
            }
            // Until the retention rules are in force, the oldest day is rejected.
            wait_for("the history is accepted", || api.write(&batch))?;
        }
        self.days.push(day);
        Ok(())
    }
}

impl Workload for History {
    fn configure(&self, config: &mut Config) -> Result<()> {
        config.add(json!({"isobar": {"retention": [
            {"match": ARCHIVE_SELECTOR, "time": "2y"},
            {"tenant": "shop", "time": "30d"},
        ]}}));
        Ok(())
    }

    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        let today = now_ms() / DAY_MS;
        for (age, metric) in DAYS {
            self.write_day(&Api::for_node(cluster, 0), metric, (today - age) * DAY_MS)?;
        }
        Ok(())
    }

    fn check(&self, api: &Api, _as_of_ms: i64) -> Result<()> {
        for Day { metric, end_ms, sums } in &self.days {
            let date = model::time::format_rfc3339(*end_ms);
            let stored = api.query(&format!("sum_over_time({metric}[1d])"), *end_ms)?;
            ensure!(
                stored.len() == sums.len(),
                "I1 lost history: {metric} has {} of {} series on the day before {date}",
                stored.len(),
                sums.len()
            );

            for series in stored {
                let expected = series.labels["instance"].as_str().and_then(|instance| sums.get(instance));
                ensure!(
                    series.samples.first().map(|(_, sum)| sum) == expected,
                    "I1 lost history: {metric} has {series:?} instead of {expected:?} on the day before {date}"
                );
            }
        }
        Ok(())
    }

    fn finish(&mut self, api: &Api) -> Result<String> {
        let sample =
            Series::from_labels(&[("__name__", "backfilled")]).with_float(now_ms() - 20 * DAY_MS, 1.0);
        let request = Request::remote_write(&[sample])?;
        api.with_user(User::Shop).send(&request)?;
        let (status, body) = api.exchange(&request)?;
        ensure!(status == 400, "the retention rule of one tenant applies to another: {status} {body}");

        let series_days: usize = self.days.iter().map(|day| day.sums.len()).sum();
        Ok(format!("history: {} samples in sealed days", series_days as i64 * SAMPLES_PER_DAY))
    }
}

/// The day files with this history in a data directory.
pub(crate) fn day_files(data: &Path) -> Result<Vec<PathBuf>> {
    let files = list_files(&data.join("db/days"), "day")?;
    Ok(files.into_iter().filter(|(_, bytes)| *bytes >= MIN_FILE_BYTES).map(|(path, _)| path).collect())
}

/// Requires one file for each day and replica.
pub(crate) fn check_sealed(cluster: &Cluster) -> Result<()> {
    let mut files = 0;
    for node in 0..cluster.len() {
        files += day_files(&cluster.data_dir(node))?.len();
    }
    let expected = DAYS.len() * SHARDS as usize * ZONES;
    ensure!(files == expected, "there are {files} day files instead of {expected}");
    Ok(())
}
