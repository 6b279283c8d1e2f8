//! The Prometheus metrics that the query frontend exports.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::stage_durations::StageDurations;

/// The metric label for the kind of request, such as `instant`, `range` or `labels`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct KindLabel {
    pub(crate) kind: &'static str,
}

/// The metric label for the reason why a query failed, as one of Prometheus's error types.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ErrorLabel {
    pub(crate) error: &'static str,
}

/// The counters, gauges and histograms that the query frontend updates.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) duration: Family<KindLabel, Histogram, fn() -> Histogram>,
    pub(crate) queue: Histogram,
    pub(crate) stages: StageDurations,
    pub(crate) failures: Family<ErrorLabel, Counter>,
    pub(crate) samples: Counter,
    pub(crate) running: Gauge,
    pub(crate) waiting: Gauge,
    pub(crate) panics: Counter,
    pub(crate) snapshot_retries: Counter,
    pub(crate) slow_batches: Counter,
    pub(crate) log_failures: Counter,
}

fn new_query_duration_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.5, 13))
}

impl Metrics {
    /// Creates and registers the query metrics. `max_concurrency` is exported as
    /// `prometheus_engine_queries_concurrent_max`.
    pub(crate) fn register(registry: &mut Registry, max_concurrency: usize) -> Self {
        let metrics = Self {
            duration: Family::new_with_constructor(new_query_duration_histogram),
            queue: new_query_duration_histogram(),
            stages: StageDurations::default(),
            failures: Family::default(),
            samples: Counter::default(),
            running: Gauge::default(),
            waiting: Gauge::default(),
            panics: Counter::default(),
            snapshot_retries: Counter::default(),
            slow_batches: Counter::default(),
            log_failures: Counter::default(),
        };

        let concurrent_max: Gauge = Gauge::default();
        concurrent_max.set(i64::try_from(max_concurrency).unwrap_or(i64::MAX));

        registry.register(
            "isobar_query_duration_seconds",
            "Duration of queries and label requests, including queue time",
            metrics.duration.clone(),
        );
        registry.register(
            "isobar_query_queue_seconds",
            "Time that queries waited in the queue",
            metrics.queue.clone(),
        );
        registry.register_collector(Box::new(metrics.stages.clone()));
        registry.register(
            "isobar_query_failures",
            "Failed queries and label requests",
            metrics.failures.clone(),
        );
        registry.register(
            "isobar_query_waiting",
            "Queries waiting in the queue",
            metrics.waiting.clone(),
        );
        registry.register(
            "isobar_query_panics",
            "Queries that panicked",
            metrics.panics.clone(),
        );
        registry.register(
            "isobar_query_snapshot_retries",
            "Shard snapshot requests that were retried",
            metrics.snapshot_retries.clone(),
        );
        registry.register(
            "isobar_query_slow_rule_batches",
            "Batches of rule queries that took so long that their remaining queries ran separately",
            metrics.slow_batches.clone(),
        );

        registry.register(
            "isobar_query_throttled_seconds",
            "Time for which long queries were throttled to keep the process below its CPU limit",
            crate::scheduler::throttle::query_throttled_seconds_counter(),
        );
        registry.register(
            "prometheus_engine_query_log_failures",
            "Lines of the query log that could not be written",
            metrics.log_failures.clone(),
        );
        registry.register(
            "prometheus_engine_query_samples",
            "Samples loaded by queries",
            metrics.samples.clone(),
        );
        registry.register(
            "prometheus_engine_queries",
            "Queries being executed or waiting",
            metrics.running.clone(),
        );
        registry.register(
            "prometheus_engine_queries_concurrent_max",
            "Maximum number of concurrent queries",
            concurrent_max,
        );
        metrics
    }
}
