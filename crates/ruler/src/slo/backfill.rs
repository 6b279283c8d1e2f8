//! Records the period before an SLO existed, on the node that evaluates its group.
//!
//! Only times without a value are written, so any node can repeat an interrupted backfill. The key `slo/GROUP` in the coordination
//! store marks a finished one.

use std::convert::Infallible;
use std::time::Duration;

use model::seam::{RejectReason, WriteBatch};
use model::{Failure, Sample, StepGrid};

use super::rules::{ERRORS, EVENTS, LONG_WINDOWS, RATIO};
use super::{DAY, MINUTE, PERIOD_DAYS, Slo};
use crate::Rule;
use crate::group::RunningGroup;

const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

impl RunningGroup {
    fn backfill_key(&self) -> String {
        format!("slo/{:032x}", self.group.hash())
    }

    /// Backfills the group if it is a new SLO. Never ends.
    pub(crate) async fn backfill_slo(&self) -> Infallible {
        if let Some(slo) = &self.group.slo
            && let Err(error) = Box::pin(self.backfill_once(slo)).await
        {
            tracing::warn!(slo, %error, "failed to access the state of an SLO's backfill; it is repeated at the next start");
        }
        std::future::pending().await
    }

    /// An SLO that is removed and added again is new.
    pub(crate) async fn forget_backfill(&self) {
        if let Some(slo) = &self.group.slo
            && let Err(error) = self.shared.board.change(self.backfill_key(), Some(vec![1]), None).await
        {
            tracing::warn!(slo, %error, "failed to delete the state of a removed SLO");
        }
    }

    async fn backfill_once(&self, slo: &str) -> Result<(), Failure> {
        let (group, shared) = (&self.group, &self.shared);
        if shared.board.get(&self.backfill_key())?.is_some() {
            return Ok(());
        }
        // Each sample of a long window would read up to three days of raw samples, and only alerts use them.
        let is_long =
            |rule: &Rule| rule.name.strip_prefix(RATIO).is_some_and(|window| LONG_WINDOWS.contains(&window));
        let rules: Vec<&Rule> =
            group.rules.iter().filter(|rule| !rule.is_alerting() && !is_long(rule)).collect();
        let own = Slo::selector(slo, group.scope);
        // The same second of the minute for every node and region that continues it.
        let end = group.slot_before(shared.clock.now_ms() / MINUTE * MINUTE) - group.query_offset;
        let mut samples = 0;
        for (at, rule) in rules.iter().enumerate() {
            tracing::info!(slo, rule = rule.name, "backfilling an SLO: rule {} of {}", at + 1, rules.len());
            let mut expr = format!("({}) unless on () {}{own}", rule.expr, rule.name);
            if rule.tree.selectors().is_empty() {
                // A constant must not reach back beyond the data.
                expr.push_str(&format!(" and on () {RATIO}{PERIOD_DAYS}d{own}"));
            }
            samples += self.backfill_rule(rule, &expr, end).await;
        }
        tracing::info!(slo, samples, "the SLO is backfilled");
        // The history of an empty cluster may yet be imported.
        if samples > 0 {
            shared.board.change(self.backfill_key(), None, Some(vec![1])).await?;
        }
        Ok(())
    }

    /// Newest first: in the other order, the lookback of written samples would hide the gap that follows them.
    async fn backfill_rule(&self, rule: &Rule, expr: &str, mut end: i64) -> u64 {
        let step = if [EVENTS, ERRORS].contains(&rule.name.as_str()) { MINUTE } else { 5 * MINUTE };
        let (start, mut steps, mut backoff, mut samples) =
            (end - PERIOD_DAYS * DAY, DAY / step, BACKOFF.0, 0);
        while end > start {
            match self.backfill_range(rule, expr, StepGrid::range(end - (steps - 1) * step, end, step)).await
            {
                Ok(written) => (end, backoff, samples) = (end - steps * step, BACKOFF.0, samples + written),
                Err(error) => {
                    self.shared.metrics.backfill_failures.inc();
                    tracing::warn!(group = self.group.name, rule = rule.name, %error, "failed to backfill an SLO; retrying with a shorter range");
                    tokio::time::sleep(backoff).await;
                    (steps, backoff) = ((steps / 2).max(12), (backoff * 2).min(BACKOFF.1));
                }
            }
        }
        samples
    }

    async fn backfill_range(&self, rule: &Rule, expr: &str, grid: StepGrid) -> Result<u64, Failure> {
        let (_turn, tenant) = (self.shared.backfill.lock().await, &self.group.tenant);
        let mut batch = WriteBatch {
            backfill: true,
            origin: model::seam::WriteOrigin::Rule,
            ..WriteBatch::new(tenant.clone())
        };
        for series in self.queries.range(tenant, expr, grid).await? {
            let samples =
                series.floats.iter().map(|point| Sample { timestamp: point.timestamp, value: point.value });
            batch.push(&rule.recorded(&series.labels).map_err(Failure::invalid)?, samples, []);
        }
        if batch.series.is_empty() {
            return Ok(0);
        }
        let mut report = self.shared.sink.write(batch).await?;
        report
            .examples
            .retain(|reason, _| ![RejectReason::TooOld, RejectReason::DuplicateTimestamp].contains(reason));
        report
            .examples
            .into_values()
            .next()
            .map_or(Ok(report.written.samples), |example| Err(Failure::invalid(example)))
    }
}
