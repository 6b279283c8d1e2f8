//! An OpenMetrics target that gains a counter with a `_created` line at each progress check. Each
//! counter must begin with exactly one zero, however often the target and the shard's leader move.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use serde_json::json;
use testkit::eventually;
use testkit::mock_http::{BackgroundServer, TestResponse, http_200_response};

use super::Workload;
use crate::production::client::Api;
use crate::production::config::Config;
use crate::production::wait::now_ms;

const FAMILY: &str = "first_errors";
/// The age of a counter when it appears. Its start must precede the timestamp of the first scrape
/// that sees it, even if that scrape is delayed.
const INITIAL_AGE_SECONDS: i64 = 120;

pub(super) struct StartZeros {
    address: String,
    /// The start timestamp of each counter, in Unix seconds. Its index is its label `counter`.
    start_seconds: Arc<Mutex<Vec<i64>>>,
    /// The time of each progress check, and the number of counters that were stored by then.
    checkpoints: Vec<(i64, usize)>,
}

impl StartZeros {
    pub(super) fn new() -> Result<Self> {
        let start_seconds: Arc<Mutex<Vec<i64>>> = Arc::default();
        let shared = Arc::clone(&start_seconds);
        // No node considers this address its own, so any of them may get the target.
        let server =
            BackgroundServer::start_on_other_host(move |_| Ok(expose_counters(&shared.lock())))?;
        Ok(Self {
            address: server.address,
            start_seconds,
            checkpoints: Vec::new(),
        })
    }

    fn wait_until_all_counters_are_stored(&mut self, api: &Api) -> Result<usize> {
        let expected = self.start_seconds.lock().len();
        eventually("every new counter is scraped", || {
            let query = format!("count(last_over_time({FAMILY}_total[1d]))");
            let stored = api.query_value(&query, now_ms())?.unwrap_or_default();
            ensure!(
                stored == expected as f64,
                "I21: {stored} of {expected} counters are stored"
            );
            Ok(())
        })?;
        self.checkpoints.push((now_ms(), expected));
        Ok(expected)
    }
}

fn expose_counters(start_seconds: &[i64]) -> TestResponse {
    let mut body = format!("# TYPE {FAMILY} counter\n");
    for (counter, start) in start_seconds.iter().enumerate() {
        let labels = format!("{{counter=\"{counter}\"}}");
        body += &format!("{FAMILY}_total{labels} 1\n{FAMILY}_created{labels} {start}\n");
    }
    body += "# EOF\n";
    http_200_response("application/openmetrics-text; version=1.0.0", body)
}

impl Workload for StartZeros {
    fn add_workload_config(&self, config: &mut Config) -> Result<()> {
        let targets = json!([{"targets": [self.address]}]);
        let job =
            json!({"job_name": "start-zeros", "scrape_interval": "2s", "static_configs": targets});
        config.merge_config_fragment(json!({"scrape_configs": [job]}));
        Ok(())
    }

    /// Only the next call waits for the new counter, so that its first scrape can meet a fault.
    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        self.wait_until_all_counters_are_stored(api)?;
        self.start_seconds
            .lock()
            .push(now_ms() / 1000 - INITIAL_AGE_SECONDS);
        Ok(())
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        let stored = api.instant_query(&format!("{FAMILY}_total[1d]"), now_ms())?;
        let required = self
            .checkpoints
            .iter()
            .rfind(|(time, _)| *time < as_of_ms)
            .map_or(0, |(_, count)| *count);
        ensure!(
            stored.len() >= required,
            "I1 lost: {} of {required} counters are stored",
            stored.len()
        );

        let start_seconds = self.start_seconds.lock();
        for series in &stored {
            let start = series.labels["counter"]
                .as_str()
                .and_then(|counter| start_seconds.get(counter.parse::<usize>().ok()?))
                .with_context(|| format!("I3 phantom: {series:?}"))?;
            let has_one_zero = series
                .samples
                .split_first()
                .is_some_and(|(first, scraped)| {
                    *first == (start * 1000, 0.0) && scraped.iter().all(|(_, value)| *value == 1.0)
                });
            ensure!(
                has_one_zero,
                "I27 zero: expected exactly one, at {start} s, in {series:?}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        let counters = self.wait_until_all_counters_are_stored(api)?;
        Ok(format!(
            "start timestamps: {counters} counters with one zero each"
        ))
    }
}
