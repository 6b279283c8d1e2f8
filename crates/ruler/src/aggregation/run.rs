//! Runs an aggregation as a rule group: connects it to the cluster, and reports its metrics and
//! health.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, RejectReason, WriteBatch, WriteOrigin, WriteReport};
use model::time::format_rfc3339;
use model::{Failure, Labels, Matcher, Sample, TimeRange};

use super::checkpoint::Checkpoint;
use super::evaluate::{EvaluationTarget, Report, evaluate_stream_aggregation};
use super::store::{AggregationStore, WriteMode};
use super::sum::Point;
use super::{Aggregation, DAY};
use crate::group::{DueEvaluation, RunningGroup};
use crate::sample::SampleValue;
use crate::seam::SeriesVisitor;

/// The [`AggregationStore`] that is backed by the cluster, for one evaluation.
struct ClusterStore<'a> {
    group: &'a RunningGroup,
    due: tokio::sync::Mutex<DueEvaluation>,
    started: Duration,
}

impl ClusterStore<'_> {
    /// Fails if a long evaluation must stop because of a reload, a shutdown or a takeover by
    /// another node.
    async fn fail_if_stopped_or_taken_over(&self) -> Result<(), Failure> {
        if self.group.stop.is_cancelled()
            && self.time_since_evaluation_start() > Duration::from_secs(1)
        {
            return Err(Failure::internal("the aggregation was stopped"));
        }
        if !self
            .group
            .confirm_evaluation_claim(&mut *self.due.lock().await)
            .await
        {
            return Err(aggregation_taken_over_error());
        }
        Ok(())
    }
}

fn aggregation_taken_over_error() -> Failure {
    Failure::internal("another node has continued the aggregation")
}

/// Returns the reason why samples were rejected, ignoring samples that are past retention or
/// already stored.
fn aggregation_output_rejection_reason(mut report: WriteReport) -> Option<String> {
    report.examples.retain(|reason, _| {
        ![RejectReason::TooOld, RejectReason::DuplicateTimestamp].contains(reason)
    });
    report
        .examples
        .into_values()
        .next()
        .map(|example| format!("outputs were rejected: {example}"))
}

impl AggregationStore for ClusterStore<'_> {
    fn scan_series(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        visit: SeriesVisitor,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let shared = &self.group.shared;
        let tenant = &self.group.group.tenant;
        Box::pin(async move {
            self.fail_if_stopped_or_taken_over().await?;
            let scan = || shared.queries.scan_series(tenant, selectors, range, visit);
            shared.run_with_eval_permit(tenant, scan).await
        })
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        self.group
            .shared
            .queries
            .may_have_samples(&self.group.group.tenant, selectors, range)
    }

    fn write_samples(
        &self,
        series: Vec<(Labels, Vec<Point>)>,
        mode: WriteMode,
    ) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        let empty = WriteBatch::new(self.group.group.tenant.clone());
        let mut batch = WriteBatch {
            backfill: mode != WriteMode::Append,
            origin: WriteOrigin::Rule,
            ..empty
        };
        for (labels, points) in series {
            let mut floats = Vec::new();
            let mut histograms = Vec::new();
            for (timestamp, value) in points {
                match value {
                    SampleValue::Float(value) => floats.push(Sample { timestamp, value }),
                    SampleValue::Histogram(histogram) => histograms.push((timestamp, histogram)),
                }
            }
            batch.push(&labels, floats, histograms);
        }

        let sink = &self.group.shared.sink;
        Box::pin(async move {
            self.fail_if_stopped_or_taken_over().await?;
            let reports = match mode {
                WriteMode::Replace(range) => sink.replace_samples_in_range(batch, range).await?,
                WriteMode::Append | WriteMode::Backfill => vec![sink.write(batch).await?],
            };
            Ok(reports
                .into_iter()
                .find_map(aggregation_output_rejection_reason))
        })
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.group.shared.coordination.records().get(key)
    }

    fn list_entries_with_key_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        self.group.shared.coordination.records().list_prefix(prefix)
    }

    fn compare_and_set(
        &self,
        key: String,
        expected: Option<Vec<u8>>,
        new_value: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let changed = self.group.shared.coordination.records().compare_and_set(
            key,
            expected,
            Some(new_value),
        );
        Box::pin(async move {
            changed
                .await?
                .then_some(())
                .ok_or_else(aggregation_taken_over_error)
        })
    }

    fn time_since_evaluation_start(&self) -> Duration {
        self.group
            .shared
            .clock
            .monotonic_time()
            .saturating_sub(self.started)
    }
}

