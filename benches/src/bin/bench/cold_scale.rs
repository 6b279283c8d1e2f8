//! Measures cold storage at real size: three large days of a Kubernetes cluster after a year of small
//! ones with many blocks, in a bucket that is distant and limited. The exit code is 1 if a result
//! exceeds its limit.

mod backups;
mod history;
mod node;
mod queries;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::report::Report;
use testkit::bucket::{Conditions, MockBucket};

use history::{DAY_MS, History, LARGE_DAYS};
use node::{Node, Setup};

use crate::options::{Options, scratch_dir};

/// The part of the history that is also measured on disk, and backed up.
const RECENT_DAYS: i64 = 33;
/// An object store in the same region, behind a link of 1 Gbit/s.
const USUAL: Conditions = Conditions {
    delay: Duration::from_millis(30),
    requests_per_second: Some(800),
    bytes_per_second: Some(125_000_000),
    throttle_every: None,
    stall_every: None,
    credential: None,
    denied: None,
};

fn measure(setup: &Setup, history: &History, report: &mut Report) -> Result<()> {
    let mut node = Node::start(setup, "original", "")?;
    let recent_days = RECENT_DAYS.min(history.days);
    println!("writing {LARGE_DAYS} large days");
    for age in (0..LARGE_DAYS).rev() {
        history.write_large_day(&node, age)?;
        node.wait_until_sealed()?;
    }
    let smallest = node.day_file_sizes()?.into_iter().min();
    let smallest = smallest.context("no day file")? as f64;
    report.note("smallest large day file, MB", smallest / 1e6);
    let short = backups::back_up(&node, "backups")?;

    println!("writing {} small days", recent_days - LARGE_DAYS);
    history.write_small_days(&node, LARGE_DAYS..recent_days)?;
    node.wait_until_sealed()?;
    let name = format!("12 panels over {recent_days} local days");
    queries::measure_memory_of_panels(&mut node, history, (&name, recent_days), report)?;
    let long = backups::back_up(&node, "backups")?;
    let expected = queries::results_for_comparison(&node, history)?;

    println!("moving the days to the bucket");
    node.switch_on_cold_storage()?;
    node.stop()?;
    println!("measuring restores and backups");
    backups::measure(setup, history, (&short, &long), report)?;
    setup.bucket.delete_below("backups")?;

    println!("writing {} older days", history.days - recent_days);
    node.restart_with_empty_caches()?;
    history.write_small_days(&node, recent_days..history.days)?;
    node.wait_until_sealed()?;
    let bytes = node.metric("isobar_cold_storage_file_bytes")?;
    report.note("cold day files, GB", bytes / 1e9);

    println!("measuring queries");
    let name = format!("12 panels over {} cold days", history.days);
    queries::measure_memory_of_panels(&mut node, history, (&name, history.days), report)?;
    queries::measure_label_requests(&mut node, history, report)?;
    queries::measure_shared_downloads(&mut node, history, report)?;
    queries::measure_bad_conditions(&mut node, history, report)?;

    println!("recovering from the bucket");
    let mut heir = node.destroy_and_recover(report)?;
    let found = queries::results_for_comparison(&heir, history)?;
    let differences = found.iter().zip(&expected).filter(|(a, b)| a != b).count();
    let name = "results after the recovery that differ from the local ones";
    report.add(name, differences as f64, Some(0.0), None);
    queries::measure_lost_object(&mut heir, history, report)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let history = History {
        pods: options.get("pods")?,
        days: options.get("days")?,
        // The last day has ended over a day ago, so that it can be cold.
        end_ms: (options.shape.start_ms / DAY_MS - 1) * DAY_MS,
    };
    ensure!(history.days >= 10, "--days must be at least 10");

    let dir = scratch_dir("cold_scale")?;
    let setup = Setup {
        binary: options.get("isobar")?,
        bucket: MockBucket::start_on_disk(&dir.join("bucket"))?,
        dir,
    };
    setup.bucket.set_conditions(USUAL);
    let mut report = Report::default();
    let measured = measure(&setup, &history, &mut report);
    let checked = report.print_and_check(&options.out);
    measured.and(checked)
}
