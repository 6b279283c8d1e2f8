//! The rows about queries: their memory, their downloads, and a bucket in trouble.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::report::Report;
use model::time::format_rfc3339;
use serde_json::Value;
use testkit::bucket::Conditions;
use testkit::http::percent_encode;

use super::USUAL;
use super::history::{DAY_MS, History, LARGE_DAYS};
use super::node::{MEMORY_MIB, Node, WAIT, now};

const PANELS: usize = 12;
/// Covers the allocator's unused pages, and the buffers of connections.
const MAX_UNCOUNTED_MIB: f64 = 64.0;
const SLOW_LINK_BYTES_PER_SECOND: u64 = 50_000_000 / 8;

/// Returns a range query over the days from the age `oldest` on, with four steps a day.
pub(crate) fn range_query(history: &History, query: &str, oldest: i64) -> String {
    let (step, end) = (DAY_MS / 4000, history.end_ms / 1000);
    let start = history.start_of_day(oldest) / 1000 + step;
    let query = percent_encode(query);
    format!("/api/v1/query_range?nocache=1&query={query}&start={start}&end={end}&step={step}")
}

pub(crate) fn long_panel(history: &History, number: usize, days: i64) -> String {
    let query = format!("max(max_over_time(panel_bytes[6h])) + {number}");
    range_query(history, &query, days - 1)
}

/// Reads a tenth of each of the last `days` large days.
fn large_panel(history: &History, label: &str, days: i64) -> String {
    let query = format!("sum by ({label}) (max_over_time(latency_3_seconds[6h]))");
    range_query(history, &query, days - 1)
}

/// Fails if the result is empty or has warnings.
pub(crate) fn fetch(node: &Node<'_>, path: &str) -> Result<Value> {
    let mut response: Value = serde_json::from_slice(&node.client().get(path)?)?;
    ensure!(
        response["warnings"].is_null(),
        "{path}: {}",
        response["warnings"]
    );
    let mut data = response["data"].take();
    let result = data.get_mut("result").map(Value::take).unwrap_or(data);
    ensure!(result.get(0).is_some(), "{path} has no result");
    Ok(result)
}

/// Sends `paths` at the same time, and calls `observe` until all have ended.
fn fetch_together(
    node: &Node<'_>,
    paths: &[String],
    mut observe: impl FnMut() -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let queries = Vec::from_iter(paths.iter().map(|path| scope.spawn(|| fetch(node, path))));
        WAIT.every(Duration::from_millis(20))
            .until_true("the queries end", || {
                observe()?;
                Ok(queries.iter().all(|query| query.is_finished()))
            })?;
        (queries.into_iter())
            .try_for_each(|it| it.join().ok().context("a thread panicked")?.map(drop))
    })
}

fn downloaded_megabytes(node: &Node<'_>) -> f64 {
    let requests = node.setup.bucket.take_day_file_requests();
    requests.iter().map(|it| it.response_bytes).sum::<usize>() as f64 / 1e6
}

pub(crate) fn results_for_comparison(node: &Node<'_>, history: &History) -> Result<Vec<Value>> {
    let small = range_query(
        history,
        "sum_over_time(runtime_statistic_77_seconds[6h])",
        9,
    );
    let paths = [
        long_panel(history, 0, 10),
        small,
        large_panel(history, "route", LARGE_DAYS),
    ];
    paths.iter().map(|path| fetch(node, path)).collect()
}

pub(crate) fn measure_memory_of_panels(
    node: &mut Node<'_>,
    history: &History,
    (name, days): (&str, i64),
    report: &mut Report,
) -> Result<()> {
    node.restart_with_empty_caches()?;
    let panels = Vec::from_iter((0..PANELS).map(|number| long_panel(history, number, days)));
    let started = now();
    fetch_together(node, &panels, || Ok(()))?;
    report.note(
        &format!("{name}, empty caches, s"),
        started.elapsed().as_secs_f64(),
    );
    let peak = node.memory_mib("VmHWM")?;
    report.add(
        &format!("{name}, peak of the process, MiB"),
        peak,
        Some(MEMORY_MIB),
        None,
    );

    // One panel fills the caches, which have their own limits.
    node.restart_with_empty_caches()?;
    fetch(node, &panels[0])?;
    let idle = node.memory_mib("RssAnon")?;
    let (mut used, mut counted) = (0.0_f64, 0.0_f64);
    fetch_together(node, &panels, || {
        used = used.max(node.memory_mib("RssAnon")? - idle);
        counted = counted.max(node.metric("isobar_query_memory_bytes")? / f64::from(1 << 20));
        Ok(())
    })?;
    report.note(&format!("{name}, counted against the budget, MiB"), counted);
    let uncounted = (used - counted).max(0.0);
    report.add(
        &format!("{name}, not counted, MiB"),
        uncounted,
        Some(MAX_UNCOUNTED_MIB),
        None,
    );
    Ok(())
}

