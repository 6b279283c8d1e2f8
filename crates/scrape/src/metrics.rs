//! Scrape metrics, with upstream's names where dashboards use them.

use std::time::Duration;

use model::seam::{RejectReason, WriteReport};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The `scrape_job` label that the per-job scrape metrics carry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct JobLabel {
    /// The name of the scrape job.
    pub(crate) scrape_job: String,
}

impl JobLabel {
    /// Returns the labels by which Prometheus's discovery metrics name the job.
    fn as_discovery_labels(&self) -> [(&'static str, String); 2] {
        [
            ("config", self.scrape_job.clone()),
            ("name", "scrape".into()),
        ]
    }
}

/// One target's part of a gauge that is a sum over targets. Dropping it subtracts the part.
pub(crate) struct GaugeShare {
    gauge: Gauge,
    value: i64,
}

impl GaugeShare {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        Self {
            gauge: gauge.clone(),
            value: 0,
        }
    }

    pub(crate) fn set(&mut self, value: usize) {
        let previous = std::mem::replace(&mut self.value, value as i64);
        self.gauge.inc_by(self.value - previous);
    }
}

impl Drop for GaugeShare {
    fn drop(&mut self) {
        self.gauge.dec_by(self.value);
    }
}

/// Durations of which only the sum and the count are exported. Prometheus has summaries for them,
/// of which its dashboards read no quantiles.
type Durations<Labels> = Family<Labels, Histogram, fn() -> Histogram>;

fn histogram_without_buckets() -> Histogram {
    Histogram::new([])
}

/// Formats a scrape interval as Go formats a duration: `500ms`, `15s`, `1m0s`.
fn format_interval_label(interval: Duration) -> String {
    let ms = interval.as_millis() as u64;
    let seconds = (ms % 60_000) as f64 / 1000.0;
    match (ms / 3_600_000, ms / 60_000 % 60) {
        _ if ms < 1000 => format!("{ms}ms"),
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// The reason why a scrape was dropped without being stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DropReason {
    BufferFull,
    /// Storage returned an error that is not retryable.
    Rejected,
    Shutdown,
}

impl DropReason {
    /// All reasons, in the order in which their counters are saved.
    pub(crate) const ALL: [Self; 3] = [Self::BufferFull, Self::Rejected, Self::Shutdown];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::BufferFull => "buffer_full",
            Self::Rejected => "rejected",
            Self::Shutdown => "shutdown",
        }
    }
}

