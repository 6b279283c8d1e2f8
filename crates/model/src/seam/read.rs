//! Reading series: asked by `engine` and `query`, answered by `storage`, `replication` and `rpc`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::BoxFuture;
use crate::digest::Digest;
use crate::{
    Code, Epoch, Exemplar, Failure, Histogram, Labels, Matcher, MetricMetadata, NodeId, ShardId, TenantId,
    TimeRange,
};

/// What bounds one query wherever it runs: cancellation, deadline (set by whoever owns a timer) and memory.
/// Shared by all parts of a query; cheap to check.
#[derive(Debug)]
pub struct QueryBudget {
    stopped: AtomicBool,
    timed_out: AtomicBool,
    used_bytes: AtomicU64,
    peak_bytes: AtomicU64,
    limit_bytes: u64,
    samples: AtomicU64,
    received_bytes: AtomicU64,
    give_way: fn(),
}

impl QueryBudget {
    /// A budget of `limit_bytes` (0 = no limit).
    pub fn new(limit_bytes: u64) -> Arc<Self> {
        Self::cooperative(limit_bytes, || ())
    }

    /// The same, whose every check calls `give_way`: there the query's thread may let others run.
    pub fn cooperative(limit_bytes: u64, give_way: fn()) -> Arc<Self> {
        Arc::new(Self {
            give_way,
            stopped: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            used_bytes: AtomicU64::new(0),
            peak_bytes: AtomicU64::new(0),
            limit_bytes,
            samples: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
        })
    }

    /// A budget without limits.
    pub fn unlimited() -> Arc<Self> {
        Self::new(0)
    }

