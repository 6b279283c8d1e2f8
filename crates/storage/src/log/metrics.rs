//! WAL metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

/// The handles of the WAL's metrics.
pub(crate) struct LogMetrics {
    pub(crate) flushes: Counter,
    pub(crate) records: Counter,
    pub(crate) bytes: Counter,
    pub(crate) flush_seconds: Histogram,
    pub(crate) segments: Gauge,
    pub(crate) disk_bytes: Gauge,
    pub(crate) cache_hits: Counter,
    pub(crate) cache_misses: Counter,
    pub(crate) corrupt_records: Counter,
    pub(crate) failed: Gauge,
}

impl LogMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            flushes: Counter::default(),
            records: Counter::default(),
            bytes: Counter::default(),
            flush_seconds: Histogram::new(exponential_buckets(0.0001, 2.0, 16)),
            segments: Gauge::default(),
            disk_bytes: Gauge::default(),
            cache_hits: Counter::default(),
            cache_misses: Counter::default(),
            corrupt_records: Counter::default(),
            failed: Gauge::default(),
        };

        let registry = registry.sub_registry_with_prefix("isobar_log");
        registry.register(
            "flushes",
            "WAL writes, each with one fdatasync",
            metrics.flushes.clone(),
        );
        registry.register(
            "records",
            "Records written to the WAL",
            metrics.records.clone(),
        );
        registry.register_with_unit(
            "written",
            "Bytes written to the WAL",
            Unit::Bytes,
            metrics.bytes.clone(),
        );
        registry.register_with_unit(
            "flush_duration",
            "Duration of one WAL write and fdatasync",
            Unit::Seconds,
            metrics.flush_seconds.clone(),
        );
        registry.register("segments", "WAL segment files", metrics.segments.clone());
        registry.register_with_unit(
            "disk",
            "Size of the WAL segments, including reserved space",
            Unit::Bytes,
            metrics.disk_bytes.clone(),
        );
        registry.register(
            "cache_hits",
            "WAL entries read from memory",
            metrics.cache_hits.clone(),
        );
        registry.register(
            "cache_misses",
            "WAL entries read from disk",
            metrics.cache_misses.clone(),
        );
        registry.register(
            "damaged_records",
            "WAL records with a checksum mismatch",
            metrics.corrupt_records.clone(),
        );
        registry.register(
            "failed",
            "1 after a failed WAL write or fsync, which stops the WAL permanently",
            metrics.failed.clone(),
        );
        metrics
    }
}
