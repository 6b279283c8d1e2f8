//! Applies the effects of evaluations: sends alerts, and stores samples and staleness markers.
//!
//! The outputs of independent rules are written together. Only if a part is rejected is each written separately, to find the
//! rule at fault; writing the same sample again is harmless.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::distribute::RegionMask;
use model::seam::{RejectReason, WriteBatch, WriteOrigin};
use model::{Failure, Labels, LabelsBuilder, TenantId, stale_nan};

use crate::group::{DueEvaluation, RuleResult, RunningGroup};
use crate::sample::SampleValue;
use crate::step::OutgoingAlert;
use crate::templates::TemplateEnvironment;

type Samples = Vec<(Labels, SampleValue)>;

/// What the samples of one write have in common.
#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    timestamp: i64,
    /// The regions that a global rule could not read.
    missing: RegionMask,
}

impl From<i64> for Stamp {
    fn from(timestamp: i64) -> Self {
        Self { timestamp, missing: RegionMask::default() }
    }
}

/// What a rule writes.
struct Writing {
    index: usize,
    at: i64,
    took: Duration,
    samples: Samples,
    ended: Vec<Labels>,
    error: String,
}

impl RunningGroup {
    /// Makes the effects of evaluations take place that do not depend on each other. Gives how many samples they made.
    pub(crate) async fn store(
        &self,
        computed: Vec<RuleResult>,
        due: DueEvaluation,
        around: &TemplateEnvironment,
    ) -> usize {
        let timestamp = due.slot - self.group.query_offset;
        self.evaluated_at.store(due.slot, Ordering::Relaxed);
        let mut missing = RegionMask::default();
        let (mut notices, mut writing) = (Vec::new(), Vec::with_capacity(computed.len()));
        for RuleResult { index, at, took, outcome } in computed {
            let (samples, ended) = (Vec::new(), Vec::new());
            let mut one = Writing { index, at, took, samples, ended, error: String::new() };
            match outcome {
                Err(error) => one.error = error,
                Ok(outcome) => {
                    // Global rules are stored one by one.
                    missing = outcome.state.coverage.mask();
                    self.rules[index].lock().0 = outcome.state;
                    notices.extend(outcome.notices.into_iter().map(|notice| self.outgoing(notice, around)));
                    (one.samples, one.ended) = (outcome.samples, outcome.ended);
                    one.error = outcome.error.unwrap_or_default();
                }
            }
            writing.push(one);
        }
        let stamp = Stamp { timestamp, missing };
        let sent = async {
            if !notices.is_empty() {
                self.shared.alerts.send(notices).await;
            }
        };
        let written = async {
            self.write_all(&mut writing, stamp, due.is_begun).await;
            self.end_all_of(&mut writing, stamp).await;
        };
        // The slot is done when both are: a resolved alert is found only once.
        futures::join!(sent, written);
        let mut count = 0;
        for Writing { index, at, took, samples, error, .. } in writing {
            count += if error.is_empty() { samples.len() } else { 0 };
            self.report(index, at, took, due.slot, error);
        }
        count
    }

    /// The alert with its owner, and with the server's external labels where it has none of these names itself.
    pub(crate) fn outgoing(&self, mut notice: OutgoingAlert, around: &TemplateEnvironment) -> OutgoingAlert {
        notice.owner = Some(self.group.tenant.clone());
        if let Some(tenant) = self.tenant_label() {
            notice.labels = tenant.label_alert(&notice.labels);
        }
        // Every region must send the same global alert.
        if model::scope::is_global(&notice.labels) {
            return notice;
        }
        let mut builder = LabelsBuilder::from_labels(&notice.labels);
        for (name, value) in
            around.external_labels.iter().filter(|(name, _)| notice.labels.get(name).is_none())
        {
            builder.set(name, value);
        }
        notice.labels = builder.build().unwrap_or(notice.labels);
        notice
    }

    /// The tenant that the label `tenant` of its alerts must name; `None` where that is a label like any other: without tenancy,
    /// and in the operator's files as long as the default tenant has no name.
    fn tenant_label(&self) -> Option<&TenantId> {
        let group = &self.group;
        let is_tenants =
            group.tenant != TenantId::anonymous() || group.stored && self.shared.settings.tenancy;
        is_tenants.then_some(&group.tenant)
    }

