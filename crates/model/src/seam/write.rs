//! Writing samples: used by `scrape`, `api` and `ingest`, implemented by `ingest` and `replication`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::shared::{Shared, WeakListRef};
use super::{BoxFuture, FencingToken, HaReplica};
use crate::{
    Epoch, Exemplar, Failure, Histogram, LabelError, Labels, LabelsBuilder, MetricMetadata, NodeId, Sample,
    SeriesRef, ShardId, TenantId,
};

/// The most bytes of one entry of a shard's log. Larger batches become several entries; what the log and the messages
/// between nodes take follows from it.
pub const MAX_ENTRY_BYTES: usize = 8 << 20;

/// Decodes a label region of a batch's buffer.
pub type DecodeLabels = fn(region: &[u8], into: &mut LabelsBuilder) -> Result<(), LabelError>;

/// The labels of a batch whose regions hold only digests of them: few of its series are new to whoever asks.
pub trait LabelResolver: std::fmt::Debug + Send + Sync {
    /// The label bytes that `region` stands for.
    fn spell(&self, region: &Range<u32>) -> Vec<u8>;

    /// How many bytes those of all series are.
    fn bytes(&self) -> usize;
}

/// One series of a [`WriteBatch`].
#[derive(Clone, Debug, Default)]
pub struct BatchSeries {
    /// Where in the buffer its labels stand, in the batch's label coding or as a digest. The same bytes always mean the same
    /// series, so they serve as a cache key; two different regions may mean the same series.
    pub labels: Range<u32>,
    /// Its floats in `samples`.
    pub samples: Range<u32>,
    /// Its histograms in `histograms`.
    pub histograms: Range<u32>,
    /// Its exemplars in `exemplars`.
    pub exemplars: Range<u32>,
    /// Of a scrape: leave this series out of staleness tracking (it came with its own timestamps).
    pub untracked: bool,
}

/// What produced a batch, which decides the limits that apply to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum WriteOrigin {
    /// A client.
    #[default]
    External,
    /// A rule, an SLO or an aggregation.
    Rule,
    /// The scraper: the series of a target, followed by the report of the scrape.
    Scrape,
    /// An import of history.
    Import,
}

/// Samples of one tenant as they came in, not yet routed.
#[derive(Clone, Debug)]
pub struct WriteBatch {
    /// Whose.
    pub tenant: TenantId,
    /// What label regions point into: a decompressed request body, or canonical label bytes.
    pub buffer: Shared<u8>,
    /// Decodes a label region; its address also tells label codings apart in caches.
    pub decode_labels: DecodeLabels,
    /// Set where regions are digests: gives what `decode_labels` takes.
    pub spelling: Option<Arc<dyn LabelResolver>>,
    /// The series. The same series may appear more than once. A scrape that finds the series of the one before has the same
    /// list and buffer.
    pub series: Shared<BatchSeries>,
    /// Floats of all series.
    pub samples: Vec<Sample>,
    /// Start timestamps, one for each of `samples` (0 = unknown); empty when none is known.
    pub starts: Vec<i64>,
    /// Histograms of all series: (timestamp, histogram).
    pub histograms: Vec<(i64, Arc<Histogram>)>,
    /// Start timestamps, one for each of `histograms` (0 = unknown); empty when none is known.
    pub histogram_starts: Vec<i64>,
    /// Exemplars of all series.
    pub exemplars: Vec<Exemplar>,
    /// Metadata of metric families.
    pub metadata: Vec<MetricMetadata>,
    /// Set when this is the outcome of scraping one target.
    pub scrape: Option<ScrapeMark>,
    /// Under which right it is written; `None` where nobody else could have it.
    pub token: Option<FencingToken>,
    /// Set for a backfill of recording rules, to which the out-of-order time window does not apply.
    pub backfill: bool,
    /// The samples are increments, which the shard leader adds to the running total of their series.
    pub is_delta: bool,
    /// Set for remote write, the only samples in which HA pairs are deduplicated.
    pub is_remote_write: bool,
    /// What produced it. Scrapes and imports need not set it: see [`Self::effective_origin`].
    pub origin: WriteOrigin,
}