    /// Stops the query at its next check: the caller went away, or an operator cancelled it.
    pub fn cancel(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Stops the query at its next check because its deadline passed.
    pub fn time_out(&self) {
        self.timed_out.store(true, Ordering::Relaxed);
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Fails when the query should stop. To be called every few thousand samples, with no lock that writers need.
    pub fn check(&self) -> Result<(), Failure> {
        if !self.stopped.load(Ordering::Relaxed) {
            (self.give_way)();
            return Ok(());
        }
        if self.timed_out.load(Ordering::Relaxed) {
            return Err(Failure::new(Code::Timeout, "query timed out in expression evaluation"));
        }
        Err(Failure::new(Code::Cancelled, "query was canceled in expression evaluation"))
    }

    /// Takes `bytes` of memory, or fails when the budget is used up.
    pub fn charge(&self, bytes: u64) -> Result<(), Failure> {
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak_bytes.fetch_max(used, Ordering::Relaxed);
        if self.limit_bytes != 0 && used > self.limit_bytes {
            return Err(Failure::new(
                Code::TooMany,
                format!(
                    "query processing would load too much data into memory: limit {} bytes (--query.max-memory)",
                    self.limit_bytes
                ),
            ));
        }
        Ok(())
    }

    /// Gives `bytes` back.
    pub fn release(&self, bytes: u64) {
        self.used_bytes.fetch_sub(bytes.min(self.used_bytes.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Counts `samples` as touched, for the query's statistics: done once, by who reads them of a [`SeriesSource`].
    pub fn count_samples(&self, samples: u64) {
        self.samples.fetch_add(samples, Ordering::Relaxed);
    }

    /// Samples touched so far.
    pub fn samples(&self) -> u64 {
        self.samples.load(Ordering::Relaxed)
    }

    /// Counts `bytes` as received from other nodes, for the query's statistics.
    pub fn count_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Bytes received from other nodes so far.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// The memory it may use, bytes; 0 = no limit.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// The most memory that was in use at a time, bytes.
    pub fn peak_bytes(&self) -> u64 {
        self.peak_bytes.load(Ordering::Relaxed)
    }
}

/// Which samples a selector wants.
#[derive(Clone, Debug)]
pub struct SelectRequest {
    /// Whose series.
    pub tenant: TenantId,
    /// All must match; never empty.
    pub matchers: Vec<Matcher>,
    /// Which timestamps.
    pub range: TimeRange,
    /// Limits and cancellation of the query that asks.
    pub budget: Arc<QueryBudget>,
}

/// What of the selected series will be looked at. A source may give more, and so ignore it.
#[derive(Clone, Debug, Default)]
pub struct Projection {
    /// Only the labels of these names. Series that differ in others still come one by one.
    pub labels: Option<Arc<[String]>>,
    /// Only the newest sample in the range.
    pub newest: bool,
}

/// Work on one shard of a source: is given the shard, and what to call once the work proves worth more threads. Says whether to
/// go on with other shards.
pub type ShardWork<'w> = dyn Fn(&dyn SeriesSource, &dyn Fn()) -> bool + Sync + 'w;

/// The samples of one series, ascending in time, each timestamp once. A timestamp has a float, or a histogram
/// (then the float at that position has no meaning).
#[derive(Clone, Debug, Default)]
pub struct SeriesData {
    /// The series.
    pub labels: Labels,
    /// Timestamps, ms.
    pub stamps: Vec<i64>,
    /// Floats, one a timestamp. Staleness markers are included.
    pub values: Vec<f64>,
    /// Histograms by position in `stamps`, ascending; empty for most series.
    pub histograms: Vec<(u32, Arc<Histogram>)>,
    /// Start (created) timestamps, one a timestamp, 0 = not known; empty when none is known.
    pub starts: Vec<i64>,
}

impl SeriesData {
    /// Empties it for reuse, keeping its allocations.
    pub fn clear(&mut self) {
        self.labels = Labels::empty();
        self.stamps.clear();
        self.values.clear();
        self.histograms.clear();
        self.starts.clear();
    }

    /// Takes the samples of `other`, of the same series, in order of time; where both have one, its own stays.
    pub fn join(&mut self, other: &Self) {
        let mut out = Self { labels: self.labels.clone(), ..Self::default() };
        let has_starts = !self.starts.is_empty() || !other.starts.is_empty();
        let (mut i, mut j) = (0, 0);
        while i < self.stamps.len() || j < other.stamps.len() {
            let is_own = match (self.stamps.get(i), other.stamps.get(j)) {
                (Some(x), Some(y)) => {
                    if x == y {
                        j += 1;
                    }
                    x <= y
                }
                (Some(_), None) => true,
                (None, _) => false,
            };
            let (source, at) = if is_own { (&*self, &mut i) } else { (other, &mut j) };
            if let Ok(found) =
                source.histograms.binary_search_by_key(&(*at as u32), |(position, _)| *position)
            {
                out.histograms.push((out.stamps.len() as u32, Arc::clone(&source.histograms[found].1)));
            }
            if has_starts {
                out.starts.push(source.starts.get(*at).copied().unwrap_or(0));
            }
            out.stamps.push(source.stamps[*at]);
            out.values.push(source.values[*at]);
            *at += 1;
        }
        *self = out;
    }
}

/// The answer to a select: one series after the other.
pub trait SeriesIter {
    /// Fills `out` (cleared first) with the next series and returns true, or returns false at the end. A series
    /// may come without samples. Fails on damaged data, cancellation, or a used-up budget.
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure>;
}

/// The exemplars of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesExemplars {
    /// The series.
    pub labels: Labels,
    /// Ascending in time.
    pub exemplars: Vec<Exemplar>,
}

/// Something that holds series: a snapshot of a shard, a merge of several, a test's memory.
pub trait SeriesSource: Send + Sync {
    /// The series that satisfy all matchers, each exactly once (merged by labels), in no particular order.
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure>;

    /// As [`SeriesSource::select`], for one who looks at no more than `projection` says.
    fn select_projected<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let _ = projection;
        self.select(request)
    }

    /// How many series match, if they are at most `limit` and their newest samples in the range can be selected just now without
    /// waiting for a lock, the disk or the network. It waits for none of these itself.
    fn newest_in_memory(&self, request: &SelectRequest, limit: usize) -> Option<usize> {
        let _ = (request, limit);
        None
    }

    /// Does `work` on each of its shards, in any order and perhaps side by side, and returns true; or does nothing and returns
    /// false, unless it consists of shards that keep all samples of all series with one placement key together.
    fn each_shard(&self, work: &ShardWork<'_>) -> bool {
        let _ = work;
        false
    }

    /// The label sets of series that match and that may have samples in the range; at most `limit` (0 = all).
    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure>;

    /// Label names, sorted, each once; at most `limit` (0 = all). Empty `matchers` means every series.
    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure>;

    /// Values of label `name`, sorted, each once; at most `limit` (0 = all). Empty `matchers` means every series.
    fn label_values(&self, request: &SelectRequest, name: &str, limit: usize)
    -> Result<Vec<String>, Failure>;

    /// The labels of all series of the tenant that have samples in the range, and perhaps of more; matchers are ignored. Fails with
    /// [`Code::Unimplemented`] where no index is at hand.
    fn digest(&self, request: &SelectRequest) -> Result<Digest, Failure> {
        let _ = request;
        Err(Failure::new(Code::Unimplemented, "no digest of labels can be made here"))
    }

    /// The exemplars with timestamps in the range of the series that match: the series sorted by labels, those
    /// without exemplars left out. Exemplars outlive neither eviction from the bounded memory for them nor retention.
    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure>;

    /// Metadata of metric families (of one, when `family` is given).
    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure>;
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadLevel {
    /// Sees every write acknowledged before the read began.
    Linearizable,
    /// Any replica not older than this.
    MaxStaleness(Duration),
}

/// Gives snapshots of shards to read from.
pub trait ShardReader: Send + Sync {
    /// The shards that may hold series of `tenant` that match, for that range of sample time.
    fn shards(&self, tenant: &TenantId, matchers: &[Matcher], range: TimeRange) -> Vec<ShardId>;

    /// A consistent snapshot of one shard. Fails with [`Code::Unavailable`] when the shard cannot meet the level
    /// in time.
    fn snapshot(
        &self,
        shard: ShardId,
        level: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>>;

    /// Whether the same series may have samples of `range` in more than one shard: when the range spans several
    /// versions of the shard map. True is always right, but makes reads dearer.
    fn overlapping(&self, range: TimeRange) -> bool {
        let _ = range;
        true
    }

    /// The version of the shard map by which [`ShardReader::shards`] and [`ShardReader::placement`] answer. A fragment
    /// carries it, and the node that runs the fragment compares it with its own.
    fn epoch(&self) -> Epoch {
        Epoch(0)
    }

    /// `shards` grouped by the node that answers for them: each shard once, each node once, `None` = this node (its
    /// shards are read by [`ShardReader::snapshot`]). May answer otherwise at the next call, when leaders moved.
    fn placement(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        vec![(None, shards.to_vec())]
    }

    /// What `shards` are called where a message says that they are not available: "shard 3 is", "region eu is".
    fn called(&self, shards: &[ShardId]) -> String {
        let names: Vec<String> = shards.iter().map(ToString::to_string).collect();
        let (word, verb) = if shards.len() == 1 { ("shard", "is") } else { ("shards", "are") };
        format!("{word} {} {verb}", names.join(", "))
    }

    /// The name of the region that `shard` stands for, where the reader is over several regions.
    fn region(&self, shard: ShardId) -> Option<String> {
        let _ = shard;
        None
    }

    /// Whether other shards may have the series of `shard` too, whatever [`ShardReader::overlapping`] says of all.
    fn has_copies(&self, shard: ShardId) -> bool {
        let _ = shard;
        false
    }

    /// For how long shards that are not available are asked again before a query fails.
    fn patience(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// Whether an answer may lack `shards` when they are not available; `asked`: whoever asks said that it may be partial.
    fn may_lack(&self, shards: &[ShardId], asked: bool) -> bool {
        let _ = (shards, asked);
        false
    }

    /// Has `node` run a query's fragment over its shards, and gives the partial that it answers with; both are opaque
    /// bytes, see [`FragmentRunner`]. The fragment carries its own deadline; dropping the future gives the work up.
    /// Fails with [`Code::Unavailable`] when the node cannot be reached, and as the runner there fails.
    fn fragment(&self, node: NodeId, fragment: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let _ = fragment;
        Box::pin(async move {
            Err(Failure::new(Code::Unavailable, format!("node {node} is not known to this reader")))
        })
    }
}

/// Runs fragments of queries for other nodes, over the shards of this one.
pub trait FragmentRunner: Send + Sync {
    /// The partial (or, for a lookup of labels, its answer) of the encoded `fragment`. Fails with [`Code::WrongOwner`]
    /// when the asker's shard map has another epoch than this node's, with [`Code::Unavailable`] when a shard cannot be
    /// read here (both: ask again by a fresh placement, inside the deadline), with [`Code::Invalid`] when the bytes
    /// are no fragment of a version that this node knows, else as the evaluation fails. Dropping the future stops the
    /// work at its next check.
    fn run(&self, fragment: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}
