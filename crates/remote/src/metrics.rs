//! Remote write metrics. They have the same names as in Prometheus, because existing alerts use
//! those names.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

type FloatGauge = Gauge<f64, AtomicU64>;

/// The labels that identify a remote write endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct EndpointLabels {
    /// The name of the endpoint in the configuration.
    pub(crate) remote_name: String,
    /// The URL of the remote write endpoint.
    pub(crate) url: String,
}

/// The labels of per-endpoint counters that also have a `reason` label.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct EndpointReasonLabels {
    /// The name of the endpoint in the configuration.
    pub(crate) remote_name: String,
    /// The URL of the remote write endpoint.
    pub(crate) url: String,
    /// Why samples were dropped or sent out of order.
    pub(crate) reason: &'static str,
}

/// Counts of samples, histograms, exemplars and metadata entries, in that order.
pub(crate) type CountsByKind = [u64; 4];
const ITEM_KIND_NAMES: [&str; 4] = ["samples", "histograms", "exemplars", "metadata"];

fn new_duration_histogram() -> Histogram {
    let bounds = [
        0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, 120.0, 300.0,
    ];
    Histogram::new(bounds)
}

/// Handles to all remote write metrics. Clones share the metrics.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    incoming: [Counter; 3],
    highest_incoming: FloatGauge,
    pub(crate) lost_writes: Counter,
    pub(crate) abandoned_samples: Counter,
    pub(crate) queue_bytes: Gauge,
    sent: [Family<EndpointLabels, Counter>; 4],
    failed: [Family<EndpointLabels, Counter>; 4],
    retried: [Family<EndpointLabels, Counter>; 4],
    dropped: [Family<EndpointReasonLabels, Counter>; 3],
    pending: [Family<EndpointLabels, Gauge>; 3],
    bytes: Family<EndpointLabels, Counter>,
    metadata_bytes: Family<EndpointLabels, Counter>,
    duration: Family<EndpointLabels, Histogram>,
    highest_queued: Family<EndpointLabels, FloatGauge>,
    highest_sent: Family<EndpointLabels, FloatGauge>,
    shards: [Family<EndpointLabels, Gauge>; 5],
    desired_shards: Family<EndpointLabels, FloatGauge>,
    unacknowledged: Family<EndpointLabels, Gauge>,
    lag: Family<EndpointLabels, FloatGauge>,
    order_lost: Family<EndpointReasonLabels, Counter>,
}

