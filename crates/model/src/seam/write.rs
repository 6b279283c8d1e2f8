//! Writing samples: used by `scrape`, `api` and `ingest`, implemented by `ingest` and
//! `replication`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::shared::{Shared, WeakListRef};
use super::{BoxFuture, FencingToken, HaReplica};
use crate::limits::Relabeling;
use crate::{
    Epoch, Exemplar, Failure, Histogram, LabelError, Labels, LabelsBuilder, MetricMetadata, NodeId,
    Sample, SeriesRef, ShardId, TenantId,
};

/// The maximum size of one entry of a shard's log in bytes. Larger batches are split into several
/// entries. The size limits of the log and of messages between nodes are derived from it.
pub const MAX_ENTRY_BYTES: usize = 8 << 20;

/// A function that decodes the labels of one series from their byte range (region) in a batch's
/// buffer.
pub type DecodeLabels = fn(region: &[u8], into: &mut LabelsBuilder) -> Result<(), LabelError>;

/// Resolves the labels of a write batch whose buffer holds only a digest of each series' labels.
/// Few series of a batch are new to the consumer, so few need resolving.
pub trait LabelResolver: std::fmt::Debug + Send + Sync {
    /// Returns the encoded labels that the digest in the byte range `region` stands for.
    fn resolve_labels(&self, region: &Range<u32>) -> Vec<u8>;

    /// Returns the total size of the labels of all series in bytes.
    fn total_label_bytes(&self) -> usize;
}

/// One series of a [`WriteBatch`].
#[derive(Clone, Debug, Default)]
pub struct BatchSeries {
    /// The byte range of the batch's buffer that holds the series' labels, encoded or as a digest.
    /// The same bytes always mean the same series, so they serve as a cache key; different bytes
    /// may also mean the same series.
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
    /// The batch comes from an external client.
    #[default]
    External,
    /// The batch is the output of a rule, an SLO or an aggregation.
    Rule,
    /// The batch comes from the scraper: the series of a target, followed by the scrape's report
    /// series such as `up`.
    Scrape,
    /// The batch is an import of historical data.
    Import,
}

/// The samples of one tenant as they were received, before routing.
#[derive(Clone, Debug)]
pub struct WriteBatch {
    /// The tenant of the samples.
    pub tenant: TenantId,
    /// The buffer that holds the encoded labels of all series: a decompressed request body, or
    /// canonical label bytes.
    pub buffer: Shared<u8>,
    /// The function that decodes the labels of a series from `buffer`. The function's address also
    /// distinguishes label encodings in caches.
    pub decode_labels: DecodeLabels,
    /// Resolves label digests to the input of `decode_labels`. Set only if `buffer` holds digests
    /// instead of labels.
    pub label_resolver: Option<Arc<dyn LabelResolver>>,
    /// The series of the batch, possibly with duplicates. A scrape that yields the same series as
    /// the previous one shares its list and buffer.
    pub series: Shared<BatchSeries>,
    /// The float samples of all series.
    pub samples: Vec<Sample>,
    /// Start timestamps, one for each of `samples` (0 = unknown); empty when none is known.
    pub starts: Vec<i64>,
    /// The histogram samples of all series, as (timestamp, histogram) pairs.
    pub histograms: Vec<(i64, Arc<Histogram>)>,
    /// Start timestamps, one for each of `histograms` (0 = unknown); empty when none is known.
    pub histogram_starts: Vec<i64>,
    /// Exemplars of all series.
    pub exemplars: Vec<Exemplar>,
    /// Metadata of metric families.
    pub metadata: Vec<MetricMetadata>,
    /// Identifies the scrape, if the batch is the result of scraping one target.
    pub scrape: Option<ScrapeMark>,
    /// The fencing token of the write; `None` if no other scraper could own the target.
    pub token: Option<FencingToken>,
    /// Whether the batch is an import or a backfill of rules, to which the out-of-order time window
    /// does not apply.
    pub backfill: bool,
    /// Whether the samples are deltas, which the shard leader adds to the running total of their
    /// series.
    pub is_delta: bool,
    /// Whether the batch came by remote write. HA pairs are deduplicated only in such batches.
    pub is_remote_write: bool,
    /// The producer of the batch. Scrapes and imports need not set it: see
    /// [`Self::effective_write_origin`].
    pub origin: WriteOrigin,
    /// The relabelling that consumers must apply to each series. They do so when they first see
    /// it, and cache the result, so that known series cost nothing.
    pub relabeling: Option<Arc<Relabeling>>,
}

