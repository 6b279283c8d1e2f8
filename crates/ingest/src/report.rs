//! The outcome of writing a batch, merged from the write router's own rejections and the reports of
//! the shards.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use model::seam::{
    Counts, RejectReason, Rejection, RunningTotal, ShardBatch, ShardReport, WriteBatch, WriteReport,
};
use model::time::format_rfc3339;
use model::{Histogram, Sample, SeriesRef};

use crate::metadata::StoredFamilies;
use crate::part::Part;
use crate::text::format_batch_series;

/// The maximum number of rejection messages in a `WriteReport`.
const MAX_MESSAGES: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct WriteOutcome {
    pub(crate) written: Counts,
    /// What relabelling dropped.
    pub(crate) dropped: Counts,
    pub(crate) rejected: BTreeMap<RejectReason, u64>,
    /// The number of histograms whose resolution was reduced.
    pub(crate) reduced_histograms: u64,
    /// The metric families of which the shards stored at least one series of this write. Collected
    /// only if the write's metadata is sent to the shards after its series.
    pub(crate) families: Option<StoredFamilies>,
    rejections: Vec<Rejection>,
    messages: Vec<String>,
    examples: BTreeMap<RejectReason, String>,
    totals: Vec<RunningTotal>,
}

impl WriteOutcome {
    /// Counts `n` samples as rejected. `message` is only called if its result will be kept.
    pub(crate) fn record_rejection(
        &mut self,
        rejection @ (_, _, reason): Rejection,
        n: u64,
        message: impl FnOnce() -> String,
    ) {
        self.rejections.push(rejection);
        *self.rejected.entry(reason).or_default() += n;
        if self.has_room_for_rejection_message(reason) {
            self.add_rejection_message(reason, message());
        }
    }

    fn has_room_for_rejection_message(&self, reason: RejectReason) -> bool {
        self.messages.len() < MAX_MESSAGES || !self.examples.contains_key(&reason)
    }

    fn add_rejection_message(&mut self, reason: RejectReason, message: String) {
        self.examples
            .entry(reason)
            .or_insert_with(|| message.clone());
        if self.messages.len() < MAX_MESSAGES {
            self.messages.push(message);
        }
    }

