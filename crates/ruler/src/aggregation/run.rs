//! Runs an aggregation as a rule group: connects it to the cluster, and reports what it did.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, RejectReason, WriteBatch, WriteOrigin, WriteReport};
use model::time::format_rfc3339;
use model::{Failure, Labels, Matcher, Sample, TimeRange};

use super::checkpoint::Checkpoint;
use super::evaluate::{Entry, Report, evaluate};
use super::store::{Store, WriteMode};
use super::sum::Point;
use super::{Aggregation, DAY};
use crate::group::{DueEvaluation, RunningGroup};
use crate::sample::SampleValue;
use crate::seam::SeriesVisitor;

/// The cluster during one evaluation.
struct Cluster<'a> {
    group: &'a RunningGroup,
    due: tokio::sync::Mutex<DueEvaluation>,
    started: Duration,
}

impl Cluster<'_> {
    /// A long evaluation gives way to a reload, a shutdown and another node.
    async fn check_ownership(&self) -> Result<(), Failure> {
        if self.group.stop.is_cancelled() && self.elapsed() > Duration::from_secs(1) {
            return Err(Failure::internal("the aggregation was stopped"));
        }
        if !self.group.still_holds(&mut *self.due.lock().await).await {
            return Err(replaced());
        }
        Ok(())
    }
}

fn replaced() -> Failure {
    Failure::internal("another node has continued the aggregation")
}

/// Why samples are not stored, unless they have expired or are there already.
fn rejection(mut report: WriteReport) -> Option<String> {
    report
        .examples
        .retain(|reason, _| ![RejectReason::TooOld, RejectReason::DuplicateTimestamp].contains(reason));
    report.examples.into_values().next().map(|example| format!("outputs were rejected: {example}"))
}

impl Store for Cluster<'_> {
    fn scan(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        each: SeriesVisitor,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let (shared, tenant) = (&self.group.shared, &self.group.group.tenant);
        Box::pin(async move {
            self.check_ownership().await?;
            let _permit = shared.places.request(tenant).granted().await;
            shared.queries.scan(tenant, selectors, range, each).await
        })
    }

    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        self.group.shared.queries.may_have_samples(&self.group.group.tenant, selectors, range)
    }

    fn write(
        &self,
        series: Vec<(Labels, Vec<Point>)>,
        mode: WriteMode,
    ) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        let empty = WriteBatch::new(self.group.group.tenant.clone());
        let mut batch =
            WriteBatch { backfill: mode != WriteMode::Append, origin: WriteOrigin::Rule, ..empty };
        for (labels, points) in series {
            let (mut floats, mut histograms) = (Vec::new(), Vec::new());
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
            self.check_ownership().await?;
            let reports = match mode {
                WriteMode::Replace(range) => sink.replace(batch, range).await?,
                WriteMode::Append | WriteMode::Backfill => vec![sink.write(batch).await?],
            };
            Ok(reports.into_iter().find_map(rejection))
        })
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.group.shared.board.get(key)
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        self.group.shared.board.read(prefix)
    }

    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let changed = self.group.shared.board.change(key, before, Some(after));
        Box::pin(async move { changed.await?.then_some(()).ok_or_else(replaced) })
    }

    fn elapsed(&self) -> Duration {
        self.group.shared.clock.monotonic().saturating_sub(self.started)
    }
}

impl RunningGroup {
    /// Returns the number of output samples.
    pub(crate) async fn aggregate(&self, spec: &Arc<Aggregation>, due: DueEvaluation) -> usize {
        let (shared, tenant, time) = (&self.shared, &self.group.tenant, due.slot - spec.delay);
        let (started, at) = (shared.clock.monotonic(), shared.clock.now_ms());
        shared.metrics.evaluations.get_or_create(&self.label).inc();

        let cluster = Cluster { group: self, due: tokio::sync::Mutex::new(due), started };
        let legacy_key = format!("aggregation/{:032x}", self.group.hash());
        let entry = Entry { spec, tenant, legacy_key: &legacy_key };
        let report = tokio::sync::Mutex::new(Report::default());
        let attempt = || async {
            let (mut memory, mut report) = (self.aggregation.lock().await, report.lock().await);
            let checkpoint = evaluate(&cluster, entry, time, &mut memory, &mut report).await?;
            let recorded = shared.recorded_names.read().get(tenant).cloned().unwrap_or_default();
            let names = (&*recorded, std::mem::take(&mut report.relabeled_names));
            spec.publish_watermark(&cluster, tenant, &checkpoint, names).await?;
            Ok(checkpoint)
        };
        let outcome = self.persist(due.until, None, || Box::pin(attempt())).await;

        let report = report.into_inner();
        self.count(&report);
        if let Ok(checkpoint) = &outcome {
            self.show_progress(spec, checkpoint, time);
        }
        let error = outcome.err().map(|failure| failure.to_string()).or(report.problem);
        self.report(0, at, cluster.elapsed(), due.slot, error.unwrap_or_default());
        report.written_samples
    }

    fn count(&self, report: &Report) {
        let (metrics, group) = (&self.shared.metrics, &self.group.name);
        metrics.late_inputs.get_or_create(&self.label).inc_by(report.late);
        metrics.ignored_inputs.get_or_create(&self.label).inc_by(report.ignored);
        metrics.skipped_first_values.get_or_create(&self.label).inc_by(report.skipped_first_values);
        metrics.revised_outputs.get_or_create(&self.label).inc_by(report.revised_series as u64);
        if report.late > 0 {
            tracing::warn!(%group, samples = report.late, "input samples arrived too late for an aggregation; raise its settle to include them");
        }
        if report.ignored > 0 {
            tracing::warn!(%group, samples = report.ignored, "an aggregation ignored input samples that are not finite or have the wrong type");
        }
        if report.skipped_first_values > 0 {
            tracing::info!(%group, series = report.skipped_first_values, "an aggregation left out the first values of counters that seem older than their series");
        }
    }

    fn show_progress(&self, spec: &Aggregation, checkpoint: &Checkpoint, time: i64) {
        let group = &self.group.name;
        if let Some(until) = checkpoint.history_until {
            tracing::info!(%group, until = %format_rfc3339(until), "aggregating the existing history");
        }

        let oldest = checkpoint.buckets.first().map_or(time, |bucket| bucket.range.after);
        let gap = checkpoint.first_gap().filter(|_| spec.keep_input_for > 0).map(|gap| gap.max(oldest));
        let days =
            gap.map_or(0, |gap| ((time - spec.keep_input_for).div_euclid(DAY) - gap.div_euclid(DAY)).max(0));
        let before = self.shared.metrics.retained_days.get_or_create(&self.label).set(days);
        if let Some(gap) = gap.filter(|_| days > before && checkpoint.history_until.is_none()) {
            tracing::warn!(%group, from = %format_rfc3339(gap), "inputs are kept beyond keep_input_for, because some of them have no stored output");
        }
    }
}
