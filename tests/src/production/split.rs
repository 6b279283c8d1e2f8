//! Two shard splits: one while a scrape node is frozen, and one that a crash interrupts.

use anyhow::{Result, ensure};
use testkit::eventually;

use super::client::{Api, json_array_items};
use super::frozen_scraper::FrozenScraper;
use super::wait::now_ms;
use super::{NODES, Production, SHARDS};

/// Splits two shards. The size limit stays in force, because a split must delete nothing.
pub(super) fn split_shards(production: &mut Production) -> Result<()> {
    let victim = production.random.below(NODES);
    let api = Api::for_node(&production.cluster, (victim + 1) % NODES);
    let count = || Ok::<_, anyhow::Error>(json_array_items(&api.cluster_status()?["shards"]).len());
    let before = count()?;
    if before >= 2 * SHARDS as usize {
        // A quarter of a shard might lack the history, which other checks expect in every shard.
        production.print_progress("every initial shard has been split");
        return Ok(());
    }

    let request =
        |count| api.post_without_body(&format!("/api/v1/cluster/settings?shards={count}"));
    let wait_until_complete = |wanted| {
        eventually("the split is complete", || {
            let status = api.cluster_status()?;
            let shards = json_array_items(&status["shards"]).len();
            ensure!(shards == wanted && status["splits"] == "", "{status}");
            Ok(())
        })
    };

    let scraper = FrozenScraper::start(production)?;
    request(before + 1)?;
    wait_until_complete(before + 1)?;
    scraper.resume_and_verify(&api)?;

    request(before + 2)?;
    eventually("the split is committed", || {
        ensure!(count()? == before + 2);
        Ok(())
    })?;
    production.cluster.kill_node(victim)?;
    production.verify_workload_data(&api, now_ms())?;
    production.cluster.restart_stopped_nodes()?;
    wait_until_complete(before + 2)
}
