//! Splits a write batch whose log entry would be too large into smaller batches, called pieces,
//! that are committed one after another.
//!
//! The samples and histograms come first, then the exemplars, whose series exist by then, and the
//! metadata. The scrape mark, which tells the shard that a scrape is complete, comes last and lists
//! every series of the scrape by its ref. A listed series counts as seen even without samples, so
//! no series gets a staleness marker because its samples were in another piece.
//!
//! One checksum covers all series that the batch names by ref
//! (`ShardBatch::known_series_checksum`), so a piece with samples of one such series lists all of
//! them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{
    RejectReason, RunningTotal, ShardBatch, ShardReport, ShardSeries, ShardWriteError,
};
use model::{Failure, Histogram, MetricMetadata};

use crate::histogram_sum;

/// The fixed overhead in bytes of the Raft log entry for a write batch.
const ENTRY_BYTES: usize = 256;
/// The estimated encoded size in bytes of the definitions of a series and of its scrape source (job
/// and instance), excluding their strings.
const SERIES_BYTES: usize = 64;
/// The estimated encoded size in bytes of a row (one target's samples at one timestamp), excluding
/// the samples themselves.
const ROW_BYTES: usize = 36;
/// The estimated encoded size in bytes of one float sample in a log entry.
const SAMPLE_BYTES: usize = 14;
/// The estimated encoded size in bytes of a start timestamp.
const START_BYTES: usize = 24;
/// The size in bytes of a histogram excluding its buckets, or of an exemplar or metadata excluding
/// their texts.
const RECORD_BYTES: usize = 80;
/// The size in bytes of a span, bucket or bound of a histogram.
const NUMBER_BYTES: usize = 11;
/// The delay before retrying a split batch whose shard changed its leader after only some pieces
/// were committed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A pair of indexes: one into a write batch's float samples, and one into its histograms.
type BatchOffsets = (usize, usize);

/// The content of one piece of an oversized write batch.
#[derive(Clone, Debug)]
enum PieceContent {
    /// The samples and histograms in a range of the batch, given by its start and end offsets.
    Samples(BatchOffsets, BatchOffsets),
    Exemplars(Range<usize>),
    Metadata(Range<usize>),
    Mark,
}

/// The pieces into which an oversized write batch is split. The log entry of each is
/// built only after that of the previous one is applied.
#[derive(Debug)]
pub struct BatchPieces {
    batch: Arc<ShardBatch>,
    pending: VecDeque<PieceContent>,
    /// For each series of the piece that `next` last returned, the index of that series in the
    /// original batch.
    origins: Vec<usize>,
    report: ShardReport,
}

impl BatchPieces {
    /// Splits a write `batch` into pieces whose Raft log entries have at most about
    /// `max_bytes`. Returns `None` if it fits into one entry. The estimate assumes that existing
    /// series share scrape targets; if each belongs to a different one, an entry may be three times
    /// as large.
    ///
    /// A label set, histogram or exemplar that exceeds the limit by itself is rejected, and the
    /// rest is stored.
    pub fn split_batch_if_too_large(batch: &Arc<ShardBatch>, max_bytes: usize) -> Option<Self> {
        let tenant_len = batch
            .tenant
            .as_ref()
            .map_or(0, |tenant_len| tenant_len.as_str().len());
        let limit = max_bytes
            .saturating_sub(ENTRY_BYTES + 2 * tenant_len)
            .max(1);

        // Fast path: nearly all batches have only floats and metadata, and fit into one log entry
        // even if every sample is encoded at its largest possible size.
        let float_bytes = batch.samples.len() * (SAMPLE_BYTES + ROW_BYTES + START_BYTES)
            + batch
                .series
                .iter()
                .map(max_encoded_new_series_bytes)
                .sum::<usize>();
        let metadata_bytes = |item: &MetricMetadata| {
            RECORD_BYTES + item.family.len() + item.help.len() + item.unit.len()
        };
        if float_bytes + batch.metadata.iter().map(metadata_bytes).sum::<usize>() <= limit
            && batch.histograms.is_empty()
            && batch.exemplars.is_empty()
        {
            return None;
        }

        let mut splitter = Splitter {
            max_bytes: limit,
            pieces: Vec::new(),
            last_piece_bytes: 0,
            total_bytes: 0,
        };
        let mut report = ShardReport {
            refs: vec![None; batch.series.len()],
            ..ShardReport::default()
        };
        split_samples_into_pieces(batch, &mut splitter, &mut report);
        for (index, (series, exemplar)) in batch.exemplars.iter().enumerate() {
            let series_index = *series as usize;
            if batch
                .series
                .get(series_index)
                .is_some_and(|series| max_encoded_new_series_bytes(series) > limit)
            {
                record_rejected_sample_in_report(
                    &mut report,
                    series_index,
                    exemplar.timestamp,
                    RejectReason::ExemplarWithoutSeries,
                );
            } else if !splitter.try_add_to_piece(
                PieceContent::Exemplars(index..index + 1),
                RECORD_BYTES + exemplar.labels.as_bytes().len(),
            ) {
                record_rejected_sample_in_report(
                    &mut report,
                    series_index,
                    exemplar.timestamp,
                    RejectReason::ExemplarLabels,
                );
            }
        }

        for (index, item) in batch.metadata.iter().enumerate() {
            let bytes = metadata_bytes(item);
            if !splitter.try_add_to_piece(PieceContent::Metadata(index..index + 1), bytes) {
                tracing::warn!(family = %item.family, bytes, max = limit, "metadata is too long to be stored");
            }
        }

        if splitter.total_bytes <= limit && report.rejected.is_empty() {
            return None;
        }
        let mut pieces = VecDeque::from(splitter.pieces);
        pieces.extend(batch.scrape.map(|_| PieceContent::Mark));
        Some(Self {
            batch: Arc::clone(batch),
            pending: pieces,
            origins: Vec::new(),
            report,
        })
    }

