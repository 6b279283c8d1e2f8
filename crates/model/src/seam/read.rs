//! The traits for reading series: used by the crates `engine` and `query`, and implemented by
//! `storage`, `replication` and `rpc`.

use std::sync::Arc;
use std::time::Duration;

use super::{
    BoxFuture, ChangesRequest, DataVersion, QueryBudget, QueryLimits, SampleChanges, Windows,
};
use crate::digest::Digest;
use crate::{
    Code, Epoch, Exemplar, Failure, Histogram, Labels, Matcher, MetricMetadata, NodeId, ShardId,
    StringList, StringSet, TenantId, TimeRange,
};

/// The series and time range that a selector reads.
#[derive(Clone, Debug)]
pub struct SelectRequest {
    /// The tenant whose series are read.
    pub tenant: TenantId,
    /// The label matchers, all of which must match. Never empty.
    pub matchers: Vec<Matcher>,
    /// The time range of the samples to select.
    pub range: TimeRange,
    /// The limits and the cancellation state of the requesting query.
    pub budget: Arc<QueryBudget>,
}

/// The labels and samples of the selected series that the caller will use. A [`SeriesSource`] may
/// ignore this and return more.
#[derive(Clone, Debug, Default)]
pub struct Projection {
    /// If set, the caller needs only the labels with these names. Series that differ in other
    /// labels are still returned separately.
    pub labels: Option<Arc<[String]>>,
    /// Whether only the newest sample in the range is needed.
    pub newest: bool,
    /// If set, the caller needs only the samples in these evaluation windows.
    pub windows: Option<Windows>,
}

/// The strings ("terms") that a label query requests: label names, or the values of one label.
#[derive(Clone, Copy, Debug)]
pub enum Terms<'n> {
    /// The query requests label names.
    Names,
    /// The query requests the values of the given label.
    ValuesOf(&'n str),
}

impl Terms<'_> {
    /// Returns the first `limit` (0 = all) label names or values of `source`, sorted; see
    /// [`SeriesSource::collect_label_names_or_values_into`].
    pub fn collect_sorted_label_names_or_values(
        self,
        source: &dyn SeriesSource,
        request: &SelectRequest,
        limit: usize,
    ) -> Result<StringList, Failure> {
        if request.budget.is_on_shared_thread() {
            source.charge_label_lookup_to_budget(request, self)?;
        }
        let mut terms = StringSet::default();
        source.collect_label_names_or_values_into(request, self, limit, &mut terms)?;
        Ok(terms.into_sorted(limit))
    }
}

/// A closure that processes the series of one shard of a [`SeriesSource`]. Its arguments are the
/// shard and a function that it calls once it finds enough work to justify more threads. It returns
/// whether to continue with other shards.
pub type ShardWork<'w> = dyn Fn(&dyn SeriesSource, &dyn Fn()) -> bool + Sync + 'w;

/// How the series of a [`SeriesSource`] may be divided among threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Division {
    /// All series with the same placement key must stay together.
    ByPlacementKey,
    /// In any way. Each call of the [`ShardWork`] must then make the same single select.
    BySeries,
}

/// The samples of one series in ascending time order, without duplicate timestamps. Each timestamp
/// has a float or a histogram; for a histogram, the float at that position is meaningless.
#[derive(Clone, Debug, Default)]
pub struct SeriesData {
    /// The labels of the series.
    pub labels: Labels,
    /// The timestamps of the samples in ms.
    pub timestamps: Vec<i64>,
    /// The float values, one per timestamp. Staleness markers are included.
    pub values: Vec<f64>,
    /// The histograms by their position in `timestamps`, ascending; empty for most series.
    pub histograms: Vec<(u32, Arc<Histogram>)>,
    /// The start (created) timestamps, one per timestamp, 0 = unknown; empty if none is known.
    pub starts: Vec<i64>,
    /// The runs of samples that the [`SeriesSource`] left out because they cannot affect the
    /// increase of a counter, as ascending (timestamp of the preceding sample, number omitted)
    /// pairs. Up to the next returned sample, the counter is not reset and no evaluation window
    /// begins or ends. Set only for [`Windows::is_increase`]. In a series with histograms, only
    /// histograms are left out.
    pub omitted: Vec<(i64, usize)>,
}

impl SeriesData {
    /// Empties the buffers for reuse, keeping their allocations.
    pub fn clear(&mut self) {
        self.labels = Labels::empty();
        self.timestamps.clear();
        self.values.clear();
        self.histograms.clear();
        self.starts.clear();
        self.omitted.clear();
    }

