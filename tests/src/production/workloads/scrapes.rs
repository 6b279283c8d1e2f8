//! A workload of scrape targets that the nodes share. All targets must keep being scraped, and each
//! stored sample must come from one scrape of its own target.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;

use super::Workload;
use crate::production::client::Api;
use crate::production::config::Config;
use crate::production::wait::now_ms;
use crate::scrape_targets::{METRIC, Stubs};

const TARGETS: usize = 6;
const INTERVAL_MS: i64 = 2_000;

pub(super) struct Scrapes {
    stubs: Stubs,
    /// The time of each verification so far, and the number of scraped samples that were stored by
    /// then.
    checkpoints: Vec<(i64, usize)>,
}

impl Scrapes {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            stubs: Stubs::start()?,
            checkpoints: Vec::new(),
        })
    }
}

/// Returns a scrape job for the stub targets, each of which has its metrics path as `instance`
/// label.
pub(crate) fn scrape_job_for_stub_targets(stubs: &Stubs, targets: usize) -> Value {
    let groups: Vec<Value> = (0..targets)
        .map(|number| format!("/{number}"))
        .map(|path| json!({"targets": [stubs.address], "labels": {"__metrics_path__": path, "instance": path}}))
        .collect();
    json!({"job_name": "stubs", "scrape_interval": format!("{INTERVAL_MS}ms"), "static_configs": groups})
}

impl Workload for Scrapes {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        config.merge_config_fragment(
            json!({"scrape_configs": [scrape_job_for_stub_targets(&self.stubs, TARGETS)]}),
        );
        Ok(())
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let since_ms = self.checkpoints.last().map_or(0, |(time, _)| *time);
        eventually("every target is scraped again", || {
            let fresh = api.instant_query(
                &format!("timestamp({METRIC}) * 1000 > {since_ms}"),
                now_ms(),
            )?;
            ensure!(
                fresh.len() == TARGETS,
                "I21: only these have new samples: {fresh:?}"
            );
            Ok(())
        })?;

        let count = api.query_value(&format!("sum(count_over_time({METRIC}[1d]))"), now_ms())?;
        self.checkpoints
            .push((now_ms(), count.unwrap_or_default() as usize));
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let stored = api.instant_query(&format!("{METRIC}[1d]"), as_of_ms)?;
        let scrapes = self.stubs.recorded_scrapes();
        for series in &stored {
            let target = &series.labels["instance"];
            for (time, number) in &series.samples {
                let is_served = scrapes
                    .get(*number as usize)
                    .is_some_and(|scrape| *target == scrape.path);
                ensure!(
                    is_served,
                    "I3 phantom: target {target} has {number} at {time}"
                );
            }
            for pair in series.samples.windows(2) {
                ensure!(
                    pair[0].1 != pair[1].1,
                    "I21 doubled: target {target} has {pair:?}"
                );
            }
            // A delayed scrape can be close to the next one, but three scrapes never fall within
            // one scrape interval.
            for triple in series.samples.windows(3) {
                ensure!(
                    triple[2].0 - triple[0].0 >= INTERVAL_MS,
                    "I21 doubled: target {target} has {triple:?}"
                );
            }
        }

        let count: usize = stored.iter().map(|series| series.samples.len()).sum();
        for (time, earlier) in self
            .checkpoints
            .iter()
            .filter(|(time, _)| *time <= as_of_ms)
        {
            ensure!(
                count >= *earlier,
                "I6 shrunk: {count} scrapes are stored, after {earlier} at {time}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        self.wait_for_progress(api)?;
        Ok(format!(
            "scrapes: {} stored",
            self.checkpoints.last().map_or(0, |(_, count)| *count)
        ))
    }
}
