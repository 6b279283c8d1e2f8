//! The series that every scrape makes about itself, and the batch of a whole scrape.
//!
//! Source: upstream `scrapeLoop.report` and
//! <https://prometheus.io/docs/concepts/jobs_instances/#automatically-generated-labels-and-time-series>.

use std::ops::Range;

use model::seam::{BatchSeries, FencingToken, ScrapeMark, Shared, WriteBatch};
use model::{LabelError, Labels, LabelsBuilder, METRIC_NAME, SCRAPE_REPORT_NAMES as NAMES, Sample, TenantId};

use crate::append::AppendStats;
use crate::cache::SeriesCache;

/// What a scrape says of itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Report {
    /// It went well.
    pub(crate) up: bool,
    /// Time it took, seconds.
    pub(crate) duration: f64,
    /// See [`AppendStats`].
    pub(crate) scraped: u64,
    /// See [`AppendStats`].
    pub(crate) after_relabelling: u64,
    /// See [`AppendStats`].
    pub(crate) series_added: u64,
    /// Set with `extra_scrape_metrics`.
    pub(crate) extra: Option<ExtraReport>,
}

/// What `extra_scrape_metrics` adds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExtraReport {
    /// Timeout, seconds.
    pub(crate) timeout: f64,
    /// `sample_limit`.
    pub(crate) sample_limit: u64,
    /// Decoded bytes of the body; −1 when it was over its limit.
    pub(crate) body_bytes: f64,
}

/// The labels of a target's report series, in canonical bytes. They come first in the label bytes of its cache.
#[derive(Debug)]
pub(crate) struct ReportLabels {
    bytes: Vec<u8>,
    ranges: [Range<u32>; NAMES.len()],
}

impl ReportLabels {
    /// Those of a target with `target` labels.
    pub(crate) fn new(target: &Labels) -> Result<Self, LabelError> {
        let mut bytes = Vec::new();
        let mut ranges: [Range<u32>; NAMES.len()] = Default::default();
        for (range, name) in ranges.iter_mut().zip(NAMES) {
            let labels = LabelsBuilder::from_labels(target).set(METRIC_NAME, name).build()?;
            let start = bytes.len() as u32;
            bytes.extend_from_slice(labels.as_bytes());
            *range = start..bytes.len() as u32;
        }
        Ok(Self { bytes, ranges })
    }

    /// An empty cache for the target.
    pub(crate) fn cache(&self) -> SeriesCache {
        SeriesCache::new(&self.bytes)
    }
}

/// The batch of one scrape: what it found (`appended` over `label_bytes`) and its report.
pub(crate) fn batch(
    tenant: &TenantId,
    (mark, token): (ScrapeMark, Option<FencingToken>),
    label_bytes: &Shared<u8>,
    appended: AppendStats,
    labels: &ReportLabels,
    report: &Report,
) -> WriteBatch {
    let AppendStats {
        mut series,
        is_steady,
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
        let own = labels.ranges.iter().take(values.len()).zip(samples.len() as u32..);
        series.extend(own.map(|(range, at)| BatchSeries {
            labels: range.clone(),
            samples: at..at + 1,
            ..BatchSeries::default()
        }));
    }
    samples.extend(values.into_iter().map(|value| Sample { timestamp: mark.timestamp, value }));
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
        ..ended_batch(tenant, mark, token)
    }
}

/// The batch that says that a target has ended: its whole scrape has no series.
pub(crate) fn ended_batch(tenant: &TenantId, mark: ScrapeMark, token: Option<FencingToken>) -> WriteBatch {
    WriteBatch { scrape: Some(mark), token, ..WriteBatch::new(tenant.clone()) }
}
