//! The statistics of a query, which the HTTP API returns if the `stats` parameter is set.

/// The durations of the phases of one query in seconds, named as in Prometheus.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Timings {
    /// The seconds spent on parsing, snapshots and evaluation, excluding the time in the query
    /// queue.
    pub eval_total: f64,
    /// The seconds spent sorting the query result.
    pub result_sort: f64,
    /// The seconds spent taking snapshots of the shards that the query reads.
    pub preparation: f64,
    /// The seconds spent evaluating the PromQL expression.
    pub inner_eval: f64,
    /// The seconds that the query waited in the queue for a permit to run.
    pub queue: f64,
    /// The seconds that the whole query took, from admission to result.
    pub exec_total: f64,
}

/// The sample counts of one evaluation step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepSamples {
    /// The evaluation time of the step, in ms.
    pub time: i64,
    /// The number of samples that the evaluation step read, including the whole window of a range
    /// selector. Samples for `absent_over_time` and the labels of `info` are not counted.
    pub total: u64,
    /// The number of samples that this evaluation step read and the previous step did not.
    pub new: u64,
}

/// The timings, sample counts, memory usage and network traffic of a query.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueryStats {
    /// The durations of the query's phases.
    pub timings: Timings,
    /// The number of samples that the query read.
    pub samples: u64,
    /// The peak memory usage of the query in bytes.
    pub peak_bytes: u64,
    /// The number of requests to cold storage, and the bytes that they returned.
    pub cold_reads: (u64, u64),
    /// The number of shards that the query read.
    pub shards: u64,
    /// The network traffic that the query caused between nodes.
    pub network: NetworkStats,
    /// The sample counts of each evaluation step. Empty unless [`crate::Options::per_step_stats`]
    /// is set.
    pub steps: Vec<StepSamples>,
    /// What the query took from the result cache; `None` unless a client sent it.
    pub cache: Option<CacheUse>,
}

impl QueryStats {
    /// Adds the statistics of an evaluation of further steps of the same query. Its counts of
    /// samples and memory already include the earlier ones.
    pub(crate) fn add_later_evaluation(&mut self, later: Self) {
        self.timings.eval_total += later.timings.eval_total;
        self.timings.preparation += later.timings.preparation;
        self.timings.inner_eval += later.timings.inner_eval;
        self.timings.queue += later.timings.queue;
        self.samples = later.samples;
        self.peak_bytes = later.peak_bytes;
        self.cold_reads = later.cold_reads;
        self.shards = later.shards;
        self.network.nodes = later.network.nodes;
        self.network.was_reevaluated |= later.network.was_reevaluated;
        self.network.add_network_traffic(later.network);
    }
}

/// How much of a query's result came from the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheStatus {
    /// All steps were reused.
    Hit,
    /// Some steps were reused, and the others evaluated.
    Partial,
    /// No step could be reused.
    Miss,
    /// The cache was neither read nor written.
    Bypassed,
}

impl CacheStatus {
    /// Returns the name of the status in statistics and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Partial => "partial",
            Self::Miss => "miss",
            Self::Bypassed => "bypassed",
        }
    }
}

/// What a query took from the result cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheUse {
    /// Whether all, some or no steps were reused.
    pub status: CacheStatus,
    /// The number of steps that were not evaluated.
    pub reused_steps: u64,
    /// Why no step was reused.
    pub reason: Option<&'static str>,
}

impl CacheUse {
    /// Returns the object that statistics and query plans show.
    pub fn to_json(self) -> serde_json::Value {
        let mut json =
            serde_json::json!({"result": self.status.as_str(), "reusedSteps": self.reused_steps});
        if let Some(reason) = self.reason {
            json["reason"] = reason.into();
        }
        json
    }
}

/// The traffic between nodes for one query. All zero if the local node served it alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkStats {
    /// The number of nodes or regions that served the query, including the local node if it has any
    /// of the shards.
    pub nodes: u64,
    /// The number of query fragments (pushed-down subexpressions) that were sent to other nodes.
    pub fragments: u64,
    /// The total size in bytes of the query fragments sent to other nodes.
    pub fragment_bytes: u64,
    /// The total size in bytes of the partial results that other nodes returned.
    pub partial_bytes: u64,
    /// The number of series whose raw samples were transferred, because their part of the query
    /// cannot be split exactly across nodes.
    pub moved_series: u64,
    /// The bytes of `partial_bytes` that are raw series rather than evaluated results.
    pub moved_bytes: u64,
    /// The number of retried requests to nodes or regions.
    pub retries: u64,
    /// Whether the query was evaluated again with less pushdown, for example over raw series to get
    /// the exact error.
    pub was_reevaluated: bool,
    /// The traffic and wait time of each region, for a multi-region query.
    pub regions: std::collections::BTreeMap<String, RegionCost>,
}

impl NetworkStats {
    /// Adds the traffic counters of `other`, which covers further nodes or regions of the same
    /// query.
    pub(crate) fn add_network_traffic(&mut self, other: Self) {
        self.fragments += other.fragments;
        self.fragment_bytes += other.fragment_bytes;
        self.partial_bytes += other.partial_bytes;
        self.moved_series += other.moved_series;
        self.moved_bytes += other.moved_bytes;
        self.retries += other.retries;
        self.regions.extend(other.regions);
    }
}

/// The traffic and wait time that a multi-region query had with one region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionCost {
    /// The size in bytes of the query fragments sent to the region.
    pub fragment_bytes: u64,
    /// The size in bytes of the partial results that the region returned or, for a third-party
    /// store, of its responses.
    pub partial_bytes: u64,
    /// How long the query waited for the region's responses.
    pub waited: std::time::Duration,
}
