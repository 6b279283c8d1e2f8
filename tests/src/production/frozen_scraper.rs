//! A scrape node that is frozen while another takes over its targets. When it resumes, it scrapes them
//! once more, and every shard must reject those scrapes.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use testkit::eventually;
use testkit::node::Node;

use super::Production;
use super::client::Api;
use super::config::merge_json;
use super::wait::now_ms;
use super::workloads::scrapes::scrape_job_for_stub_targets;
use crate::scrape_targets::Stubs;

/// Enough for the frozen node to have targets in nearly every shard.
const TARGETS: usize = 48;
const METRIC: &str = "frozen_scraper_scrape";
/// The least time between the assignment of a target to a node and its first scrape there.
const HANDOVER_DELAY_MS: i64 = 500;

pub(super) struct FrozenScraper {
    stubs: Stubs,
    frozen: Node,
    successor: Node,
    /// The time by which the successor had scraped all targets.
    taken_over_ms: i64,
}

fn count_scraped_targets(stubs: &Stubs, node: &Node, since_ms: i64) -> usize {
    let mut scrapes = stubs.recorded_scrapes();
    scrapes.retain(|scrape| scrape.pid == node.pid() && scrape.at_ms > since_ms);
    BTreeSet::from_iter(scrapes.into_iter().map(|scrape| scrape.path)).len()
}

impl FrozenScraper {
    /// Adds two scrape nodes with a job of their own, and freezes one.
    pub(super) fn start(production: &Production) -> Result<Self> {
        let stubs = Stubs::start()?;
        let mut job = scrape_job_for_stub_targets(&stubs, TARGETS);
        merge_json(
            &mut job,
            json!({
                "job_name": "frozen",
                "http_headers": {"X-Process": {"files": ["/proc/self/stat"]}},
                "metric_relabel_configs": [{"target_label": "__name__", "replacement": METRIC}],
            }),
        );
        let config = json!({"scrape_configs": [job]});
        let config = production.config.write_file("scrapers.yml", &config)?;
        let successor = production.cluster.start_scrape_node("successor", &config)?;
        let frozen = production.cluster.start_scrape_node("frozen", &config)?;
        eventually("the second scrape node has targets", || {
            ensure!(count_scraped_targets(&stubs, &frozen, 0) >= TARGETS / 4);
            Ok(())
        })?;

        frozen.send_signal("STOP")?;
        // A scrape that was due before the handover may still arrive.
        let since_ms = now_ms() + 2 * HANDOVER_DELAY_MS;
        eventually("the frozen node's targets are taken over", || {
            ensure!(count_scraped_targets(&stubs, &successor, since_ms) == TARGETS);
            Ok(())
        })?;
        Ok(Self {
            stubs,
            frozen,
            successor,
            taken_over_ms: now_ms(),
        })
    }

    /// Resumes the node, removes both, and checks that none of its overdue scrapes was stored.
    pub(super) fn resume_and_verify(self, api: &Api) -> Result<()> {
        let (pid, without_targets) = (
            self.frozen.pid(),
            self.taken_over_ms..now_ms() + HANDOVER_DELAY_MS,
        );
        self.frozen.send_signal("CONT")?;
        eventually("an overdue scrape is rejected", || {
            let metrics = Api::new(&self.frozen.address);
            ensure!(metrics.scrape_node_metric_value("isobar_scrape_fenced_total")? > 0.0);
            Ok(())
        })?;
        // A node writes its pending scrapes before it stops.
        for node in [self.frozen, self.successor] {
            let (status, log) = node.stop()?;
            ensure!(status.success(), "{status}: {}", log.join("\n"));
        }

        let stored = api.instant_query(&format!("{METRIC}[1h]"), now_ms())?;
        ensure!(stored.len() == TARGETS, "{} are stored", stored.len());
        let scrapes = self.stubs.recorded_scrapes();
        let samples = stored.iter().flat_map(|series| &series.samples);
        for (time, number) in samples.filter(|(time, _)| without_targets.contains(time)) {
            let scrape = scrapes.get(*number as usize).context("I3 phantom")?;
            ensure!(
                scrape.pid != pid,
                "I21 doubled by a former scraper: target {} at {time}",
                scrape.path
            );
        }
        Ok(())
    }
}