impl WriteBatch {
    /// Creates an empty batch whose labels are in canonical encoding.
    pub fn new(tenant: TenantId) -> Self {
        Self {
            tenant,
            buffer: Shared::default(),
            decode_labels: decode_canonical_labels,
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
            relabeling: None,
        }
    }

    /// Returns a batch with the same settings and label buffer, but no series and no metadata.
    pub fn without_series(&self) -> Self {
        Self {
            buffer: self.buffer.clone(),
            decode_labels: self.decode_labels,
            label_resolver: self.label_resolver.clone(),
            scrape: self.scrape,
            token: self.token,
            backfill: self.backfill,
            is_delta: self.is_delta,
            is_remote_write: self.is_remote_write,
            origin: self.origin,
            relabeling: self.relabeling.clone(),
            ..Self::new(self.tenant.clone())
        }
    }

    /// Applies the batch's relabelling to the `labels` of one of its series. Returns `None` if the
    /// series is dropped.
    pub fn relabel_series(&self, labels: Labels) -> Result<Option<Labels>, LabelError> {
        match &self.relabeling {
            Some(relabeling) => {
                relabeling.relabel_series(&self.tenant, &labels, self.is_remote_write)
            }
            None => Ok(Some(labels)),
        }
    }

    /// Returns a hash of the batch's relabelling for the keys of series caches; 0 if it has none.
    pub fn relabeling_hash(&self) -> u64 {
        self.relabeling
            .as_deref()
            .map_or(0, Relabeling::content_hash)
    }

    /// Returns the producer of the batch, inferring scrapes and imports.
    pub fn effective_write_origin(&self) -> WriteOrigin {
        match self.origin {
            WriteOrigin::External if self.scrape.is_some() => WriteOrigin::Scrape,
            WriteOrigin::External if self.backfill => WriteOrigin::Import,
            origin => origin,
        }
    }

    /// Returns the bytes of the buffer that hold the labels (or label digest) of `series`, and so
    /// identify it. Empty if the range is out of bounds.
    #[inline]
    pub fn raw_label_bytes(&self, series: &BatchSeries) -> &[u8] {
        self.buffer
            .get(series.labels.start as usize..series.labels.end as usize)
            .unwrap_or_default()
    }