impl WriteBatch {
    /// A batch without series, for labels in canonical bytes.
    pub fn new(tenant: TenantId) -> Self {
        Self {
            tenant,
            buffer: Shared::default(),
            decode_labels: decode_canonical,
            spelling: None,
            series: Shared::default(),
            samples: Vec::new(),
            starts: Vec::new(),
            histograms: Vec::new(),
            histogram_starts: Vec::new(),
            exemplars: Vec::new(),
            metadata: Vec::new(),
            scrape: None,
            token: None,
            backfill: false,
            is_delta: false,
            is_remote_write: false,
            origin: WriteOrigin::External,
        }
    }

    /// What produced it, including scrapes and imports.
    pub fn effective_origin(&self) -> WriteOrigin {
        match self.origin {
            WriteOrigin::External if self.scrape.is_some() => WriteOrigin::Scrape,
            WriteOrigin::External if self.backfill => WriteOrigin::Import,
            origin => origin,
        }
    }

    /// The region of one of its series, for recognising it; empty when it lies outside of the buffer.
    #[inline]
    pub fn region(&self, series: &BatchSeries) -> &[u8] {
        self.buffer.get(series.labels.start as usize..series.labels.end as usize).unwrap_or_default()
    }

    /// The labels of one of its series, as `decode_labels` takes them.
    pub fn label_bytes(&self, series: &BatchSeries) -> Cow<'_, [u8]> {
        match &self.spelling {
            Some(spelling) => Cow::Owned(spelling.spell(&series.labels)),
            None => Cow::Borrowed(self.region(series)),
        }
    }

    /// The labels of one of its series; `builder` is scratch. Fails where they are no label set.
    pub fn labels(&self, series: &BatchSeries, builder: &mut LabelsBuilder) -> Result<Labels, LabelError> {
        (self.decode_labels)(&self.label_bytes(series), builder)?;
        builder.build()
    }

    /// For recognising the series of this batch.
    pub fn met_series(&self) -> WeakSeriesRef {
        WeakSeriesRef { buffer: self.buffer.met(), series: self.series.met() }
    }

    /// Whether its series are those, with their ranges and labels: then it shares them with the batch that was met.
    pub fn has_series(&self, met: &WeakSeriesRef) -> bool {
        self.series.is(&met.series) && self.buffer.is(&met.buffer)
    }

    /// Adds a series with its samples. Only to a batch for labels in canonical bytes.
    pub fn push(
        &mut self,
        labels: &Labels,
        samples: impl IntoIterator<Item = Sample>,
        histograms: impl IntoIterator<Item = (i64, Arc<Histogram>)>,
    ) {
        let before = (self.buffer.len() as u32, self.samples.len() as u32, self.histograms.len() as u32);
        self.buffer.extend_from_slice(labels.as_bytes());
        self.samples.extend(samples);
        self.histograms.extend(histograms);
        self.series.push(BatchSeries {
            labels: before.0..self.buffer.len() as u32,
            samples: before.1..self.samples.len() as u32,
            histograms: before.2..self.histograms.len() as u32,
            ..BatchSeries::default()
        });
    }
}

/// Recognises the series of a batch when others have them too; keeps none of them.
#[derive(Debug)]
pub struct WeakSeriesRef {
    buffer: WeakListRef<u8>,
    series: WeakListRef<BatchSeries>,
}

impl WeakSeriesRef {
    /// Whether no batch can have them any more.
    pub fn are_gone(&self) -> bool {
        self.series.is_gone()
    }
}

/// Says that a batch is the whole outcome of one scrape of one target: slots that this target fed before and that
/// are absent now get staleness markers, made by the shard's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrapeMark {
    /// The target: a stable hash of job name and the target's labels after relabelling. Same on every node.
    pub target: u64,
    /// The scrape's timestamp, ms: that of the staleness markers.
    pub timestamp: i64,
}

/// Decodes canonical label bytes (see [`Labels`]).
pub fn decode_canonical(region: &[u8], into: &mut LabelsBuilder) -> Result<(), LabelError> {
    into.clear();
    for (name, value) in &Labels::from_canonical(region)? {
        into.set(name, value);
    }
    Ok(())
}

/// How many of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Floats.
    pub samples: u64,
    /// Histograms.
    pub histograms: u64,
    /// Exemplars.
    pub exemplars: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, more: Self) {
        self.samples += more.samples;
        self.histograms += more.histograms;
        self.exemplars += more.exemplars;
    }
}

