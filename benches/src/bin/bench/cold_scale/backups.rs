//! The rows about backups: a restore in the background, two restores, and a backup after splits.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use benches::report::Report;
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};

use super::RECENT_DAYS;
use super::history::{History, LARGE_DAYS};
use super::node::{Node, Setup, WAIT, now};
use super::queries::{fetch, long_panel};

/// Covers the noise of a start and of an election.
const MAX_START_RATIO: f64 = 1.5;

/// Makes a backup below `prefix`, and returns the flag that selects it.
pub(crate) fn back_up(node: &Node<'_>, prefix: &str) -> Result<String> {
    let server = format!("--server=http://{}", node.address);
    let output = node
        .setup
        .run_tsdb(&["backup", &server, &node.setup.bucket_flag(prefix)?])?;
    let name = output.split_whitespace().nth(1).context("no name")?;
    Ok(format!("--backup={name}"))
}

fn restore(setup: &Setup, name: &str, flags: &[&str]) -> Result<String> {
    let (bucket, path) = (setup.bucket_flag("backups")?, setup.path_flag(name));
    setup.run_tsdb(&[&["restore", "--background", &bucket, &path], flags].concat())
}

fn is_firing(node: &Node<'_>, alert: &str) -> Result<bool> {
    let alerts = String::from_utf8(node.client().get("/api/v1/alerts")?)?;
    Ok(alerts.contains(&format!("\"alertname\":\"{alert}\"")))
}

/// Returns the node, and the seconds from the start of the restore to its first alert. Another alert
/// reads the day with the age `age`.
fn restore_until_alerting<'a>(
    setup: &'a Setup,
    (history, age): (&History, i64),
    backup: &str,
) -> Result<(Node<'a>, f64)> {
    let offset = (SystemClock::new().now_ms() - history.start_of_day(age)) / 1000 - 3600;
    let group = |name, expr| json!({"name": name, "interval": "1s", "rules": [{"alert": name, "expr": expr}]});
    let old = format!("count(panel_bytes offset {offset}s)");
    let rules = json!({"groups": [group("Recent", "vector(1)"), group("Old", &old)]});
    std::fs::write(setup.dir.join("restored-rules.yml"), rules.to_string())?;

    let started = now();
    restore(setup, "restored", &[backup])?;
    let node = Node::start(setup, "restored", "")?;
    WAIT.until_true("an alert fires", || is_firing(&node, "Recent"))?;
    Ok((node, started.elapsed().as_secs_f64()))
}

fn measure_restore<'a>(
    setup: &'a Setup,
    history: &History,
    (short, long): (&str, &str),
    report: &mut Report,
) -> Result<Node<'a>> {
    let days = RECENT_DAYS.min(history.days);
    let (node, short_seconds) = restore_until_alerting(setup, (history, LARGE_DAYS - 1), short)?;
    node.remove()?;
    let started = now();
    let (node, seconds) = restore_until_alerting(setup, (history, days - 1), long)?;
    report.note(
        &format!("restore of {days} days, until it alerts, s"),
        seconds,
    );
    let name = format!("the same against the last {LARGE_DAYS} days");
    report.add(&name, seconds / short_seconds, Some(MAX_START_RATIO), None);

    let pending = || node.metric("isobar_restore_pending_files");
    let is_rejected =
        back_up(&node, "backups-early").is_err_and(|it| it.to_string().contains("being restored"));
    let (mut results, mut unavailable, mut rule_seconds) = (Vec::new(), 0, None);
    WAIT.until_true("the restore is complete", || {
        match fetch(&node, &long_panel(history, 0, days)) {
            Err(error) if error.to_string().contains("being restored") => unavailable += 1,
            result => results.push(result?),
        }
        if rule_seconds.is_none() && is_firing(&node, "Old")? {
            rule_seconds = Some(started.elapsed().as_secs_f64());
        }
        Ok(rule_seconds.is_some()
            && pending()? == 0.0
            && !node.status()?.to_string().contains("being restored"))
    })?;
    ensure!(
        unavailable > 0,
        "no query has met a day that was on its way"
    );
    report.note(
        "until a rule has read the oldest day, s",
        rule_seconds.unwrap_or_default(),
    );
    report.note(
        "until all days are there, s",
        started.elapsed().as_secs_f64(),
    );
    let complete: Value = fetch(&node, &long_panel(history, 0, days))?;
    let partial = results.iter().filter(|result| **result != complete).count();
    report.add("partial results meanwhile", partial as f64, Some(0.0), None);
    report.add(
        "backups that did not wait",
        f64::from(!is_rejected),
        Some(0.0),
        None,
    );
    Ok(node)
}