impl Metrics {
    /// Creates the remote write metrics and registers them in `registry`.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            incoming: Default::default(),
            highest_incoming: FloatGauge::default(),
            lost_writes: Counter::default(),
            abandoned_samples: Counter::default(),
            queue_bytes: Gauge::default(),
            sent: Default::default(),
            failed: Default::default(),
            retried: Default::default(),
            dropped: Default::default(),
            pending: Default::default(),
            bytes: Family::default(),
            metadata_bytes: Family::default(),
            duration: Family::new_with_constructor(new_duration_histogram),
            highest_queued: Family::default(),
            highest_sent: Family::default(),
            shards: Default::default(),
            desired_shards: Family::default(),
            unacknowledged: Family::default(),
            lag: Family::default(),
            order_lost: Family::default(),
        };
        metrics.register_metrics(registry);
        metrics
    }

    fn register_metrics(&self, root: &mut Registry) {
        root.register(
            "isobar_remote_queue_lost_writes",
            "Writes that were stored but could not be added to the remote write queue",
            self.lost_writes.clone(),
        );
        root.register(
            "isobar_remote_queue_abandoned_samples",
            "Unsent samples of endpoints that were removed from the configuration",
            self.abandoned_samples.clone(),
        );
        root.register(
            "isobar_remote_queue_bytes",
            "Size of the remote write queue on disk, in bytes",
            self.queue_bytes.clone(),
        );
        root.register(
            "isobar_remote_queue_samples",
            "Samples and histograms that an endpoint has not acknowledged, on disk and in memory",
            self.unacknowledged.clone(),
        );
        root.register(
            "isobar_remote_queue_lag_seconds",
            "Time for which the oldest sample that an endpoint has not acknowledged has been queued",
            self.lag.clone(),
        );
        root.register(
            "isobar_remote_queue_order_lost",
            "Times that samples were sent without waiting for older ones on another node, by reason",
            self.order_lost.clone(),
        );

        let registry = root.sub_registry_with_prefix("prometheus_remote_storage");
        for (index, kind) in ITEM_KIND_NAMES.iter().enumerate() {
            let name = |suffix: &str| format!("{kind}{suffix}");
            registry.register(
                name(""),
                format!("Total number of {kind} sent to remote storage"),
                self.sent[index].clone(),
            );
            registry.register(
                name("_failed"),
                format!(
                    "Total number of {kind} which failed on send to remote storage, non-recoverable errors"
                ),
                self.failed[index].clone(),
            );
            registry.register(
                name("_retried"),
                format!("Total number of {kind} which failed on send to remote storage but were retried because the send error was recoverable"),
                self.retried[index].clone(),
            );

            let Some(incoming) = self.incoming.get(index) else {
                continue;
            };
            registry.register(
                name("_in"),
                format!("Total number of {kind} added to the remote write queue"),
                incoming.clone(),
            );
            registry.register(
                name("_dropped"),
                format!("Total number of {kind} which were not sent to remote storage, by reason"),
                self.dropped[index].clone(),
            );
            registry.register(
                name("_pending"),
                format!("The number of {kind} in memory to be sent to remote storage"),
                self.pending[index].clone(),
            );
        }

        registry.register(
            "bytes",
            "Bytes of requests with samples after compression",
            self.bytes.clone(),
        );
        registry.register(
            "metadata_bytes",
            "Bytes of requests with metadata after compression",
            self.metadata_bytes.clone(),
        );
        registry.register(
            "sent_batch_duration_seconds",
            "Duration of requests to remote storage",
            self.duration.clone(),
        );
        registry.register(
            "highest_timestamp_in_seconds",
            "Highest timestamp added to the remote write queue",
            self.highest_incoming.clone(),
        );
        registry.register(
            "queue_highest_timestamp_seconds",
            "Highest timestamp that was queued for an endpoint",
            self.highest_queued.clone(),
        );
        registry.register(
            "queue_highest_sent_timestamp_seconds",
            "Highest timestamp that was sent",
            self.highest_sent.clone(),
        );

        let shards = [
            ("shards", "Number of concurrent requests allowed"),
            ("shards_min", "Minimum number of shards"),
            ("shards_max", "Maximum number of shards"),
            ("shard_capacity", "Samples buffered in memory per shard"),
            (
                "max_samples_per_send",
                "Maximum number of samples per request",
            ),
        ];
        for ((name, help), gauge) in shards.into_iter().zip(&self.shards) {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "shards_desired",
            "Number of shards needed to keep up with incoming samples",
            self.desired_shards.clone(),
        );
    }

    /// Counts the samples, histograms and exemplars added to the queue. `max_timestamp` is the
    /// newest timestamp in milliseconds.
    pub(crate) fn record_enqueued_counts(&self, counts: [u64; 3], max_timestamp: i64) {
        for (counter, count) in self.incoming.iter().zip(counts) {
            counter.inc_by(count);
        }
        self.highest_incoming.set(max_timestamp as f64 / 1000.0);
    }

    /// Returns the metrics of one endpoint, and creates its counters so that they are exported from
    /// now on.
    pub(crate) fn metrics_for_endpoint(&self, name: &str, url: &str) -> EndpointMetrics {
        let labels = EndpointLabels {
            remote_name: name.to_owned(),
            url: url.to_owned(),
        };
        let metrics = EndpointMetrics {
            families: self.clone(),
            labels,
            highest_batched: Arc::default(),
        };
        for family in metrics
            .families
            .sent
            .iter()
            .chain(&metrics.families.failed)
            .chain(&metrics.families.retried)
        {
            drop(family.get_or_create(&metrics.labels));
        }
        drop(self.highest_sent.get_or_create(&metrics.labels));
        for family in &self.pending {
            drop(family.get_or_create(&metrics.labels));
        }
        for (family, reasons) in self.dropped.iter().zip(crate::sender::DROP_REASONS) {
            for reason in reasons {
                drop(family.get_or_create(&metrics.labels_with_reason(reason)));
            }
        }
        for reason in crate::order::ORDER_LOST_REASONS {
            drop(
                self.order_lost
                    .get_or_create(&metrics.labels_with_reason(reason)),
            );
        }
        metrics
    }
}

/// The metrics of one remote write endpoint.
#[derive(Clone, Debug)]
pub(crate) struct EndpointMetrics {
    families: Metrics,
    labels: EndpointLabels,
    /// The highest timestamp that was put into a request, in milliseconds.
    highest_batched: Arc<AtomicI64>,
}

impl EndpointMetrics {
    fn labels_with_reason(&self, reason: &'static str) -> EndpointReasonLabels {
        let EndpointLabels { remote_name, url } = self.labels.clone();
        EndpointReasonLabels {
            remote_name,
            url,
            reason,
        }
    }

    /// Counts one occasion on which samples were sent without waiting for older samples on another
    /// node.
    pub(crate) fn count_possibly_out_of_order_send(&self, reason: &'static str) {
        self.families
            .order_lost
            .get_or_create(&self.labels_with_reason(reason))
            .inc();
    }

    fn increment_counters_per_data_type(
        &self,
        families: &[Family<EndpointLabels, Counter>],
        counts: CountsByKind,
    ) {
        for (family, count) in families.iter().zip(counts).filter(|(_, count)| *count > 0) {
            family.get_or_create(&self.labels).inc_by(count);
        }
    }