    /// Returns the encoded labels of `series`, ready to be decoded by the batch's `decode_labels`
    /// function.
    pub fn label_bytes(&self, series: &BatchSeries) -> Cow<'_, [u8]> {
        match &self.label_resolver {
            Some(resolver) => Cow::Owned(resolver.resolve_labels(&series.labels)),
            None => Cow::Borrowed(self.raw_label_bytes(series)),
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

    /// Returns a weak reference with which later batches can be checked for sharing this batch's
    /// series list.
    pub fn weak_series_ref(&self) -> WeakSeriesRef {
        WeakSeriesRef {
            buffer: self.buffer.downgrade(),
            series: self.series.downgrade(),
        }
    }

    /// Whether this batch shares its series, including their ranges and labels, with the batch that
    /// `previous` refers to.
    pub fn has_same_series(&self, previous: &WeakSeriesRef) -> bool {
        self.series.is_same_list(&previous.series) && self.buffer.is_same_list(&previous.buffer)
    }

    /// Sets `labels` on every series; an empty value removes the label. Series whose labels are not
    /// valid are removed, and returned with their errors.
    pub fn set_labels(&mut self, labels: &[(String, String)]) -> Vec<(BatchSeries, LabelError)> {
        let (mut buffer, mut kept, mut invalid) = (Vec::new(), Vec::new(), Vec::new());
        let mut builder = LabelsBuilder::new();
        for series in &self.series {
            // Building the received labels first detects duplicates that `set` would replace.
            let changed = self.series_labels(series, &mut builder).and_then(|_| {
                for (name, value) in labels {
                    builder.set(name, value);
                }
                builder.build()
            });
            match changed {
                Ok(changed) => {
                    let start = buffer.len() as u32;
                    buffer.extend_from_slice(changed.as_bytes());
                    kept.push(BatchSeries {
                        labels: start..buffer.len() as u32,
                        ..series.clone()
                    });
                }
                Err(error) => invalid.push((series.clone(), error)),
            }
        }
        (self.buffer, self.series) = (buffer.into(), kept.into());
        (self.decode_labels, self.label_resolver) = (decode_canonical_labels, None);
        invalid
    }

    /// Adds a series with its samples. The batch's labels must be in canonical encoding.
    pub fn push(
        &mut self,
        labels: &Labels,
        samples: impl IntoIterator<Item = Sample>,
        histograms: impl IntoIterator<Item = (i64, Arc<Histogram>)>,
    ) {
        let starts = (
            self.buffer.len() as u32,
            self.samples.len() as u32,
            self.histograms.len() as u32,
        );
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

/// A weak reference that detects whether a later batch shares an earlier batch's series list,
/// without keeping the list alive.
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
/// staleness markers to the series that this target wrote before and that are absent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrapeMark {
    /// The id of the target: a stable hash of the job name and the target's labels after
    /// relabelling. It is the same on every node.
    pub target: u64,
    /// The timestamp of the scrape in ms, which the staleness markers also get.
    pub timestamp: i64,
}

/// Decodes canonical label bytes (see [`Labels`]).
pub fn decode_canonical_labels(region: &[u8], into: &mut LabelsBuilder) -> Result<(), LabelError> {
    into.clear();
    for (name, value) in &Labels::from_canonical_bytes(region)? {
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
    /// The label set is invalid (no metric name, bad UTF-8, a repeated label name …).
    InvalidLabels,
    /// A label limit (count, name length, value length) is exceeded.
    LabelLimit,
    /// The tenant's series limit is reached.
    SeriesLimit,
    /// The sample is older than the retention allows.
    TooOld,
    /// The sample's timestamp is too far in the future.
    TooFarAhead,
    /// Another value is already stored at that timestamp; the first value stays.
    DuplicateTimestamp,
    /// The sample is older than the newest sample of its series, and outside the out-of-order time
    /// window.
    OutOfOrder,
    /// The histogram is internally inconsistent.
    InvalidHistogram,
    /// The sample was rejected because its writer's lease or ownership epoch is older than the
    /// shard accepts.
    Fenced,
    /// An exemplar that is older than the newest one of its series, and outside the out-of-order
    /// time window.
    OutOfOrderExemplar,
    /// An exemplar of a series that has no sample.
    ExemplarWithoutSeries,
    /// An exemplar whose labels are too long or are not a valid label set.
    ExemplarLabels,
}

impl RejectReason {
    /// Whether the reason applies to exemplars rather than samples.
    pub fn is_exemplar_reason(self) -> bool {
        matches!(
            self,
            Self::OutOfOrderExemplar | Self::ExemplarWithoutSeries | Self::ExemplarLabels
        )
    }

    /// Whether the reason applies to all samples of a series, whatever their timestamps.
    pub fn applies_to_whole_series(self) -> bool {
        matches!(
            self,
            Self::InvalidLabels | Self::LabelLimit | Self::SeriesLimit
        )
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

/// A rejected sample, exemplar or whole series: the index of the series in its batch, the
/// timestamp, and the reason.
pub type Rejection = (u32, i64, RejectReason);

/// The cumulative sample that was stored for an OTLP delta sample: the sum of all deltas of its
/// series so far.
#[derive(Clone, Debug)]
pub struct RunningTotal {
    /// The index of the running total's series in the batch.
    pub series: u32,
    /// The timestamp of the running total and, unless the total is a histogram, its value.
    pub sample: Sample,
    /// The running total, if it is a histogram.
    pub histogram: Option<Arc<Histogram>>,
    /// Start timestamp of the first delta in the sum; 0 = unknown.
    pub start: i64,
}

/// The outcome of a batch whose valid part is committed.
#[derive(Clone, Debug, Default)]
pub struct WriteReport {
    /// The stored samples, including those that were already stored with the same value or that
    /// relabelling dropped. A remote write 2.0 sender takes missing samples for an error.
    pub written: Counts,
    /// Rejected samples, histograms and exemplars by reason.
    pub rejected: BTreeMap<RejectReason, u64>,
    /// What was rejected, if the sink stores samples; see [`WriteBatch::without_rejected`].
    pub rejections: Vec<Rejection>,
    /// The messages of the first few rejections, naming the series and the limit.
    pub first_reasons: Vec<String>,
    /// An example rejection message for each reason, if the sink has one.
    pub examples: BTreeMap<RejectReason, String>,
    /// The cumulative samples that were stored for a batch of OTLP delta samples, in time order for
    /// each series.
    pub totals: Vec<RunningTotal>,
}

impl WriteReport {
    /// Whether the whole batch was stored, without rejections.
    pub fn has_no_rejections(&self) -> bool {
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
    /// returns a report for each affected shard. After an error, both the old and the new samples
    /// may be missing.
    fn replace_samples_in_range(
        &self,
        _: WriteBatch,
        _: crate::TimeRange,
    ) -> BoxFuture<'_, Result<Vec<WriteReport>, Failure>> {
        Box::pin(std::future::ready(Err(Failure::internal(
            "this sink cannot replace samples",
        ))))
    }
}

/// One series of a [`ShardBatch`]: either already known to the shard, or with its full definition.
#[derive(Clone, Debug)]
pub enum ShardSeries {
    /// A series identified by the ref that the shard's leader assigned earlier.
    Known(SeriesRef),
    /// A series whose ref (its id in the shard) the sending node does not know. The shard's leader
    /// looks it up by its labels or creates it.
    New {
        /// The labels of the new series.
        labels: Labels,
        /// The hash that assigns the series to a shard (`topology::placement_key`).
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
    /// Identifies the period of the shard's leadership in which the batch's series refs were
    /// assigned; 0 if the batch has no refs.
    pub incarnation: u64,
    /// The XOR of the label hashes (`Labels::hash128`) of the series that are sent as a
    /// [`SeriesRef`], with which the leader verifies the refs.
    pub known_series_checksum: u128,
    /// The series of the batch. Series i has `samples[ends[i-1].0..ends[i].0]` and
    /// `histograms[ends[i-1].1..ends[i].1]`.
    pub series: Vec<ShardSeries>,
    /// The end offsets of each series in `samples` and `histograms`; see `series`.
    pub ends: Vec<(u32, u32)>,
    /// For each series, whether it is excluded from staleness tracking. Empty if none is.
    pub untracked: Vec<bool>,
    /// For each series, the HA replica that sent it. Empty if none did.
    pub replicas: Vec<Option<Arc<HaReplica>>>,
    /// Whether the request had series of several HA replicas, and so came through a relay. Set only
    /// with `replicas`.
    pub is_relayed: bool,
    /// The float samples of all series.
    pub samples: Vec<Sample>,
    /// The start timestamps, one for each of `samples`; empty if none is known.
    pub starts: Vec<i64>,
    /// The histogram samples of all series.
    pub histograms: Vec<(i64, Arc<Histogram>)>,
    /// The start timestamps, one for each of `histograms`; empty if none is known.
    pub histogram_starts: Vec<i64>,
    /// The exemplars, each with the index of its series.
    pub exemplars: Vec<(u32, Exemplar)>,
    /// Metadata of metric families (routed to the shard of the family's hash).
    pub metadata: Vec<MetricMetadata>,
    /// Set if the batch is this shard's part of the complete result of one scrape.
    pub scrape: Option<ScrapeMark>,
    /// The fencing token of the write; `None` if no other scraper could own the target.
    pub token: Option<FencingToken>,
    /// The oldest accepted timestamp in ms, from the retention as the router sees it. Earlier
    /// samples are rejected as too old.
    pub min_timestamp: i64,
    /// The newest accepted timestamp in ms. Later samples are rejected as too far in the future.
    pub max_timestamp: i64,
    /// Whether the batch is exempt from the out-of-order time window.
    pub ignores_window: bool,
    /// Whether the samples are deltas; see [`WriteBatch::is_delta`].
    pub is_delta: bool,
    /// The producer of the batch.
    pub origin: WriteOrigin,
}

/// The response to a committed [`ShardBatch`].
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// Identifies the period of the shard's leadership in which the series refs in `refs` are
    /// valid.
    pub incarnation: u64,
    /// One ref for each series of the batch, in order; `None` where the series was rejected.
    pub refs: Vec<Option<SeriesRef>>,
    /// The samples that were stored, were already stored with the same value, or are covered by
    /// another replica of an HA pair.
    pub written: Counts,
    /// What was rejected. The list may be incomplete; `rejected` counts all.
    pub rejections: Vec<Rejection>,
    /// The total number of rejections for each reason.
    pub rejected: BTreeMap<RejectReason, u64>,
    /// The message for the first [`RejectReason::SeriesLimit`] rejection.
    pub exceeded_limit: Option<String>,
    /// The cumulative samples that were stored for a batch of OTLP delta samples, in time order for
    /// each series.
    pub totals: Vec<RunningTotal>,
}

/// Why a [`ShardBatch`] was not committed.
#[derive(Clone, Debug)]
pub enum ShardWriteError {
    /// The series refs are unknown to the shard's leader, because it restarted or they were
    /// assigned in another period of leadership. Resend the batch with labels.
    UnknownRefs,
    /// The router's shard map is older or newer than the shard's. Refresh the map and route the
    /// batch again.
    WrongOwner {
        /// The epoch (revision number) of the shard map that the shard currently uses.
        epoch: Epoch,
    },
    /// The contacted replica is not the leader. Nothing was proposed; retry on the leader.
    NotLeader {
        /// The leader's node, if the contacted replica knows it.
        leader: Option<NodeId>,
    },
    /// The standby of an HA pair sent a sample for a time that the active replica has not covered
    /// yet. Nothing was proposed; resend the batch.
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