    /// Merges in the samples of `other`, which must be the same series. On equal timestamps, the
    /// sample of `self` is kept.
    pub fn merge_samples(&mut self, other: &Self) {
        let mut out = Self {
            labels: self.labels.clone(),
            ..Self::default()
        };
        let has_starts = !self.starts.is_empty() || !other.starts.is_empty();
        let mut i = 0;
        let mut j = 0;

        while i < self.timestamps.len() || j < other.timestamps.len() {
            let take_from_self = match (self.timestamps.get(i), other.timestamps.get(j)) {
                (Some(x), Some(y)) => {
                    if x == y {
                        j += 1;
                    }
                    x <= y
                }
                (Some(_), None) => true,
                (None, _) => false,
            };

            let (source, position) = if take_from_self {
                (&*self, &mut i)
            } else {
                (other, &mut j)
            };
            if let Ok(histogram_index) = source
                .histograms
                .binary_search_by_key(&(*position as u32), |(histogram_position, _)| {
                    *histogram_position
                })
            {
                out.histograms.push((
                    out.timestamps.len() as u32,
                    Arc::clone(&source.histograms[histogram_index].1),
                ));
            }
            if has_starts {
                out.starts
                    .push(source.starts.get(*position).copied().unwrap_or(0));
            }
            out.timestamps.push(source.timestamps[*position]);
            out.values.push(source.values[*position]);
            *position += 1;
        }

        *self = out;
    }
}

/// A stream of the series that a select returns.
pub trait SeriesIter: Send {
    /// Fills `out` (cleared first) with the next series and returns true, or returns false at the
    /// end. A series may have no samples. Fails on corrupt data, cancellation or an exhausted
    /// budget.
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure>;
}

/// The exemplars of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesExemplars {
    /// The labels of the series.
    pub labels: Labels,
    /// The exemplars in ascending time order.
    pub exemplars: Vec<Exemplar>,
}

/// A readable collection of series: a shard snapshot, a merge of several snapshots, or in-memory
/// test data.
pub trait SeriesSource: Send + Sync {
    /// Returns the series that satisfy all matchers, each exactly once (merged by labels), in no
    /// particular order.
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.select_with_projection(request, &Projection::default())
    }

    /// Like [`SeriesSource::select`], for a caller that uses only the labels and samples that
    /// `projection` names. A source that wraps another must pass it on.
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure>;

    /// Like [`SeriesSource::select_with_projection`], but divides a large selection into up to
    /// `max_parts` parts that different threads can read.
    fn select_in_parts<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
        max_parts: usize,
    ) -> Result<Vec<Box<dyn SeriesIter + 'a>>, Failure> {
        let _ = max_parts;
        Ok(vec![self.select_with_projection(request, projection)?])
    }

    /// Whether a query may read these series directly on an async runtime thread
    /// ([inline](QueryBudget::try_run_on_shared_thread)) rather than on a blocking thread. That requires
    /// declaring all work and blocking waits to the query's budget in advance.
    fn supports_inline_reads(&self) -> bool {
        false
    }

    /// Runs `work` on each shard or part of a shard, in any order and possibly in parallel, and
    /// returns true. Does nothing and returns false if the series cannot be divided as `division`
    /// requires, or if that is not worthwhile.
    fn try_for_each_shard(&self, division: Division, work: &ShardWork<'_>) -> bool {
        let _ = (division, work);
        false
    }

    /// Returns the label sets of up to `limit` (0 = all) matching series that may have samples in
    /// the range.
    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure>;

    /// Returns up to `limit` (0 = all) label names, sorted and deduplicated. Empty `matchers` means
    /// every series.
    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure>;

    /// Returns up to `limit` (0 = all) values of label `name`, sorted and deduplicated. Empty
    /// `matchers` means every series.
    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure>;

    /// [Charges](QueryBudget::charge_shared_thread_work) the work of a label name or value lookup
    /// ([`SeriesSource::collect_label_names_or_values_into`]) to the budget of a query that runs on
    /// an async runtime thread. All shards are charged before any of them starts its lookup.
    fn charge_label_lookup_to_budget(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
    ) -> Result<(), Failure> {
        let _ = terms;
        request.budget.fail_if_blocking_is_forbidden()
    }

    /// Adds the result of [`SeriesSource::label_names`] or [`SeriesSource::label_values`] to
    /// `found`, in any order and possibly exceeding `limit`. Names or values that are already in
    /// `found` may be skipped.
    fn collect_label_names_or_values_into(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        found.extend(match terms {
            Terms::Names => self.label_names(request, limit)?,
            Terms::ValuesOf(name) => self.label_values(request, name, limit)?,
        });
        Ok(())
    }

    /// Returns a digest of the labels of at least all series of the tenant with samples in the
    /// range; matchers are ignored. Fails with [`Code::Unimplemented`] if the source has no index.
    fn compute_label_digest(&self, request: &SelectRequest) -> Result<Digest, Failure> {
        let _ = request;
        Err(Failure::new(
            Code::Unimplemented,
            "label digests are not available here",
        ))
    }

    /// Returns a version that all later reads from this shard include, or `None` if the source is
    /// not a local replica.
    fn data_version(&self) -> Option<DataVersion> {
        None
    }

    /// Returns the sample times that have changed since the versions in `request`. Fails with
    /// [`Code::Unimplemented`] if the source has no versions.
    fn sample_changes(&self, request: &ChangesRequest<'_>) -> Result<SampleChanges, Failure> {
        let _ = request;
        Err(Failure::new(
            Code::Unimplemented,
            "changes of samples are not tracked here",
        ))
    }

    /// Returns the exemplars in the range for each matching series that has any, sorted by series
    /// labels. Exemplars are lost when they are evicted from their bounded memory or pass the
    /// retention.
    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure>;

    /// Returns the metadata of all metric families, or only of `family` if it is set.
    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure>;
}

