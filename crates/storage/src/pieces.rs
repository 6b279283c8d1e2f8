//! A batch whose entry would be too large, as several batches that are committed one after another.
//!
//! First come its samples and histograms, then its exemplars, whose series exist by then, and its metadata. The mark of a
//! scrape comes last, with every series of the scrape by its ref: a series without samples in a marked batch counts as
//! seen, so none gets a staleness marker for having come in another piece.
//!
//! Known series are checked all together (`ShardBatch::known_check`), so a piece that has samples of one names all.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{RejectReason, RunningTotal, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use model::{Failure, Histogram, MetricMetadata};

use crate::histogram_sum;

/// Bytes of an entry beside what is counted below.
const ENTRY: usize = 256;
/// Of the definitions of a series and its source, beside their texts.
const SERIES: usize = 64;
/// Of a row, beside its samples.
const ROW: usize = 36;
/// Of a sample in a row.
const SAMPLE: usize = 14;
/// Of a start timestamp.
const START: usize = 24;
/// Of a histogram beside its buckets, of an exemplar or of metadata beside their texts.
const RECORD: usize = 80;
/// Of a span, a bucket or a bound of a histogram.
const NUMBER: usize = 11;
/// When to send a batch again whose shard changed its leader between two pieces.
const RETRY: Duration = Duration::from_millis(100);

/// Positions in a batch's lists of samples and histograms.
type BatchOffsets = (usize, usize);

/// What a piece holds.
#[derive(Clone, Debug)]
enum Step {
    /// Samples and histograms from the first place to the second.
    Samples(BatchOffsets, BatchOffsets),
    Exemplars(Range<usize>),
    Metadata(Range<usize>),
    Mark,
}

/// The pieces of a batch. Each is planned only when the one before is applied.
#[derive(Debug)]
pub struct BatchPieces {
    batch: Arc<ShardBatch>,
    steps: VecDeque<Step>,
    /// Of the piece that was given last: which series of the batch its series are.
    origins: Vec<usize>,
    report: ShardReport,
}

impl BatchPieces {
    /// Cuts `batch` into pieces whose entries have about `max_bytes` at most; `None` when it fits as it is. Known series
    /// are taken to share rows; where each of them has a source of its own, an entry may have three times as much.
    ///
    /// A label set, histogram or exemplar that is larger by itself is rejected, and the rest is stored.
    pub fn of(batch: &Arc<ShardBatch>, max_bytes: usize) -> Option<Self> {
        let tenant = batch.tenant.as_ref().map_or(0, |tenant| tenant.as_str().len());
        let max = max_bytes.saturating_sub(ENTRY + 2 * tenant).max(1);
        // Nearly all batches are floats and metadata alone, and fit even if each has a row of its own.
        let floats =
            batch.samples.len() * (SAMPLE + ROW + START) + batch.series.iter().map(definition).sum::<usize>();
        let described =
            |item: &MetricMetadata| RECORD + item.family.len() + item.help.len() + item.unit.len();
        if floats + batch.metadata.iter().map(described).sum::<usize>() <= max
            && batch.histograms.is_empty()
            && batch.exemplars.is_empty()
        {
            return None;
        }
        let mut cutter = Cutter { max, steps: Vec::new(), used: 0, total: 0 };
        let mut report = ShardReport { refs: vec![None; batch.series.len()], ..ShardReport::default() };
        cut_samples(batch, &mut cutter, &mut report);
        for (at, (series, exemplar)) in batch.exemplars.iter().enumerate() {
            let of = *series as usize;
            if batch.series.get(of).is_some_and(|series| definition(series) > max) {
                reject(&mut report, of, exemplar.timestamp, RejectReason::ExemplarWithoutSeries);
            } else if !cutter.add(Step::Exemplars(at..at + 1), RECORD + exemplar.labels.as_bytes().len()) {
                reject(&mut report, of, exemplar.timestamp, RejectReason::ExemplarLabels);
            }
        }
        for (at, item) in batch.metadata.iter().enumerate() {
            let bytes = described(item);
            if !cutter.add(Step::Metadata(at..at + 1), bytes) {
                tracing::warn!(family = %item.family, bytes, max, "metadata is too long to be stored");
            }
        }
        if cutter.total <= max && report.rejected.is_empty() {
            return None;
        }
        let mut steps = VecDeque::from(cutter.steps);
        steps.extend(batch.scrape.map(|_| Step::Mark));
        Some(Self { batch: Arc::clone(batch), steps, origins: Vec::new(), report })
    }