/// Handles to all metrics of this crate. Clones share the same values.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    /// The number of scrapes performed, including failed ones.
    pub(crate) scrapes: Counter,
    pub(crate) failures: Counter,
    pub(crate) write_failures: Counter,
    pub(crate) fenced: Counter,
    pub(crate) buffer_bytes: Gauge,
    dropped: Family<[(&'static str, &'static str); 1], Counter>,
    pub(crate) buckets: Gauge,
    pub(crate) rejected: Counter,
    pub(crate) duration: Histogram,
    pub(crate) body_limit: Counter,
    pub(crate) sample_limit: Counter,
    pub(crate) bucket_limit: Counter,
    pub(crate) label_limit: Counter,
    pub(crate) target_limit: Counter,
    pub(crate) duplicates: Counter,
    pub(crate) out_of_order: Counter,
    pub(crate) out_of_bounds: Counter,
    pub(crate) cache_flushes: Counter,
    pub(crate) targets: Family<JobLabel, Gauge>,
    pub(crate) syncs: Family<JobLabel, Counter>,
    pub(crate) sync_failures: Family<JobLabel, Counter>,
    pub(crate) sync_lengths: Durations<JobLabel>,
    interval_lengths: Durations<[(&'static str, String); 1]>,
    pub(crate) metadata_entries: Family<JobLabel, Gauge>,
    discovered_targets: Family<[(&'static str, String); 2], Gauge>,
    target_limit_exceeded: Family<JobLabel, Gauge>,
    pub(crate) unscraped_targets: Family<JobLabel, Gauge>,
    pub(crate) without_list: Family<JobLabel, Gauge>,
}

impl Metrics {
    /// Creates the scrape metrics and registers them in `registry`.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            scrapes: Counter::default(),
            failures: Counter::default(),
            write_failures: Counter::default(),
            fenced: Counter::default(),
            buffer_bytes: Gauge::default(),
            dropped: Family::default(),
            buckets: Gauge::default(),
            rejected: Counter::default(),
            duration: Histogram::new(exponential_buckets(0.001, 4.0, 8)),
            body_limit: Counter::default(),
            sample_limit: Counter::default(),
            bucket_limit: Counter::default(),
            label_limit: Counter::default(),
            target_limit: Counter::default(),
            duplicates: Counter::default(),
            out_of_order: Counter::default(),
            out_of_bounds: Counter::default(),
            cache_flushes: Counter::default(),
            targets: Family::default(),
            syncs: Family::default(),
            sync_failures: Family::default(),
            sync_lengths: Family::new_with_constructor(histogram_without_buckets),
            interval_lengths: Family::new_with_constructor(histogram_without_buckets),
            metadata_entries: Family::default(),
            discovered_targets: Family::default(),
            target_limit_exceeded: Family::default(),
            unscraped_targets: Family::default(),
            without_list: Family::default(),
        };

        metrics.register_scrape_metrics(registry);
        metrics.register_job_metrics(registry);
        for reason in DropReason::ALL {
            metrics.dropped_scrapes_counter(reason);
        }
        metrics
    }

    fn register_scrape_metrics(&self, registry: &mut Registry) {
        let counters = [
            ("isobar_scrapes", "Scrapes performed", &self.scrapes),
            (
                "isobar_scrape_failures",
                "Scrapes that failed (up is 0)",
                &self.failures,
            ),
            (
                "isobar_scrape_write_failures",
                "Failed attempts to store a scrape",
                &self.write_failures,
            ),
            (
                "isobar_scrape_fenced",
                "Scrapes that were not stored because the target had moved to another node",
                &self.fenced,
            ),
            (
                "isobar_scrape_samples_rejected",
                "Scraped samples that were not stored",
                &self.rejected,
            ),
            (
                "prometheus_target_scrapes_exceeded_body_size_limit",
                "Total number of scrapes that hit the body size limit",
                &self.body_limit,
            ),
            (
                "prometheus_target_scrapes_exceeded_sample_limit",
                "Total number of scrapes that hit the sample limit and were rejected",
                &self.sample_limit,
            ),
            (
                "prometheus_target_scrapes_exceeded_native_histogram_bucket_limit",
                "Total number of scrapes that hit the native histogram bucket limit and were rejected",
                &self.bucket_limit,
            ),
            (
                "prometheus_target_scrape_pool_exceeded_label_limits",
                "Total number of times scrape pools hit the label limits, during sync or config reload",
                &self.label_limit,
            ),
            (
                "prometheus_target_scrape_pool_exceeded_target_limit",
                "Total number of times scrape pools hit the target limit, during sync or config reload",
                &self.target_limit,
            ),
            (
                "prometheus_target_scrapes_sample_duplicate_timestamp",
                "Total number of samples rejected due to duplicate timestamps but different values",
                &self.duplicates,
            ),
            (
                "prometheus_target_scrapes_sample_out_of_order",
                "Total number of samples rejected due to not being out of the expected order",
                &self.out_of_order,
            ),
            (
                "prometheus_target_scrapes_sample_out_of_bounds",
                "Total number of samples rejected due to timestamp falling outside of the time bounds",
                &self.out_of_bounds,
            ),
            (
                "prometheus_target_scrapes_cache_flush_forced",
                "How many times a scrape cache was flushed due to getting big while scrapes are failing",
                &self.cache_flushes,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }

        registry.register(
            "isobar_scrape_buffer_bytes",
            "Memory used by scrapes that are not stored yet",
            self.buffer_bytes.clone(),
        );
        registry.register(
            "isobar_scrapes_dropped",
            "Scrapes that were never stored, by reason",
            self.dropped.clone(),
        );
        registry.register(
            "isobar_scrape_buckets",
            "Scrape target buckets, out of 4096, that are assigned to this node",
            self.buckets.clone(),
        );
        registry.register(
            "isobar_scrape_duration_seconds",
            "Duration of scrapes, from the request to the batch",
            self.duration.clone(),
        );
        registry.register(
            "prometheus_target_interval_length_seconds",
            "Actual intervals between scrapes",
            self.interval_lengths.clone(),
        );
    }

    fn register_job_metrics(&self, registry: &mut Registry) {
        registry.register(
            "prometheus_target_scrape_pool_targets",
            "Current number of targets in this scrape pool",
            self.targets.clone(),
        );
        registry.register(
            "prometheus_target_scrape_pool_sync",
            "Total number of syncs that were executed on a scrape pool",
            self.syncs.clone(),
        );
        registry.register(
            "prometheus_target_sync_failed",
            "Total number of target sync failures",
            self.sync_failures.clone(),
        );
        registry.register(
            "prometheus_target_sync_length_seconds",
            "Time taken to apply the results of service discovery to a scrape pool",
            self.sync_lengths.clone(),
        );
        registry.register(
            "prometheus_target_metadata_cache_entries",
            "Metric families with metadata, summed over the targets of a scrape pool",
            self.metadata_entries.clone(),
        );
        registry.register(
            "prometheus_sd_discovered_targets",
            "Current number of discovered targets, before relabelling",
            self.discovered_targets.clone(),
        );
        registry.register(
            "isobar_scrape_target_limit_exceeded",
            "Whether all scrapes of a job fail because it has more targets than target_limit",
            self.target_limit_exceeded.clone(),
        );
        registry.register(
            "isobar_scrape_unscraped_targets",
            "Targets of a job that this node discovers, less those that all nodes scrape",
            self.unscraped_targets.clone(),
        );
        registry.register("isobar_scrape_job_without_target_list", "Whether service discovery for a job has no result, and no node has an earlier list of its targets", self.without_list.clone());
    }

    pub(crate) fn set_coverage_gauges(&self, job: &JobLabel, unscraped: usize, has_no_list: bool) {
        self.unscraped_targets
            .get_or_create(job)
            .set(unscraped as i64);
        self.without_list
            .get_or_create(job)
            .set(i64::from(has_no_list));
    }

    /// Returns the histogram of the actual intervals of the targets with the configured `interval`.
    pub(crate) fn interval_lengths(&self, interval: Duration) -> Histogram {
        self.interval_lengths
            .get_or_create_owned(&[("interval", format_interval_label(interval))])
    }

    /// Sets the gauges of a job whose service discovery runs on this node.
    pub(crate) fn set_discovery_gauges(&self, job: &JobLabel, targets: usize, exceeds_limit: bool) {
        self.discovered_targets
            .get_or_create(&job.as_discovery_labels())
            .set(targets as i64);
        self.target_limit_exceeded
            .get_or_create(job)
            .set(i64::from(exceeds_limit));
    }

    /// Removes the gauges of a job whose service discovery no longer runs on this node.
    pub(crate) fn remove_discovery_gauges(&self, job: &JobLabel) {
        self.discovered_targets.remove(&job.as_discovery_labels());
        self.target_limit_exceeded.remove(job);
    }

    /// Removes all series of a job that is no longer configured.
    pub(crate) fn remove_job(&self, job: &JobLabel) {
        self.remove_discovery_gauges(job);
        self.targets.remove(job);
        self.unscraped_targets.remove(job);
        self.without_list.remove(job);
        self.syncs.remove(job);
        self.sync_failures.remove(job);
        self.sync_lengths.remove(job);
        self.metadata_entries.remove(job);
    }

    pub(crate) fn dropped_scrapes_counter(&self, reason: DropReason) -> Counter {
        self.dropped
            .get_or_create(&[("reason", reason.as_str())])
            .clone()
    }

    /// Counts the samples of a scrape that storage rejected. Exemplars do not count, because
    /// healthy targets keep exposing old ones.
    pub(crate) fn count_rejections(&self, written: &WriteReport) {
        for (reason, count) in &written.rejected {
            if !reason.is_exemplar_reason() {
                self.rejected.inc_by(*count);
            }
            match reason {
                RejectReason::DuplicateTimestamp => self.duplicates.inc_by(*count),
                RejectReason::OutOfOrder => self.out_of_order.inc_by(*count),
                RejectReason::TooOld | RejectReason::TooFarAhead => {
                    self.out_of_bounds.inc_by(*count)
                }
                _ => 0,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_labels_are_formatted_as_in_prometheus() {
        let label = |ms| format_interval_label(Duration::from_millis(ms));
        assert_eq!(
            [500, 1500, 15_000, 60_000, 3_630_000].map(label),
            ["500ms", "1.5s", "15s", "1m0s", "1h0m30s"]
        );
    }
}
