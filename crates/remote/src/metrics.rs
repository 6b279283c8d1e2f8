//! Remote write metrics, with upstream's names because existing alerts use them.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

type Float = Gauge<f64, AtomicU64>;

/// Which receiver.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct EndpointLabels {
    /// Its name in the configuration.
    pub(crate) remote_name: String,
    /// Where it is.
    pub(crate) url: String,
}

/// Which receiver, and why it did not get something.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct DroppedLabels {
    /// Its name in the configuration.
    pub(crate) remote_name: String,
    /// Where it is.
    pub(crate) url: String,
    /// Why.
    pub(crate) reason: &'static str,
}

/// Samples, histograms, exemplars, metadata.
pub(crate) type CountsByKind = [u64; 4];
const KINDS: [&str; 4] = ["samples", "histograms", "exemplars", "metadata"];

fn duration() -> Histogram {
    let bounds = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, 120.0, 300.0];
    Histogram::new(bounds)
}

/// All figures; cloning shares them.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    incoming: [Counter; 3],
    newest: Float,
    pub(crate) lost_writes: Counter,
    pub(crate) queue_bytes: Gauge,
    sent: [Family<EndpointLabels, Counter>; 4],
    failed: [Family<EndpointLabels, Counter>; 4],
    retried: [Family<EndpointLabels, Counter>; 4],
    dropped: [Family<DroppedLabels, Counter>; 3],
    pending: [Family<EndpointLabels, Gauge>; 3],
    bytes: Family<EndpointLabels, Counter>,
    metadata_bytes: Family<EndpointLabels, Counter>,
    duration: Family<EndpointLabels, Histogram>,
    highest: Family<EndpointLabels, Float>,
    highest_sent: Family<EndpointLabels, Float>,
    shards: [Family<EndpointLabels, Gauge>; 5],
    desired: Family<EndpointLabels, Float>,
    waiting: Family<EndpointLabels, Gauge>,
    unordered: Family<DroppedLabels, Counter>,
}

impl Metrics {
    /// Makes the figures and registers them.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            incoming: Default::default(),
            newest: Float::default(),
            lost_writes: Counter::default(),
            queue_bytes: Gauge::default(),
            sent: Default::default(),
            failed: Default::default(),
            retried: Default::default(),
            dropped: Default::default(),
            pending: Default::default(),
            bytes: Family::default(),
            metadata_bytes: Family::default(),
            duration: Family::new_with_constructor(duration),
            highest: Family::default(),
            highest_sent: Family::default(),
            shards: Default::default(),
            desired: Family::default(),
            waiting: Family::default(),
            unordered: Family::default(),
        };
        metrics.register(registry);
        metrics
    }

    fn register(&self, all: &mut Registry) {
        all.register(
            "isobar_remote_queue_lost_writes",
            "Writes that were stored but could not be added to the remote write queue",
            self.lost_writes.clone(),
        );
        all.register(
            "isobar_remote_queue_bytes",
            "Size of the remote write queue on disk, in bytes",
            self.queue_bytes.clone(),
        );
        all.register(
            "isobar_remote_queue_samples",
            "Samples and histograms that an endpoint has not acknowledged, on disk and in memory",
            self.waiting.clone(),
        );
        all.register(
            "isobar_remote_queue_order_lost",
            "Times that samples were sent without waiting for older ones on another node, by reason",
            self.unordered.clone(),
        );
        let registry = all.sub_registry_with_prefix("prometheus_remote_storage");
        for (at, kind) in KINDS.iter().enumerate() {
            let name = |what: &str| format!("{kind}{what}");
            registry.register(
                name(""),
                format!("Total number of {kind} sent to remote storage"),
                self.sent[at].clone(),
            );
            registry.register(
                name("_failed"),
                format!(
                    "Total number of {kind} which failed on send to remote storage, non-recoverable errors"
                ),
                self.failed[at].clone(),
            );
            registry.register(
                name("_retried"),
                format!("Total number of {kind} which failed on send to remote storage but were retried because the send error was recoverable"),
                self.retried[at].clone(),
            );
            let Some(incoming) = self.incoming.get(at) else { continue };
            registry.register(
                name("_in"),
                format!("Total number of {kind} added to the remote write queue"),
                incoming.clone(),
            );
            registry.register(
                name("_dropped"),
                format!("Total number of {kind} which were not sent to remote storage, by reason"),
                self.dropped[at].clone(),
            );
            registry.register(
                name("_pending"),
                format!("The number of {kind} in memory to be sent to remote storage"),
                self.pending[at].clone(),
            );
        }
        registry.register("bytes", "Bytes of requests with samples after compression", self.bytes.clone());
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
            self.newest.clone(),
        );
        registry.register(
            "queue_highest_timestamp_seconds",
            "Highest timestamp added to a request",
            self.highest.clone(),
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
            ("max_samples_per_send", "Maximum number of samples per request"),
        ];
        for ((name, help), gauge) in shards.into_iter().zip(&self.shards) {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "shards_desired",
            "Number of shards needed to keep up with incoming samples",
            self.desired.clone(),
        );
    }

    /// Counts what came in, `newest` being its newest timestamp, ms.
    pub(crate) fn came(&self, counts: [u64; 3], newest: i64) {
        for (counter, count) in self.incoming.iter().zip(counts) {
            counter.inc_by(count);
        }
        self.newest.set(newest as f64 / 1000.0);
    }

    /// The figures of one receiver, which are there from now on.
    pub(crate) fn of(&self, name: &str, url: &str) -> EndpointMetrics {
        let to = EndpointLabels { remote_name: name.to_owned(), url: url.to_owned() };
        let figures = EndpointMetrics { all: self.clone(), to };
        for family in figures.all.sent.iter().chain(&figures.all.failed).chain(&figures.all.retried) {
            drop(family.get_or_create(&figures.to));
        }
        for reason in crate::order::REASONS {
            drop(self.unordered.get_or_create(&figures.with(reason)));
        }
        figures
    }
}