/// The consistency level of a read: linearizable, or with bounded staleness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadLevel {
    /// The read sees every write that was acknowledged before it began.
    Linearizable,
    /// The read may be served by any replica that lags by at most this duration.
    MaxStaleness(Duration),
}

/// Provides snapshots of shards for reading.
pub trait ShardReader: Send + Sync {
    /// Returns the shards that may hold matching series of `tenant` with samples in `range`.
    fn shards_for_selector(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Vec<ShardId>;

    /// Returns a consistent snapshot of one shard. Fails with [`Code::Unavailable`] if the shard
    /// cannot meet `level` in time.
    fn snapshot(
        &self,
        shard: ShardId,
        level: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>>;

    /// Whether a series may have samples of `range` in more than one shard, as when the range spans
    /// several versions of the shard map. Returning true is always correct, but makes reads more
    /// expensive.
    fn series_may_span_shards(&self, range: TimeRange) -> bool {
        let _ = range;
        true
    }

    /// Returns the version of the shard map that [`ShardReader::shards_for_selector`] and
    /// [`ShardReader::group_shards_by_node`] use. It is 0 until the node has learned the
    /// map. A query whose shard has failed is planned again if the version has changed.
    fn shard_map_epoch(&self) -> Epoch {
        Epoch(0)
    }

    /// Groups `shards` by the node that serves them. Each shard and each node appears once; `None`
    /// is this node, whose shards are read with [`ShardReader::snapshot`]. The result may change
    /// between calls if leaders move.
    fn group_shards_by_node(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        vec![(None, shards.to_vec())]
    }

    /// Returns the subject and verb of a message about unavailable `shards`: "shard 3 is", "region
    /// eu is".
    fn format_unavailable_shards(&self, shards: &[ShardId]) -> String {
        let names: Vec<String> = shards.iter().map(ToString::to_string).collect();
        let (word, verb) = if shards.len() == 1 {
            ("shard", "is")
        } else {
            ("shards", "are")
        };
        format!("{word} {} {verb}", names.join(", "))
    }

    /// Returns the name of the region that `shard` represents, if the reader spans several regions.
    fn region_of_shard(&self, shard: ShardId) -> Option<String> {
        let _ = shard;
        None
    }

    /// Whether other shards may hold duplicates of the series of `shard`, regardless of
    /// [`ShardReader::series_may_span_shards`].
    fn may_share_series_with_other_shards(&self, shard: ShardId) -> bool {
        let _ = shard;
        false
    }

    /// Whether a node that serves shards may have to wait for cold storage.
    fn may_wait_for_cold_storage(&self) -> bool {
        false
    }

    /// Returns how long unavailable shards are retried before a query fails.
    fn retry_timeout(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// Whether a result may omit `shards` when they are unavailable. `partial_requested` means that
    /// the client allows a partial response.
    fn may_omit_shards(&self, shards: &[ShardId], partial_requested: bool) -> bool {
        let _ = (shards, partial_requested);
        false
    }

    /// Runs a query fragment on `node` over its shards and returns the partial result. Both are
    /// opaque bytes; see [`FragmentRunner`]. The fragment carries its own deadline, and dropping
    /// the future cancels the work. Fails with [`Code::Unavailable`] if the node is unreachable, or
    /// with the error of the remote runner.
    fn run_remote_fragment(
        &self,
        node: NodeId,
        fragment: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let _ = fragment;
        Box::pin(async move {
            Err(Failure::new(
                Code::Unavailable,
                format!("node {node} is not known to this reader"),
            ))
        })
    }
}

/// Runs query fragments for other nodes over the shards of this node.
pub trait FragmentRunner: Send + Sync {
    /// Evaluates an encoded query `fragment` (subexpressions pushed down to this node) and returns
    /// its partial result, or the result of a label lookup. Dropping the future stops the work at
    /// its next cancellation check.
    ///
    /// Fails with [`Code::WrongOwner`] if one of its shards has been split, and with
    /// [`Code::Unavailable`] if a shard cannot be read here; in both cases, retry with a fresh
    /// placement within the deadline. Fails with [`Code::Invalid`] if the bytes are
    /// not a fragment of a supported version, and otherwise with the error of the evaluation.
    fn run_encoded_fragment(&self, fragment: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Returns the budget for reading raw series or labels for another node, within the memory of
    /// this node's queries.
    fn budget_for_peer_read(&self, tenant: &TenantId, limits: QueryLimits) -> Arc<QueryBudget>;
}