/// Why single samples or series were not stored, though the rest of the request was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RejectReason {
    /// The label set breaks a rule (no name, bad UTF-8, repeated name …).
    InvalidLabels,
    /// A label limit (count, name length, value length) is exceeded.
    LabelLimit,
    /// The tenant's series limit is reached.
    SeriesLimit,
    /// Older than the retention floor.
    TooOld,
    /// Too far in the future.
    TooFarAhead,
    /// Another value is already stored at that timestamp; the first value stays.
    DuplicateTimestamp,
    /// Older than the newest sample of its series, and outside the out-of-order time window.
    OutOfOrder,
    /// A histogram that contradicts itself.
    InvalidHistogram,
    /// Written under an older lease or epoch than the shard accepts.
    Fenced,
    /// An exemplar that is older than the newest one of its series.
    OutOfOrderExemplar,
    /// An exemplar of a series that has no sample.
    ExemplarWithoutSeries,
    /// An exemplar whose labels are too long or no label set.
    ExemplarLabels,
}

impl RejectReason {
    /// Whether it concerns exemplars, not samples.
    pub fn is_of_exemplars(self) -> bool {
        matches!(self, Self::OutOfOrderExemplar | Self::ExemplarWithoutSeries | Self::ExemplarLabels)
    }

    /// The word used in messages and as a metric's label value.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidLabels => "invalid_labels",
            Self::LabelLimit => "label_limit",
            Self::SeriesLimit => "series_limit",
            Self::TooOld => "too_old",
            Self::TooFarAhead => "too_far_in_future",
            Self::DuplicateTimestamp => "duplicate_timestamp",
            Self::OutOfOrder => "out_of_order",
            Self::InvalidHistogram => "invalid_histogram",
            Self::Fenced => "fenced",
            Self::OutOfOrderExemplar => "out_of_order_exemplar",
            Self::ExemplarWithoutSeries => "exemplar_without_series",
            Self::ExemplarLabels => "exemplar_labels",
        }
    }
}

/// The sample that was stored for a delta: the sum of all deltas of its series so far.
#[derive(Clone, Debug)]
pub struct RunningTotal {
    /// Index of the series in the batch.
    pub series: u32,
    /// Timestamp and, unless there is a histogram, value.
    pub sample: Sample,
    /// The value, if it is a histogram.
    pub histogram: Option<Arc<Histogram>>,
    /// Start timestamp of the first delta in the sum; 0 = unknown.
    pub start: i64,
}

/// What became of a batch whose valid part is committed.
#[derive(Clone, Debug, Default)]
pub struct WriteReport {
    /// Stored, including those that were already there with the same value.
    pub written: Counts,
    /// Rejected samples, histograms and exemplars by reason.
    pub rejected: BTreeMap<RejectReason, u64>,
    /// Texts of the first few rejections, naming the series and the limit.
    pub first_reasons: Vec<String>,
    /// One such text for each reason, where the sink has one.
    pub examples: BTreeMap<RejectReason, String>,
    /// For a batch of deltas; in time order for each series.
    pub totals: Vec<RunningTotal>,
}

impl WriteReport {
    /// Whether everything was stored.
    pub fn is_complete(&self) -> bool {
        self.rejected.is_empty()
    }
}

/// Takes samples and answers once the valid ones are committed: fsynced on a majority of each shard concerned.
pub trait SampleSink: Send + Sync {
    /// Writes the batch. `Ok` means that everything not listed as rejected is durable. An error means unknown: some
    /// of it may be stored; sending the same batch again is harmless.
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>>;

    /// Writes the batch in place of the samples that its series have in the range, with a report for each part. After an error
    /// the old and the new samples may both be missing.
    fn replace(
        &self,
        _: WriteBatch,
        _: crate::TimeRange,
    ) -> BoxFuture<'_, Result<Vec<WriteReport>, Failure>> {
        Box::pin(std::future::ready(Err(Failure::internal("this sink cannot replace samples"))))
    }
}

/// One series of a [`ShardBatch`]: either already known to the shard, or with its full definition.
#[derive(Clone, Debug)]
pub enum ShardSeries {
    /// Known by the ref that the shard's leader gave before.
    Known(SeriesRef),
    /// Not known to the router: the leader looks it up or creates it.
    New {
        /// The canonical labels.
        labels: Labels,
        /// The placement key (`topology::placement_key`).
        key: u64,
    },
}

