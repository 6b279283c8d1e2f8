//! Applies the effects of evaluations: sends alerts, and stores samples and staleness markers.
//!
//! The outputs of independent rules are written together. Only if some samples are rejected is each
//! rule's output written separately, to find the rule at fault; writing the same sample again is
//! harmless.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::distribute::RegionMask;
use model::seam::{RejectReason, WriteBatch, WriteOrigin};
use model::{Failure, Labels, TenantId, stale_nan};

use crate::evaluation::OutgoingAlert;
use crate::group::{DueEvaluation, RuleResult, RunningGroup};
use crate::rule::Group;
use crate::sample::SampleValue;
use crate::templates::TemplateEnvironment;
use crate::twins::with_external_labels;

type Samples = Vec<(Labels, SampleValue)>;

/// The properties that all samples in one write of rule results share: their timestamp, and a bit
/// mask of the regions whose data the rule could not read.
#[derive(Clone, Copy)]
pub(crate) struct SampleMetadata {
    timestamp: i64,
    /// The regions that a global rule could not read.
    missing_regions: RegionMask,
}

impl From<i64> for SampleMetadata {
    fn from(timestamp: i64) -> Self {
        Self {
            timestamp,
            missing_regions: RegionMask::default(),
        }
    }
}

/// The pending output of one rule, and the error from evaluating or storing it.
struct RuleOutput {
    index: usize,
    started_at: i64,
    duration: Duration,
    samples: Samples,
    stale_series: Vec<Labels>,
    error: String,
}

impl Group {
    /// Returns the labels of an alert of this group with its tenant, and with the external labels
    /// that it does not already have.
    pub(crate) fn alert_labels_for_sending(
        &self,
        mut labels: Labels,
        has_tenancy: bool,
        template_env: &TemplateEnvironment,
    ) -> Labels {
        // `tenant` is an ordinary label without tenancy, and in the operator's rule files while the
        // default tenant has no name.
        if self.tenant != TenantId::anonymous() || self.is_from_api && has_tenancy {
            labels = self.tenant.with_tenant_label(&labels);
        }
        // Global alerts get no external labels, because every region must send the same alert.
        if model::scope::has_global_rule_scope_label(&labels) {
            return labels;
        }

        with_external_labels(&labels, &template_env.external_labels)
    }
}

impl RunningGroup {
    /// Applies the effects of independent rule evaluations: sends their alerts and stores their
    /// samples. Returns the number of samples.
    pub(crate) async fn send_alerts_and_store_samples(
        &self,
        results: Vec<RuleResult>,
        due: DueEvaluation,
        template_env: &TemplateEnvironment,
    ) -> usize {
        let timestamp = due.eval_time - self.group.query_offset;
        self.evaluated_at.store(due.eval_time, Ordering::Relaxed);

        let mut missing_regions = RegionMask::default();
        let mut alerts = Vec::new();
        let mut outputs = Vec::with_capacity(results.len());
        for RuleResult {
            index,
            started_at,
            duration,
            outcome,
        } in results
        {
            let samples = Vec::new();
            let stale_series = Vec::new();
            let mut output = RuleOutput {
                index,
                started_at,
                duration,
                samples,
                stale_series,
                error: String::new(),
            };
            match outcome {
                Err(error) => output.error = error,
                Ok(mut outcome) => {
                    // Multi-region rules are written one at a time, so the mask of unreadable
                    // regions is never overwritten by that of another such rule.
                    missing_regions = outcome.state.coverage.missing_region_mask();
                    outcome.alerts_to_send.retain_mut(|update| {
                        let alert = outcome.state.alerts.get_mut(&update.labels);
                        alert.is_none_or(|alert| self.prepare_update(alert, update))
                    });
                    self.rules[index].lock().0 = outcome.state;
                    alerts.extend(
                        outcome
                            .alerts_to_send
                            .into_iter()
                            .map(|alert| self.add_tenant_and_external_labels(alert, template_env)),
                    );
                    (output.samples, output.stale_series) = (outcome.samples, outcome.stale_series);
                    output.error = outcome.error.unwrap_or_default();
                }
            }
            outputs.push(output);
        }

        let metadata = SampleMetadata {
            timestamp,
            missing_regions,
        };
        let sent = async {
            if !alerts.is_empty() {
                self.shared.alerts.send_alerts(alerts).await;
            }
        };
        let written = async {
            self.write_rule_samples(&mut outputs, metadata, due.is_resumed)
                .await;
            self.mark_missing_series_stale(&mut outputs, metadata).await;
        };
        // The rule evaluation is complete only once its alerts are sent and its samples are stored:
        // a later evaluation would not detect an alert's resolution again, so that notification
        // would be lost.
        futures::join!(sent, written);

        let mut count = 0;
        for RuleOutput {
            index,
            started_at,
            duration,
            samples,
            error,
            ..
        } in outputs
        {
            count += if error.is_empty() { samples.len() } else { 0 };
            self.record_rule_health(index, started_at, duration, due.eval_time, error);
        }
        count
    }

    /// Prepares an alert for sending: sets its tenant, and adds the external labels that it does
    /// not already have.
    pub(crate) fn add_tenant_and_external_labels(
        &self,
        mut alert: OutgoingAlert,
        template_env: &TemplateEnvironment,
    ) -> OutgoingAlert {
        alert.owner = Some(self.group.tenant.clone());
        let has_tenancy = self.shared.settings.tenancy;
        alert.labels = self
            .group
            .alert_labels_for_sending(alert.labels, has_tenancy, template_env);
        alert
    }

