//! Tests the limits of tenants that depend on time, on three nodes.

use std::ops::Range;

use anyhow::{Result, ensure};

use super::super::cluster::now;
use super::super::harness::{Harness, simulate};
use super::super::{HOUR, MINUTE, SECOND, START};
use super::{FOUNDERS, founders_without};

fn start_with_limits(sim: &mut Harness, limits: &str) -> Result<()> {
    let config = format!("isobar: {{tenancy: {{enabled: true, limits: {{{limits}}}}}}}");
    std::fs::write("prometheus.yml", config)?;
    sim.start_cluster(&FOUNDERS, &["--config.file=prometheus.yml"])
}

fn write(sim: &mut Harness, node: &str, ids: Range<u32>) -> Result<(u16, String)> {
    let series = ids.map(|id| (format!("m{{id='{id}'}}"), 1.0));
    sim.write(node, Some("shop"), series)
}

/// Writes a sample of each series, with retries. Fails unless the response contains `expected`,
/// which is empty if all must be stored.
fn expect_write(sim: &mut Harness, node: &str, ids: Range<u32>, expected: &str) -> Result<()> {
    let text = sim.wait_for("the write is handled", 30 * SECOND, |it| {
        let (status, text) = write(it, node, ids.clone())?;
        ensure!(status < 500, "{status} {text}");
        Ok(text)
    })?;
    let is_expected = text.contains(expected) && text.is_empty() == expected.is_empty();
    ensure!(is_expected, "writing {ids:?}: {text:?}");
    Ok(())
}

#[test]
fn the_daily_limit_is_tracked_apart_from_the_meta_leader_and_outlasts_that_node_until_midnight() {
    const USAGE: &str =
        r#"isobar_tenant_limit_usage{tenant="shop",limit="max_new_series_per_day",scope=""}"#;
    simulate(|sim| {
        let midnight = START + 23 * HOUR;
        sim.run_for(midnight - 2 * MINUTE - now());
        let limits = "max_new_series_per_day: 1000, max_samples_per_second: 100000";
        start_with_limits(sim, limits)?;
        expect_write(sim, "a", 0..900, "")?;
        // So few are not saved at once.
        expect_write(sim, "a", 900..902, "")?;

        let tracker = sim.wait_for("a follower tracks the tenant", 30 * SECOND, |it| {
            let tracker = it.find_node(&FOUNDERS, USAGE, 902.0)?;
            let members = it.members(tracker)?;
            ensure!((members.iter()).any(|it| it["metaLeader"] == true && it["name"] != tracker));
            Ok(tracker)
        })?;
        sim.stop(tracker)?;
        let node = founders_without(tracker)[0];
        expect_write(sim, node, 902..1100, "(100 series_limit), 98 were")?;

        ensure!(now() < midnight - 5 * SECOND);
        sim.run_for(midnight - 5 * SECOND - now());
        expect_write(sim, node, 2000..2010, "(10 series_limit)")?;
        sim.run_for(10 * SECOND);
        expect_write(sim, node, 2000..3100, "(100 series_limit), 1000 were")
    });
}

#[test]
fn the_rate_limit_holds_for_the_sum_of_all_nodes() {
    simulate(|sim| {
        start_with_limits(sim, "max_samples_per_second: 100")?;
        let (end, mut accepted) = (now() + MINUTE, 0);
        // Each node alone is offered more than the limit.
        while now() < end {
            for node in FOUNDERS {
                match write(sim, node, 0..100)? {
                    (204, _) => accepted += 100,
                    (503, text) if text.contains("max_samples_per_second of 100") => {}
                    other => anyhow::bail!("{other:?}"),
                }
            }
            sim.run_for(SECOND / 4);
        }
        // A minute at the limit and a burst of 10 s are 7,000 samples.
        ensure!((6300..=7700).contains(&accepted), "{accepted} samples");
        Ok(())
    });
}
