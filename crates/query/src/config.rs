//! Settings of the query frontend as plain values. The `server` crate fills them from flags and
//! files.

use std::time::Duration;

/// The settings of the frontend that cannot change at runtime, and the initial subquery step.
#[derive(Clone, Debug)]
pub struct Config {
    /// The maximum duration of a query, including queue time. A request may lower it but not raise
    /// it. Default 2 m.
    pub timeout: Duration,
    /// The maximum number of concurrent evaluations; further ones are queued. At least 1. Default
    /// 20.
    pub max_concurrency: usize,
    /// The maximum number of queued queries; further ones are rejected as unavailable. Default
    /// 1,000.
    pub max_queued: usize,
    /// The maximum number of points per series in a range query. Default 11,000.
    pub max_points: i64,
    /// The memory limit of one query in bytes; 0 = no limit. Default 1 GiB.
    pub max_memory_bytes: u64,
    /// The memory budget that all queries on this node share. No limit by default.
    pub memory: crate::QueryMemory,
    /// The memory for cached query results in bytes; 0 disables the cache.
    pub cache_bytes: u64,
    /// How far back an instant selector looks for a sample, ms. Default 5 m.
    pub lookback_ms: i64,
    /// The default step of subqueries in ms (in Prometheus, the global evaluation interval).
    /// Default 1 m.
    pub subquery_step_ms: i64,
    /// The file that records active queries, so that they can be logged after a crash. None by
    /// default.
    pub active_file: Option<std::path::PathBuf>,
    /// The experimental syntax that the parser accepts, and its limits per query.
    pub parser: promql::ParseOptions,
    /// The query engine's feature flags that change the results of queries.
    pub features: engine::Features,
    /// Whether [`crate::CostLimits`] apply, as with Prometheus's feature `query-cost`.
    pub has_cost_limits: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(120),
            max_concurrency: 20,
            max_queued: 1_000,
            max_points: 11_000,
            max_memory_bytes: 1 << 30,
            memory: crate::QueryMemory::default(),
            cache_bytes: 64 << 20,
            lookback_ms: 300_000,
            subquery_step_ms: 60_000,
            active_file: None,
            parser: promql::ParseOptions::default(),
            features: engine::Features::default(),
            has_cost_limits: false,
        }
    }
}