fn measure_backup_after_splits(mut node: Node<'_>, report: &mut Report) -> Result<()> {
    let bucket = &node.setup.bucket;
    let stored_days = || {
        let sizes = bucket.object_sizes().into_iter();
        sizes
            .filter(|(key, _)| key.starts_with("backups-split/") && key.contains("/days/"))
            .map(|it| it.1)
            .sum::<usize>()
    };
    back_up(&node, "backups-split")?;
    std::fs::remove_file(node.setup.dir.join("restored-rules.yml"))?;
    node.has_recent_samples = true;
    node.switch_on_cold_storage()?;
    node.post("/api/v1/cluster/settings?shards=4")?;
    WAIT.until_true("the splits are complete", || {
        let status = node.status()?;
        Ok(status["shards"].as_array().map(Vec::len) == Some(4) && status["splits"] == "")
    })?;

    let before = stored_days();
    bucket.take_requests();
    let backup = back_up(&node, "backups-split")?;
    let read: usize = bucket
        .take_day_file_requests()
        .iter()
        .map(|it| it.response_bytes)
        .sum();
    let name = "a backup after splits from 1 to 4 shards";
    report.add(
        &format!("{name}, MB of days read"),
        read as f64 / 1e6,
        Some(0.0),
        None,
    );
    let stored = (stored_days() - before) as f64;
    report.add(
        &format!("{name}, MB of days stored"),
        stored / 1e6,
        Some(0.0),
        None,
    );

    let setup = node.setup;
    node.remove()?;
    bucket.delete_below("restored/")?;
    let (source, path) = (
        setup.bucket_flag("backups-split")?,
        setup.path_flag("restored"),
    );
    setup.run_tsdb(&["restore", &source, &path, &backup])?;
    Node::start(setup, "restored", "")?.remove()
}

fn measure_two_restores(setup: &Setup, backup: &str, report: &mut Report) -> Result<()> {
    let ids = |name: &str, flags: &[&str]| -> Result<BTreeSet<String>> {
        restore(setup, name, &[&[backup, "--part=1/2"], flags].concat())?;
        let dir = setup.dir.join(name);
        let text = std::fs::read_to_string(dir.join("NODE"))?;
        std::fs::remove_dir_all(dir)?;
        Ok(text
            .split_whitespace()
            .filter(|word| word.len() == 16)
            .map(str::to_owned)
            .collect())
    };
    let first = ids("first", &[])?;
    ensure!(!first.is_empty(), "the file NODE has no ids");
    let second = ids("second", &[]).or_else(|_| ids("third", &["--restore-id=other"]))?;
    let shared = first.intersection(&second).count();
    report.add(
        "ids that two restores of one backup share",
        shared as f64,
        Some(0.0),
        None,
    );
    Ok(())
}

/// Takes the flags that select the backups of the large days, and of the recent ones.
pub(crate) fn measure(
    setup: &Setup,
    history: &History,
    backups: (&str, &str),
    report: &mut Report,
) -> Result<()> {
    measure_two_restores(setup, backups.1, report)?;
    let node = measure_restore(setup, history, backups, report)?;
    measure_backup_after_splits(node, report)
}
