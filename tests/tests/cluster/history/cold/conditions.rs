//! Tests queries while the bucket throttles, stalls or is distant, and what they download.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testkit::bucket::{Conditions, MockBucket};
use tests::cluster::run_cluster_command;

use super::deployment::*;
use super::mock::{day_objects_in, s3_config};
use crate::history::backup::ensure_error_message_contains;
use crate::history::support::*;

fn sum_over_days(history: &History, (first, days): (i64, i64), factor: usize) -> String {
    let time = (history.start + (first + days) * DAY_MS) / 1000 - 1;
    format!(
        "/api/v1/query?nocache=1&time={time}&query={factor}*sum_over_time(temperature%5B{}s%5D)",
        days * 86_400 - 1
    )
}

#[test]
fn queries_outlast_throttling_and_stalls_and_a_lost_object_fails_only_its_readers() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), MockBucket::start()?);
    let mut node = Deployment::single_node(dir.path(), &s3_config(&bucket))?;
    let expected = node.start_with_cold_history(&history)?;

    for (throttle_every, stall_every) in [(Some(4), None), (None, Some(4))] {
        bucket.set_conditions(Conditions {
            throttle_every,
            stall_every,
            ..Conditions::default()
        });
        bucket.take_requests();
        node.verify_results_from_bucket(&history, &expected)?;
        ensure!(
            bucket
                .take_day_file_requests()
                .iter()
                .any(|it| it.was_hindered)
        );
    }

    bucket.set_conditions(Conditions::default());
    let mut keys = day_objects_in(&bucket).into_keys();
    let lost = keys.find(|key| key.contains(&history.date(0)));
    bucket.delete_below(&lost.context("an object")?)?;
    node.restart()?;
    let query = |days| node.node().http_get(&sum_over_days(&history, days, 1));
    let (status, body) = query((0, 1))?;
    ensure!(status == 503 && body.contains("is missing"), "{body}");
    ensure!(query((1, 2))?.0 == 200);
    Ok(())
}

#[test]
fn panels_share_their_downloads_and_label_requests_need_none() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), MockBucket::start()?);
    let mut node = Deployment::single_node(dir.path(), &s3_config(&bucket))?;
    node.start_with_cold_history(&history)?;
    bucket.set_conditions(Conditions {
        delay: Duration::from_millis(300),
        ..Conditions::default()
    });

    let mut downloads = Vec::new();
    for panels in [1, 6] {
        node.restart()?;
        bucket.take_requests();
        let start = history.start / 1000;
        let range = format!("start={}&end={}", start + 1000, start + 100_000);
        for request in [
            "labels?",
            "label/instance/values?",
            "label/__name__/values?match[]=%7Bjob=%22history%22%7D",
            "series?match[]=temperature",
        ] {
            let path = format!("/api/v1/{request}&{range}");
            let found = node.node().get_api_data(&path)?;
            ensure!(found.get(2).is_some(), "{path}: {found}");
        }
        ensure!(bucket.take_day_file_requests().is_empty());

        let (node, history) = (node.node(), &history);
        std::thread::scope(|scope| {
            let query = |panel| node.get_api_data(&sum_over_days(history, (0, DAYS), panel));
            let queries = Vec::from_iter((0..panels).map(|it| scope.spawn(move || query(it))));
            (queries.into_iter()).try_for_each(|it| it.join().ok().context("a panic")?.map(drop))
        })?;
        let requests = bucket.take_day_file_requests();
        downloads.push(requests.iter().map(|it| it.response_bytes).sum::<usize>());
    }
    ensure!(
        downloads[0] > 0 && downloads[1] == downloads[0],
        "{downloads:?}"
    );

    node.configure(&format!(
        "{}, tenancy: {{limits: {{max_query_cold_bytes: 1KiB}}}}",
        cold_section(ON)
    ))?;
    node.restart()?;
    let (status, body) = (node.node()).http_get(&sum_over_days(&history, (0, DAYS), 1))?;
    ensure!(
        status == 422 && body.contains("max_query_cold_bytes"),
        "{body}"
    );
    Ok(())
}

#[test]
fn wrong_credentials_show_before_any_day_is_due() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let bucket = MockBucket::start()?;
    bucket.set_conditions(Conditions {
        credential: Some("Credential=key/"),
        ..Conditions::default()
    });
    let mut node = Deployment::single_node(dir.path(), &s3_config(&bucket))?;
    node.start(&["a"])?;
    node.configure_cold_storage("after: 35d")?;
    node.wait_until("the status has the error", |node| {
        let status = run_cluster_command(node, &["status"])?;
        Ok(status.contains("InvalidAccessKeyId") && has_problem(node, "bucket")?)
    })?;
    let verified = node.run_tsdb(&["cold", "verify", &node.bucket_flag()]);
    ensure_error_message_contains(verified, "InvalidAccessKeyId")?;

    node.set_bucket(&bucket.objstore_config())?;
    node.wait_until("the new credentials work", |node| {
        Ok(bucket.object_sizes().len() == 1 && !has_problem(node, "bucket")?)
    })
}
