//! The failures of whole tiers. Each lasts longer than the lookback delta, verifies that it took
//! effect, and leaves the installation as it found it.

use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result, ensure};

use super::hosts::{RULE_NODE, SCRAPERS};
use super::installation::{CANNOT_STORE, CLOCK_WRONG, Installation, NO_NODE_FOR_ROLE, QUORUM_LOST};
use super::samples::Expected;
use super::timers::PAGE_LIMIT_MS;
use crate::production::wait::now_ms;

/// Allows the pages of a failure, and returns the time at which it begins.
fn begin(it: &mut Installation, built_in: &[&'static str]) -> i64 {
    it.print_progress("begins");
    it.allowed.built_in = built_in.to_vec();
    it.allowed.shipped_pages = true;
    now_ms()
}

/// Like [`begin`], for a failure that interrupts storing or evaluating.
fn begin_outage(it: &mut Installation, built_in: &[&'static str]) -> i64 {
    it.allowed.missing_heartbeats = true;
    it.senders.tenant.lock().failed_attempts = 0;
    begin(it, built_in)
}

fn verify_recovery(it: &mut Installation, expected: &Expected) -> Result<()> {
    it.wait_until_normal()?;
    it.wait_for("the raw samples are complete", |it| {
        expected.check_raw_samples(it)
    })?;
    it.wait_for("the recorded samples are complete", |it| {
        expected.check_recorded_samples(it)
    })
}

fn wait_for_role_page(it: &mut Installation, role: &str, start_ms: i64) -> Result<()> {
    let labels = it.wait_for_pages(NO_NODE_FOR_ROLE, 1, start_ms)?.labels;
    ensure!(
        labels["role"] == role && labels["region"] == "eu",
        "I31 wrong page: {labels}"
    );
    Ok(())
}

/// Lets an outage last beyond the lookback delta, and until the dead man's switch pages.
fn wait_for_dead_mans_switch(it: &mut Installation, start_ms: i64) -> Result<()> {
    it.watch_until(start_ms + it.timers.outage_ms())?;
    it.wait_for("the heartbeats have stopped", |it| {
        ensure!(
            it.have_heartbeats_stopped(),
            "I31 the watchdog keeps beating"
        );
        Ok(())
    })?;
    let delay_ms = it.pager.last_heartbeat_ms() - start_ms;
    ensure!(
        it.timers.are_short || delay_ms <= PAGE_LIMIT_MS,
        "I31 the watchdog kept beating for {delay_ms} ms"
    );
    Ok(())
}

/// Checks that the page of a lasting failure is still open, and that one node has sent it. Another
/// node repeats it when it takes over, which busy cores can cause in a short run.
fn check_paged_once(it: &Installation, name: &str) -> Result<()> {
    let page = it.pager.open_incidents(name).pop();
    let count = page
        .with_context(|| format!("I31 {name} resolved while the failure lasts"))?
        .notifications;
    ensure!(
        it.timers.are_short || count == 1,
        "I31 {name} was sent {count} times"
    );
    Ok(())
}

fn wait_until_job_is_missing(it: &mut Installation, job: &str) -> Result<()> {
    it.wait_for(&format!("queries lack the job {job}"), |it| {
        let time_ms = now_ms() - it.timers.query_offset_ms - it.timers.interval_ms;
        let series = it
            .api()
            .instant_query(&format!("up{{job='{job}'}}"), time_ms)?;
        ensure!(series.is_empty(), "the fault has no effect");
        Ok(())
    })
}

/// Follows an outage of storage to its end. Returns the time of the page.
fn endure_storage_outage(it: &mut Installation, page: &str, start_ms: i64) -> Result<i64> {
    it.wait_for("writes fail", |it| {
        ensure!(
            it.senders.tenant.lock().failed_attempts > 0,
            "the fault has no effect"
        );
        Ok(())
    })?;
    let paged_ms = it.wait_for_pages(page, 1, start_ms)?.opened_ms;
    wait_for_dead_mans_switch(it, start_ms)?;
    check_paged_once(it, page)?;
    Ok(paged_ms)
}

/// Checks that rules wait for the backlog of an outage of storage, and then record it.
fn recover_from_storage_outage(it: &mut Installation, start_ms: i64, paged_ms: i64) -> Result<()> {
    let back_ms = now_ms();
    it.wait_for("the watchdog beats while other rules wait", |it| {
        ensure!(it.pager.last_heartbeat_ms() > back_ms, "I31 no heartbeat");
        let held = it.held_rules()?.concat();
        ensure!(
            held.contains("wait for senders until"),
            "no rule waits: {held}"
        );
        it.check_live_alerts_fire()
    })?;
    it.check_new_incidents_page()?;

    let expected = Expected {
        filled: paged_ms..back_ms,
        ..Expected::since(start_ms)
    };
    verify_recovery(it, &expected)
}

pub(super) fn fill_all_disks(it: &mut Installation) -> Result<()> {
    /// A third of `--storage.min-free`.
    const REMAINING_BYTES: u64 = 16 << 20;

    let start_ms = begin_outage(it, &[CANNOT_STORE]);
    for disk in &it.hosts.disks {
        disk.fill_disk_leaving_free_bytes(REMAINING_BYTES)?;
    }
    let paged_ms = endure_storage_outage(it, CANNOT_STORE, start_ms)?;
    for disk in &it.hosts.disks {
        disk.remove_filler_file()?;
    }
    recover_from_storage_outage(it, start_ms, paged_ms)
}

/// Also restarts the rule node before the senders have caught up, so that no process that
/// evaluates or notifies remembers the time before the outage.
pub(super) fn stop_all_storage(it: &mut Installation) -> Result<()> {
    let start_ms = begin_outage(it, &[QUORUM_LOST]);
    it.hosts.kill(it.hosts.storage)?;
    let paged_ms = endure_storage_outage(it, QUORUM_LOST, start_ms)?;
    it.hosts.start_storage()?;
    it.hosts.restart(RULE_NODE)?;
    recover_from_storage_outage(it, start_ms, paged_ms)
}

/// Also restarts the rule node, whose successor finds no series of the firing alerts.
pub(super) fn kill_all_scrapers(it: &mut Installation) -> Result<()> {
    let start_ms = begin_outage(it, &[NO_NODE_FOR_ROLE]);
    it.hosts.kill(&SCRAPERS)?;
    wait_for_role_page(it, "scrape", start_ms)?;
    wait_for_dead_mans_switch(it, start_ms)?;
    check_paged_once(it, NO_NODE_FOR_ROLE)?;
    wait_until_job_is_missing(it, "shop")?;
    it.hosts.restart(RULE_NODE)?;
    it.watch_until(now_ms() + 2 * it.timers.interval_ms)?;
    it.wait_for(
        "the alerts have survived a restart",
        Installation::check_live_alerts_fire,
    )?;

    it.hosts.start(&SCRAPERS)?;
    it.check_new_incidents_page()?;
    verify_recovery(
        it,
        &Expected {
            unscraped_job: Some("shop"),
            ..Expected::since(start_ms)
        },
    )
}

pub(super) fn cut_off_scrapers(it: &mut Installation) -> Result<()> {
    // Each side of a partition pages for what it sees.
    let start_ms = begin_outage(it, &[NO_NODE_FOR_ROLE, QUORUM_LOST]);
    it.hosts.cut_off(&SCRAPERS)?;
    wait_for_role_page(it, "scrape", start_ms)?;
    wait_for_dead_mans_switch(it, start_ms)?;
    check_paged_once(it, NO_NODE_FOR_ROLE)?;
    wait_until_job_is_missing(it, "shop")?;

    it.hosts.proxy()?.heal_links();
    it.check_new_incidents_page()?;
    verify_recovery(it, &Expected::since(start_ms))
}

/// No target is lost, so no built-in alert may page.
pub(super) fn restart_scraper_without_discovery(it: &mut Installation) -> Result<()> {
    /// Long enough for each scraper in turn to take over the discovery and fail.
    const FAILOVERS_MS: i64 = 40_000;

    let start_ms = begin(it, &[]);
    it.targets.state.failed_discoveries.store(0, Relaxed);
    it.targets.state.is_discovery_down.store(true, Relaxed);
    it.wait_for("discovery fails", |it| {
        ensure!(it.targets.state.failed_discoveries.load(Relaxed) > 1);
        Ok(())
    })?;
    it.watch_until(now_ms() + FAILOVERS_MS)?;
    it.hosts
        .restart(SCRAPERS[it.random.below(SCRAPERS.len())])?;
    it.watch_until(now_ms() + it.timers.lookback_ms)?;
    it.check_new_incidents_page()?;

    it.targets.state.is_discovery_down.store(false, Relaxed);
    verify_recovery(it, &Expected::since(start_ms))
}

/// Sets a scraper's clock back by more than the lookback delta, and moves all targets to it and back.
pub(super) fn set_clock_back(it: &mut Installation) -> Result<()> {
    let set_clock = |it: &Installation, offset| {
        it.hosts
            .clock
            .as_ref()
            .context("no fake clock")?
            .set_clock(0, offset)
    };
    let start_ms = begin(it, &[CLOCK_WRONG]);
    set_clock(it, "-370")?;
    it.hosts.stop(SCRAPERS[1])?;
    it.check_new_incidents_page()?;
    it.hosts.start(&[SCRAPERS[1]])?;

    let text = it
        .wait_for_pages(CLOCK_WRONG, 1, start_ms)?
        .annotations
        .to_string();
    ensure!(
        text.contains(SCRAPERS[0]),
        "I31 the page names the wrong node: {text}"
    );
    it.watch_until(start_ms + it.timers.outage_ms())?;
    set_clock(it, "+0")?;
    verify_recovery(it, &Expected::since(start_ms))
}