    /// Returns the next piece of the split batch to commit, or `None` when all pieces are
    /// committed.
    #[allow(
        clippy::should_implement_trait,
        reason = "the next piece depends on the report of the previous one"
    )]
    pub fn next(&mut self) -> Option<Arc<ShardBatch>> {
        let content = self.pending.pop_front()?;
        let batch = Arc::clone(&self.batch);

        let mut piece = match content {
            PieceContent::Samples(from, until) => {
                self.build_piece_with_samples(&batch, from, until)
            }
            PieceContent::Exemplars(range) => {
                let mut wanted = vec![false; batch.series.len()];
                for (series, _) in &batch.exemplars[range.clone()] {
                    if let Some(wanted) = wanted.get_mut(*series as usize) {
                        *wanted = true;
                    }
                }
                let mut piece = self.build_piece_with_series(|index| wanted[index]);
                let exemplars = batch.exemplars[range]
                    .iter()
                    .filter_map(|(series, exemplar)| {
                        let index = self.origins.binary_search(&(*series as usize)).ok()?;
                        Some((index as u32, exemplar.clone()))
                    });
                piece.exemplars = exemplars.collect();
                piece
            }
            PieceContent::Metadata(range) => {
                let mut piece = self.build_piece_with_series(|_| false);
                piece.metadata = batch.metadata[range].to_vec();
                piece
            }
            PieceContent::Mark => {
                let refs = std::mem::take(&mut self.report.refs);
                self.report.refs = refs.clone();
                // Leave out the series that were assigned no ref (series id) because all their
                // samples were rejected.
                let mut piece = self.build_piece_with_series(|index| {
                    refs[index].is_some() || matches!(batch.series[index], ShardSeries::Known(_))
                });
                piece.scrape = batch.scrape;
                let untracked =
                    |index: &usize| batch.untracked.get(*index).copied().unwrap_or(false);
                piece.untracked = self.origins.iter().map(untracked).collect();
                piece
            }
        };

        piece.ends.resize(
            piece.series.len(),
            (piece.samples.len() as u32, piece.histograms.len() as u32),
        );
        Some(Arc::new(piece))
    }

    /// Merges the write report of the piece that `next` last returned into the report of the
    /// whole batch.
    pub fn merge_piece_write_report(&mut self, report: ShardReport) {
        let merged = &mut self.report;
        merged.incarnation = report.incarnation;
        for (origin, reference) in self.origins.iter().zip(report.refs) {
            merged.refs[*origin] = reference.or(merged.refs[*origin]);
        }
        merged.written += report.written;
        merged.exceeded_limit = merged.exceeded_limit.take().or(report.exceeded_limit);
        for (reason, count) in report.rejected {
            *merged.rejected.entry(reason).or_default() += count;
        }

        let origin = |index: u32| {
            self.origins
                .get(index as usize)
                .map_or(0, |origin| *origin as u32)
        };
        merged.rejections.extend(
            report
                .rejections
                .into_iter()
                .map(|(index, time, reason)| (origin(index), time, reason)),
        );
        let totals = report.totals.into_iter();
        merged.totals.extend(totals.map(|total| RunningTotal {
            series: origin(total.series),
            ..total
        }));
    }

    /// Converts the write error of the current piece into an error of the whole batch. If a
    /// leader change invalidated series refs that only earlier pieces had obtained, the error
    /// is retryable, and the batch must be resent unchanged.
    pub fn to_whole_batch_write_error(&self, error: ShardWriteError) -> ShardWriteError {
        let had_refs = self
            .batch
            .series
            .iter()
            .any(|series| matches!(series, ShardSeries::Known(_)));
        match error {
            ShardWriteError::UnknownRefs if !had_refs => {
                ShardWriteError::Failed(Failure::unavailable(
                    "the shard leader changed while a large write was being stored in pieces",
                    RETRY_DELAY,
                ))
            }
            error => error,
        }
    }

    /// Returns the write report of the whole batch, once all its pieces are committed.
    pub fn into_write_report(self) -> ShardReport {
        self.report
    }

    /// Builds a piece with the samples and histograms of `batch` between the offsets `from` and
    /// `until`.
    fn build_piece_with_samples(
        &mut self,
        batch: &ShardBatch,
        from: BatchOffsets,
        until: BatchOffsets,
    ) -> ShardBatch {
        let ranges_of = |index: usize| {
            let first = index
                .checked_sub(1)
                .map_or((0, 0), |before| series_sample_end_offsets(batch, before));
            let end = series_sample_end_offsets(batch, index);
            let samples = first.0.max(from.0)..end.0.min(until.0);
            let histograms = first.1.max(from.1)..end.1.min(until.1);
            (
                samples.start..samples.end.max(samples.start),
                histograms.start..histograms.end.max(histograms.start),
            )
        };

        let mut piece = self.build_piece_with_series(|index| {
            let (samples, histograms) = ranges_of(index);
            !samples.is_empty() || !histograms.is_empty()
        });
        for index in &self.origins {
            let (samples, histograms) = ranges_of(*index);
            piece
                .starts
                .extend_from_slice(batch.starts.get(samples.clone()).unwrap_or_default());
            piece
                .samples
                .extend_from_slice(batch.samples.get(samples).unwrap_or_default());
            let starts = batch
                .histogram_starts
                .get(histograms.clone())
                .unwrap_or_default();
            piece.histogram_starts.extend_from_slice(starts);
            piece
                .histograms
                .extend_from_slice(batch.histograms.get(histograms).unwrap_or_default());
            piece
                .ends
                .push((piece.samples.len() as u32, piece.histograms.len() as u32));
        }
        piece
    }

    /// Builds a piece of a split write that lists the series passing `is_wanted`, without any
    /// samples yet. If the shard returned a series ref for an earlier piece, the series is
    /// listed by that ref.
    fn build_piece_with_series(&mut self, is_wanted: impl Fn(usize) -> bool) -> ShardBatch {
        let batch = &self.batch;
        let is_known = |index: usize| matches!(batch.series[index], ShardSeries::Known(_));
        let has_known_series =
            (0..batch.series.len()).any(|index| is_known(index) && is_wanted(index));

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
        if has_known_series {
            (piece.incarnation, piece.known_series_checksum) =
                (batch.incarnation, batch.known_series_checksum);
        }

        self.origins.clear();
        for (index, series) in batch.series.iter().enumerate() {
            if !(is_wanted(index) || has_known_series && is_known(index)) {
                continue;
            }
            self.origins.push(index);
            piece.replicas.extend(batch.replicas.get(index).cloned());
            piece.series.push(match (series, self.report.refs[index]) {
                (ShardSeries::New { labels, .. }, Some(reference)) => {
                    piece.known_series_checksum ^= labels.hash128();
                    if !has_known_series {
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

/// Groups the samples, exemplars and metadata of a write batch into pieces of bounded
/// size.
struct Splitter {
    max_bytes: usize,
    pieces: Vec<PieceContent>,
    /// The size in bytes of the piece that is currently being filled.
    last_piece_bytes: usize,
    total_bytes: usize,
}

impl Splitter {
    /// Adds `item`, of size `bytes`, to the last piece, or starts a new piece. Returns
    /// `false` if the item is too large for any piece.
    fn try_add_to_piece(&mut self, item: PieceContent, bytes: usize) -> bool {
        if bytes > self.max_bytes {
            return false;
        }

        self.total_bytes += bytes;
        let fits = self.last_piece_bytes + bytes <= self.max_bytes;
        match (self.pieces.last_mut(), item) {
            (Some(PieceContent::Samples(_, until)), PieceContent::Samples(from, added))
                if fits && *until == from =>
            {
                *until = added
            }
            (Some(PieceContent::Exemplars(range)), PieceContent::Exemplars(added))
                if fits && range.end == added.start =>
            {
                range.end = added.end
            }
            (Some(PieceContent::Metadata(range)), PieceContent::Metadata(added))
                if fits && range.end == added.start =>
            {
                range.end = added.end
            }
            (_, item) => {
                self.pieces.push(item);
                self.last_piece_bytes = 0;
            }
        }
        self.last_piece_bytes += bytes;
        true
    }
}

fn split_samples_into_pieces(
    batch: &ShardBatch,
    splitter: &mut Splitter,
    report: &mut ShardReport,
) {
    let start_bytes = if batch.starts.is_empty() {
        0
    } else {
        START_BYTES
    };
    // For a delta histogram the log entry stores the running total, which can have more buckets, so
    // reserve space for them.
    let growth = if batch.is_delta {
        2 * NUMBER_BYTES * histogram_sum::MAX_BUCKETS as usize
    } else {
        0
    };

    let mut last_timestamp = None;
    let mut offsets: BatchOffsets = (0, 0);
    for (number, series) in batch.series.iter().enumerate() {
        let until = series_sample_end_offsets(batch, number);
        let too_large = max_encoded_new_series_bytes(series) > splitter.max_bytes;
        let mut definition_bytes = max_encoded_new_series_bytes(series);

        while offsets.0 < until.0 {
            let timestamp = batch.samples.get(offsets.0).map(|sample| sample.timestamp);
            let row_bytes = if timestamp == last_timestamp {
                0
            } else {
                ROW_BYTES
            };
            last_timestamp = timestamp;
            let next = (offsets.0 + 1, offsets.1);
            if too_large
                || !splitter.try_add_to_piece(
                    PieceContent::Samples(offsets, next),
                    definition_bytes + SAMPLE_BYTES + row_bytes + start_bytes,
                )
            {
                record_rejected_sample_in_report(
                    report,
                    number,
                    timestamp.unwrap_or(0),
                    RejectReason::LabelLimit,
                );
            }
            (offsets, definition_bytes) = (next, 0);
        }

        while offsets.1 < until.1 {
            let next = (offsets.0, offsets.1 + 1);
            if let Some((timestamp, histogram)) = batch.histograms.get(offsets.1)
                && (too_large
                    || !splitter.try_add_to_piece(
                        PieceContent::Samples(offsets, next),
                        definition_bytes + max_encoded_histogram_bytes(histogram) + growth,
                    ))
            {
                let reason = if too_large {
                    RejectReason::LabelLimit
                } else {
                    RejectReason::InvalidHistogram
                };
                record_rejected_sample_in_report(report, number, *timestamp, reason);
            } else {
                definition_bytes = 0;
            }
            offsets = next;
        }
    }
}

/// Returns an upper bound on the size in bytes of a series' definition with its first sample.
fn max_encoded_new_series_bytes(series: &ShardSeries) -> usize {
    match series {
        ShardSeries::New { labels, .. } => {
            SERIES_BYTES + ROW_BYTES + SAMPLE_BYTES + START_BYTES + labels.as_bytes().len()
        }
        ShardSeries::Known(_) => 0,
    }
}

/// Returns the offsets at which the samples and histograms of a series end.
fn series_sample_end_offsets(batch: &ShardBatch, series: usize) -> BatchOffsets {
    let end = batch.ends.get(series).or(batch.ends.last());
    end.map_or((0, 0), |end| (end.0 as usize, end.1 as usize))
}

/// Returns an approximate upper bound on the size of a histogram in an entry, in bytes.
fn max_encoded_histogram_bytes(histogram: &Histogram) -> usize {
    let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
    let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
    let bounds = histogram
        .custom_values
        .as_ref()
        .map_or(0, |bounds| bounds.len());
    RECORD_BYTES + NUMBER_BYTES * (spans + buckets + bounds)
}

fn record_rejected_sample_in_report(
    report: &mut ShardReport,
    series: usize,
    timestamp: i64,
    reason: RejectReason,
) {
    *report.rejected.entry(reason).or_default() += 1;
    report.rejections.push((series as u32, timestamp, reason));
}