    /// Stores the samples of all rules, and records which series each rule now has.
    async fn write_rule_samples(
        &self,
        outputs: &mut [RuleOutput],
        metadata: SampleMetadata,
        is_resumed: bool,
    ) {
        let all_samples: Vec<&(Labels, SampleValue)> =
            outputs.iter().flat_map(|output| &output.samples).collect();
        if all_samples.is_empty() {
            return;
        }

        let combined_result = self.write_samples(&all_samples, metadata, is_resumed).await;
        for output in outputs
            .iter_mut()
            .filter(|output| !output.samples.is_empty())
        {
            let outcome = match &combined_result {
                Ok(None) => Ok(None),
                Ok(Some(_)) => {
                    self.write_samples(
                        &output.samples.iter().collect::<Vec<_>>(),
                        metadata,
                        is_resumed,
                    )
                    .await
                }
                Err(failure) => Err(failure.clone()),
            };
            match outcome {
                Ok(rejected) => {
                    // Series that are held or no longer produced stay in the list until their
                    // staleness markers are stored.
                    let series = &mut self.rules[output.index].lock().0.series;
                    for (labels, _) in &output.samples {
                        if !series.contains(labels) {
                            Arc::make_mut(series).insert(labels.clone());
                        }
                    }
                    output.error = rejected.unwrap_or_default();
                }
                // After a failed write, the rule's list of previously written series stays
                // unchanged, so the next evaluation writes the current series and detects the stale
                // ones again.
                Err(failure) => {
                    output.error = format!("the samples were not stored: {failure}");
                    output.stale_series.clear();
                }
            }
        }
    }

    /// Stores staleness markers for the series that the rules no longer produce.
    async fn mark_missing_series_stale(
        &self,
        outputs: &mut [RuleOutput],
        metadata: SampleMetadata,
    ) {
        let stale_series: Vec<Labels> = outputs
            .iter()
            .flat_map(|output| output.stale_series.iter().cloned())
            .collect();
        if stale_series.is_empty() {
            return;
        }

        let outcome = self.write_stale_markers(&stale_series, metadata).await;
        for output in outputs
            .iter_mut()
            .filter(|output| !output.stale_series.is_empty())
        {
            match &outcome {
                Ok(()) => {
                    let marked: BTreeSet<&Labels> = output.stale_series.iter().collect();
                    let state = &mut self.rules[output.index].lock().0;
                    let remaining = state
                        .series
                        .iter()
                        .filter(|labels| !marked.contains(labels))
                        .cloned();
                    state.series = Arc::new(remaining.collect());
                }
                Err(failure) => {
                    output.error = format!("staleness markers were not stored: {failure}")
                }
            }
        }
    }

    /// Stores samples, and returns an error message if some were rejected. In a resumed evaluation,
    /// samples that are already stored are kept and are not an error.
    pub(crate) async fn write_samples(
        &self,
        samples: &[&(Labels, SampleValue)],
        metadata: SampleMetadata,
        is_resumed: bool,
    ) -> Result<Option<String>, Failure> {
        let report = self
            .shared
            .sink
            .write(build_write_batch(&self.group.tenant, samples, metadata))
            .await?;
        let is_error =
            |reason: &RejectReason| !is_resumed || *reason != RejectReason::DuplicateTimestamp;
        let rejected: u64 = report
            .rejected
            .iter()
            .filter(|(reason, _)| is_error(reason))
            .map(|(_, n)| n)
            .sum();
        let first_reason = report.first_reasons.first().cloned().unwrap_or_default();
        Ok((rejected > 0).then(|| {
            format!(
                "{rejected} of {} samples were rejected: {first_reason}",
                samples.len()
            )
        }))
    }

    /// Stores staleness markers. If another writer has continued a series, its sample is kept.
    pub(crate) async fn write_stale_markers(
        &self,
        series: &[Labels],
        metadata: SampleMetadata,
    ) -> Result<(), Failure> {
        let markers: Samples = series
            .iter()
            .map(|labels| (labels.clone(), SampleValue::Float(stale_nan())))
            .collect();
        let markers: Vec<&(Labels, SampleValue)> = markers.iter().collect();
        let report = self
            .shared
            .sink
            .write(build_write_batch(&self.group.tenant, &markers, metadata))
            .await?;

        let expected = [
            RejectReason::DuplicateTimestamp,
            RejectReason::OutOfOrder,
            RejectReason::TooOld,
        ];
        let unexpected = report
            .rejected
            .iter()
            .find(|(reason, _)| !expected.contains(reason));
        match unexpected {
            Some((reason, count)) => Err(Failure::invalid(format!(
                "{count} were rejected: {}",
                reason.as_str()
            ))),
            None => Ok(()),
        }
    }
}

/// Builds a write batch with one sample per series.
pub(crate) fn build_write_batch(
    tenant: &TenantId,
    samples: &[&(Labels, SampleValue)],
    metadata: SampleMetadata,
) -> WriteBatch {
    let SampleMetadata {
        timestamp,
        missing_regions,
    } = metadata;
    let mut batch = WriteBatch {
        origin: WriteOrigin::Rule,
        ..WriteBatch::new(tenant.clone())
    };
    for (labels, value) in samples {
        match value {
            SampleValue::Float(value) => batch.push(
                labels,
                [model::Sample {
                    timestamp,
                    value: *value,
                }],
                [],
            ),
            SampleValue::Histogram(histogram) => {
                batch.push(labels, [], [(timestamp, Arc::clone(histogram))]);
            }
        }
    }

    if !missing_regions.is_empty() {
        batch.starts = vec![missing_regions.to_start_timestamp(); batch.samples.len()];
        batch.histogram_starts = vec![missing_regions.to_start_timestamp(); batch.histograms.len()];
    }
    batch
}