pub(crate) fn measure_label_requests(
    node: &mut Node<'_>,
    history: &History,
    report: &mut Report,
) -> Result<()> {
    node.restart_with_empty_caches()?;
    node.setup.bucket.take_requests();
    let mut slowest = 0.0_f64;
    for age in [1, history.days - 1] {
        let start = history.start_of_day(age) / 1000 + 5000;
        for request in [
            "labels?",
            "label/__name__/values?",
            "label/pod/values?",
            "label/pod/values?match[]=kube_pod_owner",
            "series?match[]=panel_bytes",
        ] {
            let (end, started) = (history.end_ms / 1000 - 5000, now());
            fetch(node, &format!("/api/v1/{request}&start={start}&end={end}"))?;
            slowest = slowest.max(started.elapsed().as_secs_f64());
        }
    }
    let name = "label and series requests that begin and end within cold days";
    report.add(
        &format!("{name}, MB read"),
        downloaded_megabytes(node),
        Some(0.0),
        None,
    );
    report.note(&format!("{name}, slowest, s"), slowest);
    Ok(())
}

pub(crate) fn measure_shared_downloads(
    node: &mut Node<'_>,
    history: &History,
    report: &mut Report,
) -> Result<()> {
    let labels = ["pod", "route", "namespace", "node", "job", "container"];
    let panels = labels.map(|label| large_panel(history, label, LARGE_DAYS));
    let mut download = |panels: &[String]| {
        node.restart_with_empty_caches()?;
        node.setup.bucket.take_requests();
        fetch_together(node, panels, || Ok(()))?;
        anyhow::Ok(downloaded_megabytes(node))
    };
    let (one, six) = (download(&panels[..1])?, download(&panels)?);
    report.note("one panel of a large metric, MB read", one);
    report.add(
        "six panels of that metric, against one",
        six / one,
        Some(1.1),
        None,
    );
    Ok(())
}

/// A query that fails ends the benchmark.
pub(crate) fn measure_bad_conditions(
    node: &mut Node<'_>,
    history: &History,
    report: &mut Report,
) -> Result<()> {
    let long = &long_panel(history, 0, history.days);
    let large = &large_panel(history, "route", 2);
    let (throttle_every, stall_every) = (Some(4), Some(30));
    let bytes_per_second = Some(SLOW_LINK_BYTES_PER_SECOND);
    for (name, path, conditions) in [
        ("a panel of all days", long, USUAL),
        (
            "the same with a quarter SlowDown",
            long,
            Conditions {
                throttle_every,
                ..USUAL
            },
        ),
        (
            "the same with one read in 30 stalled",
            long,
            Conditions {
                stall_every,
                ..USUAL
            },
        ),
        ("a large metric of two days", large, USUAL),
        (
            "the same over 50 Mbit/s",
            large,
            Conditions {
                bytes_per_second,
                ..USUAL
            },
        ),
    ] {
        node.restart_with_empty_caches()?;
        node.setup.bucket.set_conditions(conditions);
        node.setup.bucket.take_requests();
        let started = now();
        fetch(node, path).context(name)?;
        report.note(&format!("{name}, s"), started.elapsed().as_secs_f64());
        let requests = node.setup.bucket.take_day_file_requests();
        let is_hindered = conditions
            .throttle_every
            .or(conditions.stall_every)
            .is_some();
        ensure!(
            !is_hindered || requests.iter().any(|it| it.was_hindered),
            "{name}: no fault"
        );
        node.setup.bucket.set_conditions(USUAL);
    }
    Ok(())
}

pub(crate) fn measure_lost_object(
    node: &mut Node<'_>,
    history: &History,
    report: &mut Report,
) -> Result<()> {
    let (bucket, days) = (&node.setup.bucket, history.days);
    let date = format!(
        "/{}_",
        &format_rfc3339(history.start_of_day(days - 1))[..10]
    );
    let mut keys = bucket
        .object_sizes()
        .into_keys()
        .filter(|key| key.contains(&date));
    keys.try_for_each(|key| bucket.delete_below(&key))?;
    node.restart_with_empty_caches()?;
    let failures = std::thread::scope(|scope| {
        let reader = scope.spawn(|| fetch(node, &long_panel(history, 0, days)).is_err());
        let others = (1..PANELS).map(|number| fetch(node, &long_panel(history, number, days - 1)));
        let failures = others.filter(Result::is_err).count();
        ensure!(
            reader.join().is_ok_and(|has_failed| has_failed),
            "the lost day was read"
        );
        Ok(failures)
    })?;
    report.add(
        "queries that fail beside the reader of a lost object",
        failures as f64,
        Some(0.0),
        None,
    );
    Ok(())
}
