//! The cost of a query, as returned for the parameter `stats`.

/// The durations of the phases of one query in seconds, named as in Prometheus.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Timings {
    /// Parsing, snapshots and evaluation, excluding the wait for a permit.
    pub eval_total: f64,
    /// Sorting of the result.
    pub result_sort: f64,
    /// Taking the snapshots of the shards.
    pub preparation: f64,
    /// Evaluating the expression.
    pub inner_eval: f64,
    /// Waiting for a permit.
    pub queue: f64,
    /// The whole query, from admission to result.
    pub exec_total: f64,
}

/// The sample counts of one evaluation step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepSamples {
    /// The evaluation time of the step, in ms.
    pub time: i64,
    /// All samples that the step read, including the whole window of a range. Samples for
    /// `absent_over_time` and the labels of `info` are not counted.
    pub total: u64,
    /// The samples that the previous step did not read.
    pub new: u64,
}

/// The cost of a query.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueryStats {
    /// The durations of the query's phases.
    pub timings: Timings,
    /// Samples that the evaluation touched.
    pub samples: u64,
    /// The peak memory use in bytes.
    pub peak_bytes: u64,
    /// Shards that took part.
    pub shards: u64,
    /// The traffic between nodes.
    pub network: NetworkStats,
    /// The sample counts per step. Empty unless [`crate::Options::per_step`] is set.
    pub steps: Vec<StepSamples>,
}

/// The traffic between nodes for one query. All zero if the local node served it alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkStats {
    /// The nodes or regions that took part, including the local node if it has any of the shards.
    pub nodes: u64,
    /// Fragments sent to other nodes.
    pub fragments: u64,
    /// The total size of the sent fragments in bytes.
    pub fragment_bytes: u64,
    /// Bytes of the partials that came back.
    pub partial_bytes: u64,
    /// Series that were transferred raw, because their part of the query cannot be split exactly.
    pub moved_series: u64,
    /// The share of `partial_bytes` that raw series make up.
    pub moved_bytes: u64,
    /// The number of retried requests to nodes or regions.
    pub retries: u64,
    /// Whether the query was evaluated again with less pushdown, for example over raw series to get
    /// the exact error.
    pub was_reevaluated: bool,
    /// The cost per region, for a query over regions.
    pub regions: std::collections::BTreeMap<String, RegionCost>,
}

impl NetworkStats {
    /// Adds the traffic with further nodes or regions.
    pub(crate) fn add(&mut self, other: Self) {
        self.fragments += other.fragments;
        self.fragment_bytes += other.fragment_bytes;
        self.partial_bytes += other.partial_bytes;
        self.moved_series += other.moved_series;
        self.moved_bytes += other.moved_bytes;
        self.retries += other.retries;
        self.regions.extend(other.regions);
    }
}

/// The cost of one region for a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionCost {
    /// The bytes of the fragments sent to the region.
    pub fragment_bytes: u64,
    /// The bytes of the region's partials or, for another store, of its responses.
    pub partial_bytes: u64,
    /// How long the query waited for the region's responses.
    pub waited: std::time::Duration,
}
