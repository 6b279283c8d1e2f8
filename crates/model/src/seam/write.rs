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

/// The maximum size of one entry of a shard's log in bytes. Larger batches are split into several
/// entries. The size limits of the log and of messages between nodes are derived from it.
pub const MAX_ENTRY_BYTES: usize = 8 << 20;

/// Decodes a label region of a batch's buffer.
pub type DecodeLabels = fn(region: &[u8], into: &mut LabelsBuilder) -> Result<(), LabelError>;

/// Resolves the labels of a batch whose regions hold only label digests. Few series of a batch are
/// new to the consumer, so few need resolving.
pub trait LabelResolver: std::fmt::Debug + Send + Sync {
    /// Returns the label bytes that `region` stands for.
    fn resolve_labels(&self, region: &Range<u32>) -> Vec<u8>;

    /// Returns the total size of the labels of all series in bytes.
    fn total_label_bytes(&self) -> usize;
}

/// One series of a [`WriteBatch`].
#[derive(Clone, Debug, Default)]
pub struct BatchSeries {
    /// The region of the buffer that holds the labels, in the batch's label encoding or as a
    /// digest. The same bytes always mean the same series, so they serve as a cache key; two
    /// different regions may mean the same series.
    pub labels: Range<u32>,
    /// The range of the series' floats in the batch's `samples`.
    pub samples: Range<u32>,
    /// The range of the series' histograms in the batch's `histograms`.
    pub histograms: Range<u32>,
    /// The range of the series' exemplars in the batch's `exemplars`.
    pub exemplars: Range<u32>,
    /// Whether a scraped series is excluded from staleness tracking, because it has explicit
    /// timestamps.
    pub untracked: bool,
}

/// The producer of a batch, which determines the limits that apply to it.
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

/// The samples of one tenant as they were received, before routing.
#[derive(Clone, Debug)]
pub struct WriteBatch {
    /// The tenant of the samples.
    pub tenant: TenantId,
    /// The bytes that label regions point into: a decompressed request body, or canonical label
    /// bytes.
    pub buffer: Shared<u8>,
    /// Decodes a label region. Its address also distinguishes label encodings in caches.
    pub decode_labels: DecodeLabels,
    /// Resolves regions to the input of `decode_labels`. Set only if the regions hold digests.
    pub label_resolver: Option<Arc<dyn LabelResolver>>,
    /// The series of the batch, possibly with duplicates. A scrape that yields the same series as
    /// the previous one shares its list and buffer.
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
    /// The fencing token of the write; `None` if no other scraper could own the target.
    pub token: Option<FencingToken>,
    /// Set for a backfill of recording rules, to which the out-of-order time window does not apply.
    pub backfill: bool,
    /// The samples are increments, which the shard leader adds to the running total of their series.
    pub is_delta: bool,
    /// Set for remote write, the only samples in which HA pairs are deduplicated.
    pub is_remote_write: bool,
    /// The producer of the batch. Scrapes and imports need not set it: see
    /// [`Self::effective_origin`].
    pub origin: WriteOrigin,
}