    /// The next piece to commit; `None` when all are.
    #[allow(
        clippy::should_implement_trait,
        reason = "what comes next depends on the report of the one before"
    )]
    pub fn next(&mut self) -> Option<Arc<ShardBatch>> {
        let step = self.steps.pop_front()?;
        let batch = Arc::clone(&self.batch);
        let mut piece = match step {
            Step::Samples(from, until) => self.samples(&batch, from, until),
            Step::Exemplars(range) => {
                let mut wanted = vec![false; batch.series.len()];
                for (series, _) in &batch.exemplars[range.clone()] {
                    if let Some(wanted) = wanted.get_mut(*series as usize) {
                        *wanted = true;
                    }
                }
                let mut piece = self.list(|at| wanted[at]);
                let exemplars = batch.exemplars[range].iter().filter_map(|(series, exemplar)| {
                    let at = self.origins.binary_search(&(*series as usize)).ok()?;
                    Some((at as u32, exemplar.clone()))
                });
                piece.exemplars = exemplars.collect();
                piece
            }
            Step::Metadata(range) => {
                let mut piece = self.list(|_| false);
                piece.metadata = batch.metadata[range].to_vec();
                piece
            }
            Step::Mark => {
                let refs = std::mem::take(&mut self.report.refs);
                self.report.refs = refs.clone();
                // What has no ref was rejected as a whole.
                let mut piece =
                    self.list(|at| refs[at].is_some() || matches!(batch.series[at], ShardSeries::Known(_)));
                piece.scrape = batch.scrape;
                let untracked = |at: &usize| batch.untracked.get(*at).copied().unwrap_or(false);
                piece.untracked = self.origins.iter().map(untracked).collect();
                piece
            }
        };
        piece.ends.resize(piece.series.len(), (piece.samples.len() as u32, piece.histograms.len() as u32));
        Some(Arc::new(piece))
    }

    /// Takes the report of the piece given last.
    pub fn done(&mut self, report: ShardReport) {
        let all = &mut self.report;
        all.incarnation = report.incarnation;
        for (origin, reference) in self.origins.iter().zip(report.refs) {
            all.refs[*origin] = reference.or(all.refs[*origin]);
        }
        all.written += report.written;
        all.exceeded_limit = all.exceeded_limit.take().or(report.exceeded_limit);
        for (reason, count) in report.rejected {
            *all.rejected.entry(reason).or_default() += count;
        }
        let origin = |at: u32| self.origins.get(at as usize).map_or(0, |origin| *origin as u32);
        all.rejections.extend(report.rejections.into_iter().map(|(at, time, why)| (origin(at), time, why)));
        let totals = report.totals.into_iter();
        all.totals.extend(totals.map(|total| RunningTotal { series: origin(total.series), ..total }));
    }

    /// What the error of the piece given last says of the batch: refs that only the pieces before made known were lost with
    /// the leader, and the batch is to be sent again as it is.
    pub fn error(&self, error: ShardWriteError) -> ShardWriteError {
        let had_refs = self.batch.series.iter().any(|series| matches!(series, ShardSeries::Known(_)));
        match error {
            ShardWriteError::UnknownRefs if !had_refs => ShardWriteError::Failed(Failure::unavailable(
                "the shard leader changed while a large write was being stored in parts",
                RETRY,
            )),
            error => error,
        }
    }

    /// The report of the whole batch, once every piece is committed.
    pub fn finish(self) -> ShardReport {
        self.report
    }

    /// The samples and histograms between two places.
    fn samples(&mut self, batch: &ShardBatch, from: BatchOffsets, until: BatchOffsets) -> ShardBatch {
        let part = |at: usize| {
            let (first, end) =
                (at.checked_sub(1).map_or((0, 0), |before| end(batch, before)), end(batch, at));
            let samples = first.0.max(from.0)..end.0.min(until.0);
            let histograms = first.1.max(from.1)..end.1.min(until.1);
            (
                samples.start..samples.end.max(samples.start),
                histograms.start..histograms.end.max(histograms.start),
            )
        };
        let mut piece = self.list(|at| {
            let (samples, histograms) = part(at);
            !samples.is_empty() || !histograms.is_empty()
        });
        for at in &self.origins {
            let (samples, histograms) = part(*at);
            piece.starts.extend_from_slice(batch.starts.get(samples.clone()).unwrap_or_default());
            piece.samples.extend_from_slice(batch.samples.get(samples).unwrap_or_default());
            let starts = batch.histogram_starts.get(histograms.clone()).unwrap_or_default();
            piece.histogram_starts.extend_from_slice(starts);
            piece.histograms.extend_from_slice(batch.histograms.get(histograms).unwrap_or_default());
            piece.ends.push((piece.samples.len() as u32, piece.histograms.len() as u32));
        }
        piece
    }

    /// A batch of the series that are `wanted`, with nothing of them yet; by ref where a piece before made it known.
    fn list(&mut self, wanted: impl Fn(usize) -> bool) -> ShardBatch {
        let batch = &self.batch;
        let is_known = |at: usize| matches!(batch.series[at], ShardSeries::Known(_));
        let with_known = (0..batch.series.len()).any(|at| is_known(at) && wanted(at));
        let mut piece = ShardBatch {
            tenant: batch.tenant.clone(),
            epoch: batch.epoch,
            min_timestamp: batch.min_timestamp,
            max_timestamp: batch.max_timestamp,
            token: batch.token,
            ignores_window: batch.ignores_window,
            is_delta: batch.is_delta,
            origin: batch.origin,
            is_relayed: batch.is_relayed,
            ..ShardBatch::default()
        };
        if with_known {
            (piece.incarnation, piece.known_check) = (batch.incarnation, batch.known_check);
        }
        self.origins.clear();
        for (at, series) in batch.series.iter().enumerate() {
            if !(wanted(at) || with_known && is_known(at)) {
                continue;
            }
            self.origins.push(at);
            piece.replicas.extend(batch.replicas.get(at).cloned());
            piece.series.push(match (series, self.report.refs[at]) {
                (ShardSeries::New { labels, .. }, Some(reference)) => {
                    piece.known_check ^= labels.hash128();
                    if !with_known {
                        piece.incarnation = self.report.incarnation;
                    }
                    ShardSeries::Known(reference)
                }
                _ => series.clone(),
            });
        }
        piece
    }
}