/// The figures of one receiver.
#[derive(Clone, Debug)]
pub(crate) struct EndpointMetrics {
    all: Metrics,
    to: EndpointLabels,
}

impl EndpointMetrics {
    fn with(&self, reason: &'static str) -> DroppedLabels {
        let EndpointLabels { remote_name, url } = self.to.clone();
        DroppedLabels { remote_name, url, reason }
    }

    /// Another node was not waited for.
    pub(crate) fn unordered(&self, reason: &'static str) {
        self.all.unordered.get_or_create(&self.with(reason)).inc();
    }

    fn count(&self, families: &[Family<EndpointLabels, Counter>], counts: CountsByKind) {
        for (family, count) in families.iter().zip(counts).filter(|(_, count)| *count > 0) {
            family.get_or_create(&self.to).inc_by(count);
        }
    }

    /// A request was tried, and how long it took, seconds.
    pub(crate) fn tried(&self, seconds: f64) {
        self.all.duration.get_or_create(&self.to).observe(seconds);
    }

    pub(crate) fn retried(&self, counts: CountsByKind) {
        self.count(&self.all.retried, counts);
    }

    /// A request is done with: what it had, what of that was not written, its bytes, its newest timestamp (ms).
    pub(crate) fn done(&self, counts: CountsByKind, failed: CountsByKind, bytes: usize, newest: i64) {
        // As upstream, what failed counts among what was sent.
        self.count(&self.all.sent, counts);
        self.count(&self.all.failed, failed);
        let [.., metadata] = counts;
        let family = if metadata > 0 { &self.all.metadata_bytes } else { &self.all.bytes };
        family.get_or_create(&self.to).inc_by(bytes as u64);
        if newest > 0 {
            let highest = self.all.highest_sent.get_or_create(&self.to);
            highest.set(highest.get().max(newest as f64 / 1000.0));
        }
    }

    /// `kind` is the place in [`CountsByKind`].
    pub(crate) fn dropped(&self, kind: usize, reason: &'static str, count: u64) {
        self.all.dropped[kind].get_or_create(&self.with(reason)).inc_by(count);
    }

    pub(crate) fn pending(&self, counts: CountsByKind, sign: i64) {
        for (family, count) in self.all.pending.iter().zip(counts).filter(|(_, count)| *count > 0) {
            family.get_or_create(&self.to).inc_by(sign * count as i64);
        }
    }

    pub(crate) fn read(&self, newest: i64) {
        self.all.highest.get_or_create(&self.to).set(newest as f64 / 1000.0);
    }

    /// Samples on the disk and in memory.
    pub(crate) fn waiting(&self, samples: u64) {
        self.all.waiting.get_or_create(&self.to).set(samples as i64);
    }

    /// Shards now, fewest, most, their capacity, samples of a request.
    pub(crate) fn shards(&self, figures: [usize; 5]) {
        for (family, figure) in self.all.shards.iter().zip(figures) {
            family.get_or_create(&self.to).set(figure as i64);
        }
    }

    pub(crate) fn desired(&self, shards: f64) {
        self.all.desired.get_or_create(&self.to).set(shards);
    }

    /// The receiver is not in the configuration any more.
    pub(crate) fn end(&self) {
        let all = &self.all;
        let counters = all.sent.iter().chain(&all.failed).chain(&all.retried);
        for family in counters.chain([&all.bytes, &all.metadata_bytes]) {
            family.remove(&self.to);
        }
        for family in all.pending.iter().chain(&all.shards).chain([&all.waiting]) {
            family.remove(&self.to);
        }
        for family in [&all.highest, &all.highest_sent, &all.desired] {
            family.remove(&self.to);
        }
        all.duration.remove(&self.to);
        for family in &all.dropped {
            for reason in crate::sender::REASONS {
                family.remove(&self.with(reason));
            }
        }
        for reason in crate::order::REASONS {
            all.unordered.remove(&self.with(reason));
        }
    }
}
