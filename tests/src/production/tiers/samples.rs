//! Checks the raw and recorded samples of the period of an action.

use std::ops::Range;

use anyhow::{Result, ensure};

use super::hosts::{FRONTEND, PROMETHEUS};
use super::installation::Installation;
use super::rules::{RECORDED, instance_count};
use crate::production::client::ResultSeries;
use crate::production::wait::now_ms;

#[derive(Default)]
pub(super) struct Expected {
    /// The period in which no series may have a gap.
    pub(super) period: Range<i64>,
    /// A job that nothing scraped for a part of the period.
    pub(super) unscraped_job: Option<&'static str>,
    /// The evaluation times that can only have been recorded after the backlog of `edge` arrived.
    pub(super) filled: Range<i64>,
}

impl Expected {
    pub(super) fn since(start_ms: i64) -> Self {
        Self {
            period: start_ms..now_ms(),
            ..Self::default()
        }
    }

    fn check_gaps(&self, series: &ResultSeries, longest_ms: i64, violation: &str) -> Result<()> {
        if series.labels["job"].as_str() == self.unscraped_job {
            return Ok(());
        }
        let times = series.samples.iter().map(|(time_ms, _)| *time_ms);
        let mut previous_ms = self.period.start;
        for time_ms in times
            .filter(|it| self.period.contains(it))
            .chain([self.period.end])
        {
            let gap_ms = time_ms - previous_ms;
            ensure!(
                gap_ms <= longest_ms,
                "{violation}: {} has a gap of {gap_ms} ms from {previous_ms}",
                series.labels
            );
            previous_ms = time_ms;
        }
        Ok(())
    }

    pub(super) fn check_raw_samples(&self, it: &Installation) -> Result<()> {
        let frontend = it.hosts.api(FRONTEND);
        let all = frontend.instant_query("requests_total{__region__='eu'}[1d]", now_ms())?;
        ensure!(
            all.len() == instance_count(&it.jobs),
            "I2 there are {} counters",
            all.len()
        );

        for series in &all {
            let labels = &series.labels;
            let reset = series.samples.windows(2).find(|pair| pair[1].1 < pair[0].1);
            ensure!(reset.is_none(), "I18 counter reset: {labels} has {reset:?}");
            let misplaced = series
                .samples
                .iter()
                .find(|sample| age_ms(**sample).abs() > it.timers.lookback_ms / 2);
            ensure!(
                misplaced.is_none(),
                "I18 wrong timestamp: {labels} has {misplaced:?}"
            );

            let longest_ms = match labels["job"].as_str() {
                Some("edge") => it.timers.interval_ms,
                // Busy cores delay scrapes. A lost buffer still leaves a longer gap.
                _ if it.timers.are_short => it.timers.lookback_ms,
                _ => 3 * it.timers.interval_ms,
            };
            self.check_gaps(series, longest_ms, "I1 lost")?;
        }

        if it.prometheus.is_some() {
            let query = "requests_total{job='billing'}[1d]";
            let scraped = it
                .hosts
                .api(PROMETHEUS)
                .query_samples(query, self.period.end)?;
            let stored = it.api().query_samples(query, self.period.end)?;
            ensure!(
                stored == scraped,
                "I1 lost: Prometheus has {scraped:?}, and Isobar {stored:?}"
            );
        }
        Ok(())
    }

    pub(super) fn check_recorded_samples(&self, it: &Installation) -> Result<()> {
        let timers = it.timers;
        for name in RECORDED {
            let all = it.api().instant_query(&format!("{name}[1d]"), now_ms())?;
            ensure!(
                all.len() == it.jobs.len(),
                "I33 {name} has {} series",
                all.len()
            );
            for series in &all {
                self.check_gaps(series, timers.interval_ms, "I33 not filled")?;
                for &(time_ms, value) in series
                    .samples
                    .iter()
                    .filter(|(time_ms, _)| self.period.contains(time_ms))
                {
                    let age_ms = age_ms((time_ms, value));
                    let is_right =
                        if series.labels["job"] == "edge" && self.filled.contains(&time_ms) {
                            age_ms == time_ms % timers.interval_ms
                        } else {
                            // A punctual evaluation can precede a sample that is on its way.
                            (-timers.lookback_ms / 2..timers.outage_ms()).contains(&age_ms)
                        };
                    ensure!(
                        is_right,
                        "I33 wrong value: {} is {value} at {time_ms}",
                        series.labels
                    );
                }
            }
        }
        Ok(())
    }
}

/// Returns how long before a sample's timestamp the counter had its value.
fn age_ms((time_ms, value): (i64, f64)) -> i64 {
    time_ms - (value * 1000.0).round() as i64
}