/// Gathers steps up to a bound.
struct Cutter {
    max: usize,
    steps: Vec<Step>,
    /// Bytes of the last step.
    used: usize,
    total: usize,
}

impl Cutter {
    /// Adds what costs `bytes` to the last step, or as a new one; false when it is too large for any.
    fn add(&mut self, step: Step, bytes: usize) -> bool {
        if bytes > self.max {
            return false;
        }
        self.total += bytes;
        let fits = self.used + bytes <= self.max;
        match (self.steps.last_mut(), step) {
            (Some(Step::Samples(_, until)), Step::Samples(from, more)) if fits && *until == from => {
                *until = more
            }
            (Some(Step::Exemplars(all)), Step::Exemplars(more)) if fits && all.end == more.start => {
                all.end = more.end
            }
            (Some(Step::Metadata(all)), Step::Metadata(more)) if fits && all.end == more.start => {
                all.end = more.end
            }
            (_, step) => {
                self.steps.push(step);
                self.used = 0;
            }
        }
        self.used += bytes;
        true
    }
}

fn cut_samples(batch: &ShardBatch, cutter: &mut Cutter, report: &mut ShardReport) {
    let start = if batch.starts.is_empty() { 0 } else { START };
    // The entry holds a delta's running total, which has more buckets.
    let growth = if batch.is_delta { 2 * NUMBER * histogram_sum::MAX_BUCKETS as usize } else { 0 };
    let mut last_timestamp = None;
    let mut at: BatchOffsets = (0, 0);
    for (number, series) in batch.series.iter().enumerate() {
        let until = end(batch, number);
        let too_large = definition(series) > cutter.max;
        let mut definition = definition(series);
        while at.0 < until.0 {
            let timestamp = batch.samples.get(at.0).map(|sample| sample.timestamp);
            let row = if timestamp == last_timestamp { 0 } else { ROW };
            last_timestamp = timestamp;
            let next = (at.0 + 1, at.1);
            if too_large || !cutter.add(Step::Samples(at, next), definition + SAMPLE + row + start) {
                reject(report, number, timestamp.unwrap_or(0), RejectReason::LabelLimit);
            }
            (at, definition) = (next, 0);
        }
        while at.1 < until.1 {
            let next = (at.0, at.1 + 1);
            if let Some((timestamp, histogram)) = batch.histograms.get(at.1)
                && (too_large || !cutter.add(Step::Samples(at, next), definition + size(histogram) + growth))
            {
                let reason =
                    if too_large { RejectReason::LabelLimit } else { RejectReason::InvalidHistogram };
                reject(report, number, *timestamp, reason);
            } else {
                definition = 0;
            }
            at = next;
        }
    }
}

/// Bytes of a series' definition with its first sample, at most.
fn definition(series: &ShardSeries) -> usize {
    match series {
        ShardSeries::New { labels, .. } => SERIES + ROW + SAMPLE + START + labels.as_bytes().len(),
        ShardSeries::Known(_) => 0,
    }
}

/// Where the samples and histograms of a series end.
fn end(batch: &ShardBatch, series: usize) -> BatchOffsets {
    let end = batch.ends.get(series).or(batch.ends.last());
    end.map_or((0, 0), |end| (end.0 as usize, end.1 as usize))
}

/// About how many bytes a histogram has in an entry, at most.
fn size(histogram: &Histogram) -> usize {
    let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
    let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
    let bounds = histogram.custom_values.as_ref().map_or(0, |bounds| bounds.len());
    RECORD + NUMBER * (spans + buckets + bounds)
}

fn reject(report: &mut ShardReport, series: usize, timestamp: i64, reason: RejectReason) {
    *report.rejected.entry(reason).or_default() += 1;
    if report.rejections.len() < 100 {
        report.rejections.push((series as u32, timestamp, reason));
    }
}