impl RunningGroup {
    /// Runs one evaluation of an aggregation. Returns the number of output samples.
    pub(crate) async fn evaluate_aggregation_once(
        &self,
        spec: &Arc<Aggregation>,
        due: DueEvaluation,
    ) -> usize {
        let shared = &self.shared;
        let tenant = &self.group.tenant;
        let time = due.eval_time - spec.delay;
        let started = shared.clock.monotonic_time();
        let started_ms = shared.clock.now_ms();
        shared.metrics.evaluations.get_or_create(&self.label).inc();

        let cluster = ClusterStore {
            group: self,
            due: tokio::sync::Mutex::new(due),
            started,
        };
        let legacy_key = super::legacy::checkpoint_key(&self.group);
        let target = EvaluationTarget {
            spec,
            tenant,
            legacy_key: &legacy_key,
        };
        let report = tokio::sync::Mutex::new(Report::default());

        let attempt = || async {
            let mut cache = self.aggregation_cache.lock().await;
            let mut report = report.lock().await;
            let checkpoint =
                evaluate_stream_aggregation(&cluster, target, time, &mut cache, &mut report)
                    .await?;
            let recorded = shared
                .recorded_names
                .read()
                .get(tenant)
                .cloned()
                .unwrap_or_default();
            let names = (&*recorded, std::mem::take(&mut report.relabeled_names));
            spec.publish_input_expiry_watermark(&cluster, tenant, &checkpoint, names)
                .await?;
            Ok(checkpoint)
        };
        let outcome = self
            .retry_until_deadline(due.retry_until, None, || Box::pin(attempt()))
            .await;

        let report = report.into_inner();
        self.report_aggregation_stats(&report);
        if let Ok(checkpoint) = &outcome {
            self.report_aggregation_progress(spec, checkpoint, time);
        }
        let error = outcome
            .err()
            .map(|failure| failure.to_string())
            .or(report.output_error);
        self.record_rule_health(
            0,
            started_ms,
            cluster.time_since_evaluation_start(),
            due.eval_time,
            error.unwrap_or_default(),
        );
        report.written_samples
    }

    fn report_aggregation_stats(&self, report: &Report) {
        let metrics = &self.shared.metrics;
        let group = &self.group.name;
        metrics
            .late_inputs
            .get_or_create(&self.label)
            .inc_by(report.late_samples);
        metrics
            .ignored_inputs
            .get_or_create(&self.label)
            .inc_by(report.ignored_samples);
        metrics
            .skipped_first_values
            .get_or_create(&self.label)
            .inc_by(report.skipped_first_values);
        metrics
            .revised_outputs
            .get_or_create(&self.label)
            .inc_by(report.revised_series as u64);

        if report.late_samples > 0 {
            tracing::warn!(%group, samples = report.late_samples, "input samples arrived too late for an aggregation; raise its settle to include them, unless inputs of their time were deleted or have expired");
        }
        if report.ignored_samples > 0 {
            tracing::warn!(%group, samples = report.ignored_samples, "an aggregation ignored input samples that are not finite or have the wrong type");
        }
        if report.skipped_first_values > 0 {
            tracing::info!(%group, series = report.skipped_first_values, "an aggregation left out the first values of counters that seem older than their series");
        }
    }

    fn report_aggregation_progress(&self, spec: &Aggregation, checkpoint: &Checkpoint, time: i64) {
        let group = &self.group.name;
        if let Some(until) = checkpoint.history_until {
            tracing::info!(%group, until = %format_rfc3339(until), "aggregating the existing history");
        }

        let oldest = checkpoint
            .buckets
            .first()
            .map_or(time, |bucket| bucket.range.after);
        let gap = checkpoint
            .earliest_time_with_missing_output()
            .filter(|_| spec.keep_input_for > 0)
            .map(|gap| gap.max(oldest));
        let days = gap.map_or(0, |gap| {
            ((time - spec.keep_input_for).div_euclid(DAY) - gap.div_euclid(DAY)).max(0)
        });
        let previous_days = self
            .shared
            .metrics
            .retained_days
            .get_or_create(&self.label)
            .set(days);
        if let Some(gap) =
            gap.filter(|_| days > previous_days && checkpoint.history_until.is_none())
        {
            tracing::warn!(%group, from = %format_rfc3339(gap), "inputs are kept beyond keep_input_for, because some of them have no stored output");
        }
    }
}