    /// Merges a shard's write `report` into the outcome. `part` holds the series of `batch` that
    /// were sent to that shard.
    pub(crate) fn merge_shard_write_report(
        &mut self,
        batch: &WriteBatch,
        part: &Part,
        report: &ShardReport,
    ) {
        self.written += report.written;
        if let Some(families) = &mut self.families {
            families.record_stored_metric_families(part, report);
        }
        for (reason, n) in &report.rejected {
            *self.rejected.entry(*reason).or_default() += n;
        }
        self.totals.extend(report.totals.iter().filter_map(|total| {
            Some(RunningTotal {
                series: part.origins.get(total.series as usize)?.series,
                ..total.clone()
            })
        }));

        let mut entries_by_sample = None;
        for (index, timestamp, reason) in &report.rejections {
            // A shard may name any entry of a series that the batch lists several times.
            let is_exact = reason.applies_to_whole_series()
                || has_sample_at(&part.batch, *index as usize, *timestamp);
            let entry = (report.refs.get(*index as usize).copied().flatten())
                .filter(|_| !is_exact && !reason.is_exemplar_reason())
                .and_then(|series_ref| {
                    let entries = entries_by_sample
                        .get_or_insert_with(|| last_entries_by_sample(&part.batch, report));
                    entries.get(&(series_ref, *timestamp)).copied()
                });
            if let Some(origin) = part.origins.get(entry.unwrap_or(*index as usize)) {
                self.rejections.push((origin.series, *timestamp, *reason));
            }

            // Keep only one series limit message, because each shard returns the same long
            // explanation.
            let is_repeated =
                *reason == RejectReason::SeriesLimit && self.examples.contains_key(reason);
            if is_repeated || !self.has_room_for_rejection_message(*reason) {
                continue;
            }

            let series = part
                .origins
                .get(*index as usize)
                .map(|origin| format_batch_series(batch, origin.series));
            let series = series.unwrap_or_else(|| "?".into());
            let explanation = match reason {
                RejectReason::TooOld if *timestamp >= part.batch.min_timestamp => {
                    "is older than the retention floor of its series, which follows from isobar.retention and the cluster's settings".into()
                }
                RejectReason::TooOld => {
                    let floor = part.batch.min_timestamp;
                    format!(
                        "is older than the retention floor {floor} ({}), which follows from the cluster's settings \"retention\" and \"retention-size\"",
                        format_rfc3339(floor)
                    )
                }
                RejectReason::TooFarAhead => {
                    format!("is too far in the future, the newest accepted is {}", part.batch.max_timestamp)
                }
                RejectReason::DuplicateTimestamp if batch.is_delta => {
                    "is one of too many deltas for that series and second; give each sender its own service.instance.id".into()
                }
                RejectReason::DuplicateTimestamp => {
                    "has a different value than the one stored at that time".into()
                }
                RejectReason::OutOfOrder => {
                    "is out of order, and outside storage.tsdb.out_of_order_time_window".into()
                }
                RejectReason::SeriesLimit => {
                    let limit = report.exceeded_limit.as_deref().unwrap_or("a series limit is reached");
                    format!("belongs to a new series, and {limit}")
                }
                RejectReason::Fenced => "comes from a scraper that no longer owns its target".into(),
                RejectReason::OutOfOrderExemplar => "is older than the newest one of the series, and outside storage.tsdb.out_of_order_time_window".into(),
                RejectReason::ExemplarWithoutSeries => "has no accompanying sample or histogram".into(),
                other => format!("was rejected: {}", other.as_str()),
            };

            let kind = match reason {
                RejectReason::OutOfOrderExemplar | RejectReason::ExemplarWithoutSeries => {
                    "exemplar"
                }
                _ => "sample",
            };
            self.add_rejection_message(
                *reason,
                format!("{kind} at {timestamp} of {series} {explanation}"),
            );
        }
    }

    pub(crate) fn into_write_report(self) -> WriteReport {
        let Self {
            mut written,
            dropped,
            rejected,
            rejections,
            messages: texts,
            examples,
            totals,
            ..
        } = self;
        written += dropped;
        WriteReport {
            written,
            rejected,
            rejections,
            first_reasons: texts,
            examples,
            totals,
        }
    }
}

/// Returns the floats and histograms of the series at `index` of a shard's batch.
fn samples_of_entry(batch: &ShardBatch, index: usize) -> (&[Sample], &[(i64, Arc<Histogram>)]) {
    let end_of = |index: usize| {
        batch
            .ends
            .get(index)
            .map_or((0, 0), |end| (end.0 as usize, end.1 as usize))
    };
    let (start, end) = (index.checked_sub(1).map_or((0, 0), end_of), end_of(index));
    (
        batch.samples.get(start.0..end.0).unwrap_or_default(),
        batch.histograms.get(start.1..end.1).unwrap_or_default(),
    )
}

/// May miss a sample of a series whose samples are not in time order.
fn has_sample_at(batch: &ShardBatch, index: usize, timestamp: i64) -> bool {
    let (floats, histograms) = samples_of_entry(batch, index);
    (floats.binary_search_by_key(&timestamp, |sample| sample.timestamp)).is_ok()
        || (histograms.binary_search_by_key(&timestamp, |(time, _)| *time)).is_ok()
}

/// Returns the index of the last entry of `batch` that has a sample, by series and timestamp.
fn last_entries_by_sample(
    batch: &ShardBatch,
    report: &ShardReport,
) -> HashMap<(SeriesRef, i64), usize> {
    let mut entries = HashMap::new();
    for (index, series_ref) in report.refs.iter().enumerate() {
        let (floats, histograms) = samples_of_entry(batch, index);
        let times = (floats.iter().map(|sample| sample.timestamp))
            .chain(histograms.iter().map(|(time, _)| *time));
        entries.extend(times.filter_map(|time| Some((((*series_ref)?, time), index))));
    }
    entries
}