    /// Stores the samples, and notes the series that rules have now.
    async fn write_all(&self, writing: &mut [Writing], stamp: Stamp, is_begun: bool) {
        let all: Vec<&(Labels, SampleValue)> = writing.iter().flat_map(|one| &one.samples).collect();
        if all.is_empty() {
            return;
        }
        let together = self.write(&all, stamp, is_begun).await;
        for one in writing.iter_mut().filter(|one| !one.samples.is_empty()) {
            let outcome = match &together {
                Ok(None) => Ok(None),
                Ok(Some(_)) => self.write(&one.samples.iter().collect::<Vec<_>>(), stamp, is_begun).await,
                Err(failure) => Err(failure.clone()),
            };
            match outcome {
                Ok(rejected) => {
                    // Those that end are still there.
                    let series = one.samples.iter().map(|(labels, _)| labels).chain(&one.ended);
                    self.rules[one.index].lock().0.series = Arc::new(series.cloned().collect());
                    one.error = rejected.unwrap_or_default();
                }
                // They are tried again at the next slot; what ended is found anew then.
                Err(failure) => {
                    one.error = format!("the samples were not stored: {failure}");
                    one.ended.clear();
                }
            }
        }
    }

    /// Stores staleness markers for series that rules do not give any more.
    async fn end_all_of(&self, writing: &mut [Writing], stamp: Stamp) {
        let ended: Vec<Labels> = writing.iter().flat_map(|one| one.ended.iter().cloned()).collect();
        if ended.is_empty() {
            return;
        }
        let outcome = self.end(&ended, stamp).await;
        for one in writing.iter_mut().filter(|one| !one.ended.is_empty()) {
            match &outcome {
                Ok(()) => {
                    let gone: BTreeSet<&Labels> = one.ended.iter().collect();
                    let state = &mut self.rules[one.index].lock().0;
                    let left = state.series.iter().filter(|labels| !gone.contains(labels)).cloned();
                    state.series = Arc::new(left.collect());
                }
                Err(failure) => one.error = format!("staleness markers were not stored: {failure}"),
            }
        }
    }

    /// Stores samples; gives why some were rejected. Of a slot that was begun before, those that are there stay.
    pub(crate) async fn write(
        &self,
        samples: &[&(Labels, SampleValue)],
        stamp: Stamp,
        is_begun: bool,
    ) -> Result<Option<String>, Failure> {
        let report = self.shared.sink.write(batch(&self.group.tenant, samples, stamp)).await?;
        let counts = |reason: &RejectReason| !is_begun || *reason != RejectReason::DuplicateTimestamp;
        let rejected: u64 = report.rejected.iter().filter(|(reason, _)| counts(reason)).map(|(_, n)| n).sum();
        let first = report.first_reasons.first().cloned().unwrap_or_default();
        Ok((rejected > 0).then(|| format!("{rejected} of {} samples were rejected: {first}", samples.len())))
    }

    /// Stores staleness markers. Where a series goes on elsewhere, its sample stays.
    pub(crate) async fn end(&self, series: &[Labels], stamp: Stamp) -> Result<(), Failure> {
        let markers: Samples =
            series.iter().map(|labels| (labels.clone(), SampleValue::Float(stale_nan()))).collect();
        let markers: Vec<&(Labels, SampleValue)> = markers.iter().collect();
        let report = self.shared.sink.write(batch(&self.group.tenant, &markers, stamp)).await?;
        let expected = [RejectReason::DuplicateTimestamp, RejectReason::OutOfOrder, RejectReason::TooOld];
        let other = report.rejected.iter().find(|(reason, _)| !expected.contains(reason));
        match other {
            Some((reason, count)) => {
                Err(Failure::invalid(format!("{count} were rejected: {}", reason.as_str())))
            }
            None => Ok(()),
        }
    }
}

/// A batch with one sample a series.
pub(crate) fn batch(tenant: &TenantId, samples: &[&(Labels, SampleValue)], stamp: Stamp) -> WriteBatch {
    let Stamp { timestamp, missing } = stamp;
    let mut batch = WriteBatch { origin: WriteOrigin::Rule, ..WriteBatch::new(tenant.clone()) };
    for (labels, value) in samples {
        match value {
            SampleValue::Float(value) => batch.push(labels, [model::Sample { timestamp, value: *value }], []),
            SampleValue::Histogram(histogram) => {
                batch.push(labels, [], [(timestamp, Arc::clone(histogram))]);
            }
        }
    }
    if !missing.is_empty() {
        batch.starts = vec![missing.to_start(); batch.samples.len()];
        batch.histogram_starts = vec![missing.to_start(); batch.histograms.len()];
    }
    batch
}
