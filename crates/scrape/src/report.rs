//! The report series (`up` and others) that describe each scrape, and the batch of a whole scrape.
//!
//! Source: upstream `scrapeLoop.report` and
//! <https://prometheus.io/docs/concepts/jobs_instances/#automatically-generated-labels-and-time-series>.

use std::ops::Range;

use model::seam::{BatchSeries, FencingToken, ScrapeMark, Shared, WriteBatch};
use model::{
    LabelError, Labels, LabelsBuilder, METRIC_NAME, SCRAPE_REPORT_NAMES as NAMES, Sample, TenantId,
};

use crate::append::AppendStats;
use crate::cache::SeriesCache;

/// The values of the report series of one scrape.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Report {
    /// Whether the scrape succeeded.
    pub(crate) up: bool,
    /// The duration of the scrape in seconds.
    pub(crate) duration: f64,
    /// The number of samples in the scrape body (`scrape_samples_scraped`).
    pub(crate) scraped: u64,
    /// The number of samples after metric relabelling.
    pub(crate) after_relabelling: u64,
    /// The number of series that the previous scrape did not have.
    pub(crate) series_added: u64,
    /// The values of the additional report series; `None` unless the job enables
    /// `extra_scrape_metrics`.
    pub(crate) extra: Option<ExtraReport>,
}

/// The values of the series that `extra_scrape_metrics` adds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExtraReport {
    /// The scrape timeout in seconds.
    pub(crate) timeout: f64,
    /// The job's `sample_limit`.
    pub(crate) sample_limit: u64,
    /// The size of the decompressed scrape body in bytes, or −1 if it exceeded the body size limit.
    pub(crate) body_bytes: f64,
}

/// The encoded labels of a target's report series (`up` and others). They form the prefix of the
/// label buffer of the target's scrape cache.
#[derive(Debug)]
pub(crate) struct ReportLabels {
    bytes: Vec<u8>,
    ranges: [Range<u32>; NAMES.len()],
}

impl ReportLabels {
    /// Builds the report labels from the labels of a target.
    pub(crate) fn new(target: &Labels) -> Result<Self, LabelError> {
        let mut bytes = Vec::new();
        let mut ranges: [Range<u32>; NAMES.len()] = Default::default();
        for (range, name) in ranges.iter_mut().zip(NAMES) {
            let labels = LabelsBuilder::from_labels(target)
                .set(METRIC_NAME, name)
                .build()?;
            let start = bytes.len() as u32;
            bytes.extend_from_slice(labels.as_bytes());
            *range = start..bytes.len() as u32;
        }
        Ok(Self { bytes, ranges })
    }

    /// Creates a target's series cache that contains only the labels of the report series (`up` and
    /// others).
    pub(crate) fn new_series_cache(&self, budget: &crate::SeriesBudget) -> SeriesCache {
        SeriesCache::new(&self.bytes, budget)
    }
}

/// Builds the write batch of one scrape from its samples and its report series (`up` and others).
/// The label ranges in `appended` point into `label_bytes`.
pub(crate) fn build_scrape_batch(
    tenant: &TenantId,
    (mark, token): (ScrapeMark, Option<FencingToken>),
    label_bytes: &Shared<u8>,
    appended: AppendStats,
    labels: &ReportLabels,
    report: &Report,
) -> WriteBatch {
    let AppendStats {
        mut series,
        used_fast_path: is_steady,
        mut samples,
        mut starts,
        histograms,
        histogram_starts,
        exemplars,
        ..
    } = appended;

    let mut values = vec![
        f64::from(u8::from(report.up)),
        report.duration,
        report.scraped as f64,
        report.after_relabelling as f64,
        report.series_added as f64,
    ];
    if let Some(extra) = report.extra {
        values.extend([extra.timeout, extra.sample_limit as f64, extra.body_bytes]);
    }

    if !is_steady {
        let report_series = labels
            .ranges
            .iter()
            .take(values.len())
            .zip(samples.len() as u32..);
        series.extend(report_series.map(|(range, index)| BatchSeries {
            labels: range.clone(),
            samples: index..index + 1,
            ..BatchSeries::default()
        }));
    }
    samples.extend(values.into_iter().map(|value| Sample {
        timestamp: mark.timestamp,
        value,
    }));
    if !starts.is_empty() {
        starts.resize(samples.len(), 0);
    }

    WriteBatch {
        series,
        samples,
        starts,
        histograms,
        histogram_starts,
        exemplars,
        buffer: label_bytes.clone(),
        ..build_target_staleness_batch(tenant, mark, token)
    }
}

/// Builds the write batch for a target that is no longer scraped: a complete scrape without series,
/// which marks all of the target's series stale.
pub(crate) fn build_target_staleness_batch(
    tenant: &TenantId,
    mark: ScrapeMark,
    token: Option<FencingToken>,
) -> WriteBatch {
    WriteBatch {
        scrape: Some(mark),
        token,
        ..WriteBatch::new(tenant.clone())
    }
}