impl WriteBatch {
    /// Creates an empty batch whose labels are in canonical encoding.
    pub fn new(tenant: TenantId) -> Self {
        Self {
            tenant,
            buffer: Shared::default(),
            decode_labels: decode_canonical,
            label_resolver: None,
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

    /// Returns the producer of the batch, inferring scrapes and imports.
    pub fn effective_origin(&self) -> WriteOrigin {
        match self.origin {
            WriteOrigin::External if self.scrape.is_some() => WriteOrigin::Scrape,
            WriteOrigin::External if self.backfill => WriteOrigin::Import,
            origin => origin,
        }
    }

    /// Returns the label region of `series`, which identifies it. Empty if the region is out of
    /// bounds.
    #[inline]
    pub fn label_region(&self, series: &BatchSeries) -> &[u8] {
        self.buffer.get(series.labels.start as usize..series.labels.end as usize).unwrap_or_default()
    }

    /// Returns the labels of `series` in the form that `decode_labels` takes.
    pub fn label_bytes(&self, series: &BatchSeries) -> Cow<'_, [u8]> {
        match &self.label_resolver {
            Some(resolver) => Cow::Owned(resolver.resolve_labels(&series.labels)),
            None => Cow::Borrowed(self.label_region(series)),
        }
    }

    /// Decodes the labels of `series`, using `builder` as scratch space. Fails if they are not a
    /// valid label set.
    pub fn series_labels(
        &self,
        series: &BatchSeries,
        builder: &mut LabelsBuilder,
    ) -> Result<Labels, LabelError> {
        (self.decode_labels)(&self.label_bytes(series), builder)?;
        builder.build()
    }

    /// Returns a weak reference that recognises the series list of this batch.
    pub fn weak_series_ref(&self) -> WeakSeriesRef {
        WeakSeriesRef { buffer: self.buffer.downgrade(), series: self.series.downgrade() }
    }

    /// Whether this batch shares its series, including their ranges and labels, with the batch that
    /// `previous` refers to.
    pub fn has_same_series(&self, previous: &WeakSeriesRef) -> bool {
        self.series.is_same_list(&previous.series) && self.buffer.is_same_list(&previous.buffer)
    }

    /// Adds a series with its samples. The batch's labels must be in canonical encoding.
    pub fn push(
        &mut self,
        labels: &Labels,
        samples: impl IntoIterator<Item = Sample>,
        histograms: impl IntoIterator<Item = (i64, Arc<Histogram>)>,
    ) {
        let starts = (self.buffer.len() as u32, self.samples.len() as u32, self.histograms.len() as u32);
        self.buffer.extend_from_slice(labels.as_bytes());
        self.samples.extend(samples);
        self.histograms.extend(histograms);
        self.series.push(BatchSeries {
            labels: starts.0..self.buffer.len() as u32,
            samples: starts.1..self.samples.len() as u32,
            histograms: starts.2..self.histograms.len() as u32,
            ..BatchSeries::default()
        });
    }
}

/// Recognises the series list of a batch in later batches, without keeping the list alive.
#[derive(Debug)]
pub struct WeakSeriesRef {
    buffer: WeakListRef<u8>,
    series: WeakListRef<BatchSeries>,
}

impl WeakSeriesRef {
    /// Whether the series list has been dropped, so that no later batch can share it.
    pub fn is_dropped(&self) -> bool {
        self.series.is_dropped()
    }
}

/// Marks a batch as the complete result of one scrape of one target. The shard's leader writes
/// staleness markers to the slots that this target wrote before and that are absent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrapeMark {
    /// The target: a stable hash of job name and the target's labels after relabelling. Same on every node.
    pub target: u64,
    /// The timestamp of the scrape in ms, which the staleness markers also get.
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

/// The numbers of floats, histograms and exemplars.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of float samples.
    pub samples: u64,
    /// The number of histogram samples.
    pub histograms: u64,
    /// The number of exemplars.
    pub exemplars: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.samples += other.samples;
        self.histograms += other.histograms;
        self.exemplars += other.exemplars;
    }
}

/// The reason why individual samples or series were rejected while the rest of the request was
/// stored.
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
    /// The histogram is internally inconsistent.
    InvalidHistogram,
    /// Written under an older lease or epoch than the shard accepts.
    Fenced,
    /// An exemplar that is older than the newest one of its series.
    OutOfOrderExemplar,
    /// An exemplar of a series that has no sample.
    ExemplarWithoutSeries,
    /// An exemplar whose labels are too long or are not a valid label set.
    ExemplarLabels,
}

impl RejectReason {
    /// Whether the reason applies to exemplars rather than samples.
    pub fn is_exemplar_reason(self) -> bool {
        matches!(self, Self::OutOfOrderExemplar | Self::ExemplarWithoutSeries | Self::ExemplarLabels)
    }

    /// Returns the name used in messages and as a metric label value.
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
    /// The timestamp and, unless the total is a histogram, the value.
    pub sample: Sample,
    /// The value, if it is a histogram.
    pub histogram: Option<Arc<Histogram>>,
    /// Start timestamp of the first delta in the sum; 0 = unknown.
    pub start: i64,
}

/// The outcome of a batch whose valid part is committed.
#[derive(Clone, Debug, Default)]
pub struct WriteReport {
    /// The stored samples, including those that were already stored with the same value.
    pub written: Counts,
    /// Rejected samples, histograms and exemplars by reason.
    pub rejected: BTreeMap<RejectReason, u64>,
    /// The messages of the first few rejections, naming the series and the limit.
    pub first_reasons: Vec<String>,
    /// An example rejection message for each reason, if the sink has one.
    pub examples: BTreeMap<RejectReason, String>,
    /// The running totals of a batch of deltas, in time order for each series.
    pub totals: Vec<RunningTotal>,
}

impl WriteReport {
    /// Whether everything was stored.
    pub fn is_complete(&self) -> bool {
        self.rejected.is_empty()
    }
}

/// Accepts samples and responds once the valid ones are committed, that is, fsynced on a quorum of
/// each affected shard.
pub trait SampleSink: Send + Sync {
    /// Writes the batch. `Ok` means that everything not listed as rejected is durable. After an
    /// error the outcome is unknown: part of the batch may be stored, and sending it again is
    /// harmless.
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>>;

