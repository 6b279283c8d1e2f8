//! Reading series: used by `engine` and `query`, implemented by `storage`, `replication` and `rpc`.

use std::sync::Arc;
use std::time::Duration;

use super::{BoxFuture, QueryBudget, QueryLimits, Windows};
use crate::digest::Digest;
use crate::{
    Code, Epoch, Exemplar, Failure, Histogram, Labels, Matcher, MetricMetadata, NodeId, ShardId, StringList,
    StringSet, TenantId, TimeRange,
};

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
    /// Only the samples in these windows.
    pub windows: Option<Windows>,
}

/// The texts that a label call asks for.
#[derive(Clone, Copy, Debug)]
pub enum Terms<'n> {
    /// The names of labels.
    Names,
    /// The values of this label.
    ValuesOf(&'n str),
}

impl Terms<'_> {
    /// The first `limit` (0 = all) that `source` [adds](SeriesSource::add_terms), sorted.
    pub fn sorted(
        self,
        source: &dyn SeriesSource,
        request: &SelectRequest,
        limit: usize,
    ) -> Result<StringList, Failure> {
        if request.budget.is_in_place() {
            source.announce_terms(request, self)?;
        }
        let mut found = StringSet::default();
        source.add_terms(request, self, limit, &mut found)?;
        Ok(found.into_sorted(limit))
    }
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
    /// Only for [`Windows::is_increase`], and never beside histograms: the timestamps of samples, ascending, each with a number of
    /// floats that were left out after it. Up to the next sample, the values do not decrease and no window begins or ends.
    pub omitted: Vec<(i64, usize)>,
}

impl SeriesData {
    /// Empties it for reuse, keeping its allocations.
    pub fn clear(&mut self) {
        self.labels = Labels::empty();
        self.stamps.clear();
        self.values.clear();
        self.histograms.clear();
        self.starts.clear();
        self.omitted.clear();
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

    /// Whether it announces its work and its waits to the request's budget, and so may be read [in place](QueryBudget::in_place).
    fn announces_waits(&self) -> bool {
        false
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

    /// [Announces](QueryBudget::spend) the work of [`SeriesSource::add_terms`]: all shards do before one begins.
    fn announce_terms(&self, request: &SelectRequest, terms: Terms<'_>) -> Result<(), Failure> {
        let _ = terms;
        request.budget.may_wait()
    }

    /// Adds what [`SeriesSource::label_names`] or [`SeriesSource::label_values`] gives to `found`, in any order and perhaps more
    /// than `limit`. What is there already need not be looked for.
    fn add_terms(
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

    /// The labels of all series of the tenant that have samples in the range, and perhaps of more; matchers are ignored. Fails with
    /// [`Code::Unimplemented`] where no index is at hand.
    fn digest(&self, request: &SelectRequest) -> Result<Digest, Failure> {
        let _ = request;
        Err(Failure::new(Code::Unimplemented, "label digests are not available here"))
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

    /// The budget for reading raw series or labels for another node, within the memory of this node's queries.
    fn read_budget(&self, tenant: &TenantId, limits: QueryLimits) -> Arc<QueryBudget>;
}