/// Samples of one tenant for one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardBatch {
    /// Whose; `None` only in an empty batch.
    pub tenant: Option<TenantId>,
    /// Epoch of the shard map that the router used.
    pub epoch: Epoch,
    /// The incarnation of the shard's refs that the known refs belong to (0 when there are none).
    pub incarnation: u64,
    /// XOR of [`SeriesRef`]-independent label hashes (`Labels::hash128`) of the known series, for the leader to check.
    pub known_check: u128,
    /// The series and the end of each one's samples and histograms: series i has `samples[ends[i-1].0..ends[i].0]`
    /// and `histograms[ends[i-1].1..ends[i].1]`.
    pub series: Vec<ShardSeries>,
    /// See `series`.
    pub ends: Vec<(u32, u32)>,
    /// For each series: left out of staleness tracking. Empty = none is.
    pub untracked: Vec<bool>,
    /// For each series: the replica of an HA pair that sent it. Empty = none did. Older nodes cannot decode a batch with any.
    pub replicas: Vec<Option<Arc<HaReplica>>>,
    /// Only with `replicas`: the request had series of several, so it came through a relay. Older nodes ignore it.
    pub is_relayed: bool,
    /// Floats.
    pub samples: Vec<Sample>,
    /// Start timestamps of `samples`, or empty.
    pub starts: Vec<i64>,
    /// Histograms.
    pub histograms: Vec<(i64, Arc<Histogram>)>,
    /// Start timestamps of `histograms`, or empty.
    pub histogram_starts: Vec<i64>,
    /// Exemplars: (index of the series, exemplar).
    pub exemplars: Vec<(u32, Exemplar)>,
    /// Metadata of metric families (routed to the shard of the family's hash).
    pub metadata: Vec<MetricMetadata>,
    /// Set when this is (this shard's part of) the whole outcome of one scrape.
    pub scrape: Option<ScrapeMark>,
    /// Under which right it is written; `None` where nobody else could have it.
    pub token: Option<FencingToken>,
    /// Samples before this are rejected as too old (the retention floor as the router sees it), ms.
    pub min_timestamp: i64,
    /// Samples after this are rejected as too far ahead, ms.
    pub max_timestamp: i64,
    /// The out-of-order time window does not apply. Older nodes cannot decode a batch that has it set.
    pub ignores_window: bool,
    /// See [`WriteBatch::is_delta`]. Older nodes cannot decode a batch that has it set.
    pub is_delta: bool,
    /// What produced it. Older nodes ignore it, and their batches arrive as [`WriteOrigin::External`].
    pub origin: WriteOrigin,
}

/// The answer to a committed [`ShardBatch`].
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// Incarnation of the refs below.
    pub incarnation: u64,
    /// One ref for each series of the batch, in order; `None` where the series was rejected.
    pub refs: Vec<Option<SeriesRef>>,
    /// Stored, already there with the same value, or covered by another replica of an HA pair.
    pub written: Counts,
    /// Rejections: (index of the series, timestamp, reason). Long lists are cut; `rejected` counts all.
    pub rejections: Vec<(u32, i64, RejectReason)>,
    /// All rejections by reason.
    pub rejected: BTreeMap<RejectReason, u64>,
    /// Explains the first [`RejectReason::SeriesLimit`]. Older nodes cannot decode a report that has it.
    pub exceeded_limit: Option<String>,
    /// For a batch of deltas; in time order for each series.
    pub totals: Vec<RunningTotal>,
}

/// Why a [`ShardBatch`] was not committed.
#[derive(Clone, Debug)]
pub enum ShardWriteError {
    /// The leader does not know the refs (it restarted, or they are of another incarnation): send with labels.
    UnknownRefs,
    /// The router's shard map is old (or newer than the shard's): refresh and route again.
    WrongOwner {
        /// The epoch that the shard has.
        epoch: Epoch,
    },
    /// The replica that was asked does not lead the shard: nothing was proposed, ask the leader.
    NotLeader {
        /// The node that leads, as far as that replica knows.
        leader: Option<NodeId>,
    },
    /// A standby of an HA pair has a sample that the active replica has not covered yet: nothing was proposed, send it again.
    NotCovered,
    /// Not committed, or not known whether it was: retry may succeed.
    Failed(Failure),
}

/// Commits batches in shards: on this node by a function call, on another by a stream.
pub trait ShardWriter: Send + Sync {
    /// Commits `batch` in `shard`; `Ok` only after a majority has fsynced it and it is applied on the leader.
    /// The batch is shared, so that the router can resend it.
    fn write(
        &self,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>>;
}