    /// Replaces the samples that the batch's series have in the range with those of the batch, and
    /// returns a report for each part. After an error, both the old and the new samples may be
    /// missing.
    fn replace_range(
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
    /// Identified by the ref that the shard's leader assigned earlier.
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
    /// The tenant of the samples; `None` only in an empty batch.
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
    /// The end offsets of each series in `samples` and `histograms`; see `series`.
    pub ends: Vec<(u32, u32)>,
    /// For each series, whether it is excluded from staleness tracking. Empty if none is.
    pub untracked: Vec<bool>,
    /// For each series, the HA replica that sent it. Empty if none did. Older nodes cannot decode a
    /// batch that has any.
    pub replicas: Vec<Option<Arc<HaReplica>>>,
    /// Whether the request had series of several HA replicas, and so came through a relay. Set only
    /// with `replicas`. Older nodes ignore it.
    pub is_relayed: bool,
    /// The float samples of all series.
    pub samples: Vec<Sample>,
    /// Start timestamps of `samples`, or empty.
    pub starts: Vec<i64>,
    /// The histogram samples of all series.
    pub histograms: Vec<(i64, Arc<Histogram>)>,
    /// Start timestamps of `histograms`, or empty.
    pub histogram_starts: Vec<i64>,
    /// Exemplars: (index of the series, exemplar).
    pub exemplars: Vec<(u32, Exemplar)>,
    /// Metadata of metric families (routed to the shard of the family's hash).
    pub metadata: Vec<MetricMetadata>,
    /// Set if the batch is this shard's part of the complete result of one scrape.
    pub scrape: Option<ScrapeMark>,
    /// The fencing token of the write; `None` if no other scraper could own the target.
    pub token: Option<FencingToken>,
    /// Samples before this are rejected as too old (the retention floor as the router sees it), ms.
    pub min_timestamp: i64,
    /// Samples after this are rejected as too far ahead, ms.
    pub max_timestamp: i64,
    /// The out-of-order time window does not apply. Older nodes cannot decode a batch that has it set.
    pub ignores_window: bool,
    /// See [`WriteBatch::is_delta`]. Older nodes cannot decode a batch that has it set.
    pub is_delta: bool,
    /// The producer of the batch. Older nodes ignore it, and their batches arrive as
    /// [`WriteOrigin::External`].
    pub origin: WriteOrigin,
}

/// The response to a committed [`ShardBatch`].
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// The incarnation that `refs` belong to.
    pub incarnation: u64,
    /// One ref for each series of the batch, in order; `None` where the series was rejected.
    pub refs: Vec<Option<SeriesRef>>,
    /// The samples that were stored, were already stored with the same value, or are covered by
    /// another replica of an HA pair.
    pub written: Counts,
    /// The rejections as (series index, timestamp, reason). Long lists are truncated; `rejected`
    /// counts all.
    pub rejections: Vec<(u32, i64, RejectReason)>,
    /// All rejections by reason.
    pub rejected: BTreeMap<RejectReason, u64>,
    /// Explains the first [`RejectReason::SeriesLimit`]. Older nodes cannot decode a report that has it.
    pub exceeded_limit: Option<String>,
    /// The running totals of a batch of deltas, in time order for each series.
    pub totals: Vec<RunningTotal>,
}

/// Why a [`ShardBatch`] was not committed.
#[derive(Clone, Debug)]
pub enum ShardWriteError {
    /// The refs are unknown to the leader, because it restarted or they belong to another
    /// incarnation. Resend the batch with labels.
    UnknownRefs,
    /// The router's shard map is old (or newer than the shard's): refresh and route again.
    WrongOwner {
        /// The shard's current epoch.
        epoch: Epoch,
    },
    /// The contacted replica is not the leader. Nothing was proposed; retry on the leader.
    NotLeader {
        /// The leader's node, if the contacted replica knows it.
        leader: Option<NodeId>,
    },
    /// A standby of an HA pair has a sample that the active replica has not covered yet: nothing was proposed, send it again.
    NotCovered,
    /// The batch was not committed, or the outcome is unknown. A retry may succeed.
    Failed(Failure),
}

/// Commits batches to shards: by a function call on this node, and over a stream on other nodes.
pub trait ShardWriter: Send + Sync {
    /// Commits `batch` to `shard`. Returns `Ok` only after a quorum has fsynced it and the leader
    /// has applied it. The batch is shared, so that the router can resend it.
    fn write(
        &self,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>>;
}
