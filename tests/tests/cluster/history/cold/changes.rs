//! Tests changes to cold days, by comparing a node with one that has no cold storage.

use std::path::Path;

use anyhow::{Result, ensure};
use tests::cluster::run_cluster_command;
use tests::remote_write::Series;

use super::deployment::*;
use super::objects::{Objects, day_objects_in_directory, directory_config};
use crate::history::backup::format_server_url_flag;
use crate::history::support::*;

fn temperature(instance: &str) -> Series {
    Series::from_labels(&[
        ("__name__", "temperature"),
        ("job", "history"),
        ("instance", instance),
    ])
}

/// Waits until each of `dates` has been rewritten since `before`, and its old object is deleted.
fn wait_for_rewrites(
    cold: &mut Deployment,
    bucket: &Path,
    before: &Objects,
    dates: &[String],
) -> Result<()> {
    cold.wait_until("the objects are replaced", |node| {
        let objects = day_objects_in_directory(bucket)?;
        let is_replaced = |date: &String| {
            (before.keys()).any(|key| key.contains(date) && !objects.contains_key(key))
        };
        ensure!(
            objects.len() == FILES && dates.iter().all(is_replaced),
            "{before:#?} became {objects:#?}"
        );
        Ok(cold_metric(node, "files")? == FILES as f64)
    })
}

#[test]
fn writes_deletions_imports_and_retention_rules_change_cold_days_like_local_ones() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let config = directory_config(&bucket);
    let mut cold = Deployment::single_node(&dir.path().join("cold"), &config)?;
    let mut plain = Deployment::single_node(&dir.path().join("plain"), &config)?;
    let mut expected = plain.start_with_history(&history)?;
    cold.start_with_cold_history(&history)?;
    cold.verify_results(&history, &expected)?;
    cold.restart()?;
    let dates = [0, 1, 2].map(|day| history.date(day));
    let mut verify_change = |cold: &Deployment, plain: &Deployment| {
        let results = history.run_range_queries(plain.node())?;
        ensure!(results != expected, "the queries do not see the change");
        expected.clone_from(&results);
        cold.verify_results(&history, &results).map(|()| results)
    };

    // A write is compared with the stored samples, although the cache is empty.
    let original = day_objects_in_directory(&bucket)?;
    let noon = history.start + DAY_MS + DAY_MS / 2;
    let outcomes = [&cold, &plain].map(|deployment| {
        [noon, noon + 1234].map(|time| {
            let series = [temperature("host-0").with_float(time, 55.5)];
            remote_write_series_to_node(deployment.node(), &series).map_err(|e| e.to_string())
        })
    });
    ensure!(
        outcomes[0] == outcomes[1] && outcomes[0][1].is_ok(),
        "{outcomes:?}"
    );
    verify_change(&cold, &plain)?;

    for deployment in [&cold, &plain] {
        history.delete_ten_minutes_of_samples(deployment.node(), 3)?;
    }
    let results = verify_change(&cold, &plain)?;
    cold.clean_tombstones()?;
    cold.verify_results(&history, &results)?;
    wait_for_rewrites(&mut cold, &bucket, &original, &dates[..1])?;
    let objects = day_objects_in_directory(&bucket)?;
    ensure!(
        (original.keys()).all(|key| !key.contains(&dates[2]) || objects.contains_key(key)),
        "an unchanged day keeps its objects"
    );

    let start = history.start + 2 * DAY_MS;
    let imported = (0..500).fold(temperature("imported"), |series, row| {
        series.with_float(start + row * 60_000, row as f64 / 7.0)
    });
    remote_write_series_to_node(plain.node(), &[imported])?;
    cold.run_tsdb(&[
        "import",
        &format_server_url_flag(cold.node()),
        "--match={instance='imported'}",
        &format!("--start={}", start / 1000),
        &format!("--end={}", (start + DAY_MS) / 1000 - 1),
        &format!("http://{}/api/v1/read", plain.node().address),
    ])?;
    let results = verify_change(&cold, &plain)?;
    wait_for_rewrites(&mut cold, &bucket, &original, &dates)?;
    cold.verify_results_from_bucket(&history, &results)?;

    let rewritten = day_objects_in_directory(&bucket)?;
    let rule = "retention: [{match: '{instance=\"host-5\"}', time: 1d}]";
    plain.configure(rule)?;
    cold.configure(&format!("{rule}, {}", cold_section(ON)))?;
    for deployment in [&mut cold, &mut plain] {
        run_cluster_command(deployment.node(), &["settings", "retention-delay=0s"])?;
        deployment.wait_until("the samples have expired", |node| {
            let end = (history.start + DAYS * DAY_MS - 1) as f64 / 1e3;
            let query = "absent_over_time(temperature{instance='host-5'}[3d])";
            Ok(node.query_value(query, Some(end))?.is_some())
        })?;
    }
    let results = verify_change(&cold, &plain)?;
    wait_for_rewrites(&mut cold, &bucket, &rewritten, &dates[..2])?;
    cold.verify_results_from_bucket(&history, &results)
}