    /// Records the duration of one request attempt, in seconds.
    pub(crate) fn observe_attempt_duration(&self, seconds: f64) {
        self.families
            .duration
            .get_or_create(&self.labels)
            .observe(seconds);
    }

    pub(crate) fn record_retried_items(&self, counts: CountsByKind) {
        self.increment_counters_per_data_type(&self.families.retried, counts);
    }

    /// Updates the metrics for a finished request, given the item counts that it held, the counts
    /// that were not written, its size in bytes, and its newest timestamp in milliseconds.
    pub(crate) fn record_finished_request(
        &self,
        counts: CountsByKind,
        failed: CountsByKind,
        bytes: usize,
        max_timestamp: i64,
    ) {
        // As in Prometheus, failed samples also count as sent.
        self.increment_counters_per_data_type(&self.families.sent, counts);
        self.increment_counters_per_data_type(&self.families.failed, failed);
        let [.., metadata] = counts;
        let family = if metadata > 0 {
            &self.families.metadata_bytes
        } else {
            &self.families.bytes
        };
        family.get_or_create(&self.labels).inc_by(bytes as u64);
        if max_timestamp > 0 {
            let highest = self.families.highest_sent.get_or_create(&self.labels);
            highest.set(highest.get().max(max_timestamp as f64 / 1000.0));
        }
    }

    /// Counts dropped samples, histograms or exemplars. `kind` is an index into [`CountsByKind`].
    pub(crate) fn record_dropped_items(&self, kind: usize, reason: &'static str, count: u64) {
        self.families.dropped[kind]
            .get_or_create(&self.labels_with_reason(reason))
            .inc_by(count);
    }

    pub(crate) fn adjust_pending_data_gauges(&self, counts: CountsByKind, sign: i64) {
        for (family, count) in self
            .families
            .pending
            .iter()
            .zip(counts)
            .filter(|(_, count)| *count > 0)
        {
            family
                .get_or_create(&self.labels)
                .inc_by(sign * count as i64);
        }
    }

    /// Records the highest timestamp of a new request, in milliseconds.
    pub(crate) fn record_batched_timestamp(&self, max_timestamp: i64) {
        self.highest_batched
            .fetch_max(max_timestamp, Ordering::Relaxed);
        let highest = self.families.highest_queued.get_or_create(&self.labels);
        highest.set(highest.get().max(max_timestamp as f64 / 1000.0));
    }

    /// Sets the endpoint's lag. While it is behind, `highest_on_disk` is the highest timestamp in
    /// the queue, which then counts as queued: alerts written for Prometheus compare it with the
    /// highest one sent. At other times it does not, because relabelling may drop those samples.
    pub(crate) fn set_lag(&self, lag: Duration, highest_on_disk: Option<i64>) {
        let families = &self.families;
        families
            .lag
            .get_or_create(&self.labels)
            .set(lag.as_secs_f64());
        let batched = self.highest_batched.load(Ordering::Relaxed);
        let highest = batched.max(highest_on_disk.unwrap_or(0));
        families
            .highest_queued
            .get_or_create(&self.labels)
            .set(highest as f64 / 1000.0);
    }

    /// Sets the number of samples that the endpoint has not acknowledged, on disk and in memory.
    pub(crate) fn set_unacknowledged_samples(&self, samples: u64) {
        self.families
            .unacknowledged
            .get_or_create(&self.labels)
            .set(samples as i64);
    }

    /// Sets the gauges of the endpoint's remote write shards: the current, minimum and maximum
    /// number of shards, a shard's capacity, and the samples per request.
    pub(crate) fn set_shard_gauges(&self, values: [usize; 5]) {
        for (family, value) in self.families.shards.iter().zip(values) {
            family.get_or_create(&self.labels).set(value as i64);
        }
    }

    pub(crate) fn set_desired_shards(&self, shards: f64) {
        self.families
            .desired_shards
            .get_or_create(&self.labels)
            .set(shards);
    }

    /// Removes the metric series of an endpoint that is no longer configured.
    pub(crate) fn remove_metric_series(&self) {
        let families = &self.families;
        let counters = families
            .sent
            .iter()
            .chain(&families.failed)
            .chain(&families.retried);
        for family in counters.chain([&families.bytes, &families.metadata_bytes]) {
            family.remove(&self.labels);
        }
        for family in families
            .pending
            .iter()
            .chain(&families.shards)
            .chain([&families.unacknowledged])
        {
            family.remove(&self.labels);
        }
        for family in [
            &families.highest_queued,
            &families.highest_sent,
            &families.desired_shards,
            &families.lag,
        ] {
            family.remove(&self.labels);
        }
        families.duration.remove(&self.labels);

        for (family, reasons) in families.dropped.iter().zip(crate::sender::DROP_REASONS) {
            for reason in reasons {
                family.remove(&self.labels_with_reason(reason));
            }
        }
        for reason in crate::order::ORDER_LOST_REASONS {
            families.order_lost.remove(&self.labels_with_reason(reason));
        }
    }
}
