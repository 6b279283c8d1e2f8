//! Storage metrics, and the names that Prometheus's TSDB has for some of them.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The handles of one node's storage metrics. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    /// The number of log entries that the node's shards applied.
    pub entries: Counter,
    /// The number of samples that were stored or were already stored with the same value, excluding
    /// staleness markers.
    pub samples: Counter,
    /// The number of native histograms that were stored or were already stored with the same value.
    pub histograms: Counter,
    /// The number of exemplars that were stored or were already stored.
    pub exemplars: Counter,
    /// The number of samples rejected because a different value is stored for their timestamp.
    pub duplicates: Counter,
    /// The number of samples that arrived when their series already had a newer one.
    pub out_of_order_samples: Counter,
    /// Out-of-order samples that fell between samples of their series, in shards that this node
    /// leads.
    pub interleaved: Counter,
    /// Out-of-order staleness markers that shards led by this node dropped.
    pub dropped_markers: Counter,
    /// Staleness markers created for series missing from a scrape.
    pub staleness_markers: Counter,
    /// The number of series created in the node's shards.
    pub series_created: Counter,
    /// The number of active series, summed over the node's shards.
    pub series: Gauge,
    /// The number of successful flushes to the database.
    pub flushes: Counter,
    /// The number of failed flushes to the database.
    pub flush_failures: Counter,
    /// Bytes of pages written by flushes.
    pub flushed_bytes: Counter,
    /// Bytes of pages written by background compactions.
    pub compacted_bytes: Counter,
    /// Corrupt blocks and records encountered. Each fails the read that found it.
    pub corruptions: Counter,
    /// The number of day files written.
    pub day_files_written: Counter,
    /// Attempts to write a day file that failed.
    pub day_file_failures: Counter,
    /// Samples removed from disk by retention rules.
    pub expired_samples: Counter,
    /// The number of retired sources (targets whose series have all ended) removed from memory.
    pub sources_removed: Counter,
    /// The number of cache misses for the label indexes and directories of sealed days.
    pub index_cache_misses: Counter,
    /// The number of cache misses for blocks of day files.
    pub block_cache_misses: Counter,
    /// The uncompressed bytes of label indexes and series tables that were read from disk.
    pub loaded_index_bytes: Counter,
    /// The number of series that queries have found in indexes and had to look at.
    pub queried_series: Counter,
    /// The number of samples that queries have decoded.
    pub queried_samples: Counter,
    /// The number of samples dropped because the other Prometheus of their HA pair had already
    /// written that period.
    pub ha_deduplicated: Counter,
    /// The number of samples that filled a gap left by the other Prometheus of their HA pair.
    pub ha_filled: Counter,
    /// The number of samples from the standby of an HA pair that arrived too late and were dropped,
    /// even if they would have filled a gap.
    pub ha_too_late: Counter,
    /// The number of changes of an HA pair's active replica, counted once in each shard.
    pub ha_failovers: Counter,
}

impl Metrics {
    /// Creates the storage metrics and registers them. `corruptions` is the database's counter.
    pub fn new(registry: &mut Registry, corruptions: &Counter) -> Self {
        let metrics = Self {
            corruptions: corruptions.clone(),
            ..Self::default()
        };
        let sub = registry.sub_registry_with_prefix("isobar_storage");
        for (name, help, counter) in [
            (
                "entries_applied",
                "Log entries applied by shards of this node",
                &metrics.entries,
            ),
            (
                "samples",
                "Samples stored, or found to be stored already with the same value",
                &metrics.samples,
            ),
            (
                "histograms",
                "Native histograms stored, or found to be stored already with the same value",
                &metrics.histograms,
            ),
            (
                "exemplars",
                "Exemplars stored, or found to be stored already",
                &metrics.exemplars,
            ),
            (
                "duplicate_samples",
                "Samples rejected because a different value is stored",
                &metrics.duplicates,
            ),
            (
                "late_samples",
                "Samples older than the newest one of their series",
                &metrics.out_of_order_samples,
            ),
            (
                "staleness_markers",
                "Staleness markers created for series missing from a scrape",
                &metrics.staleness_markers,
            ),
            (
                "interleaved_samples",
                "Out-of-order samples that fell between samples of their series, as when two senders write it",
                &metrics.interleaved,
            ),
            (
                "dropped_staleness_markers",
                "Out-of-order staleness markers that were dropped because their series had continued",
                &metrics.dropped_markers,
            ),
            ("series_created", "Series created", &metrics.series_created),
            ("flushes", "Flushes to the database", &metrics.flushes),
            (
                "flush_failures",
                "Flushes to the database that failed",
                &metrics.flush_failures,
            ),
            (
                "flushed_bytes",
                "Bytes of pages written by flushes",
                &metrics.flushed_bytes,
            ),
            (
                "merged_bytes",
                "Bytes of pages written by compactions",
                &metrics.compacted_bytes,
            ),
            (
                "corruptions",
                "Corrupt records encountered when reading",
                &metrics.corruptions,
            ),
            (
                "day_files_written",
                "Day files written",
                &metrics.day_files_written,
            ),
            (
                "day_file_failures",
                "Attempts to write a day file that failed",
                &metrics.day_file_failures,
            ),
            (
                "expired_samples",
                "Samples removed from disk by retention rules",
                &metrics.expired_samples,
            ),
            (
                "sources_removed",
                "Retired sources removed from memory",
                &metrics.sources_removed,
            ),
            (
                "index_cache_misses",
                "Label indexes and directories of sealed days that were not cached",
                &metrics.index_cache_misses,
            ),
            (
                "block_cache_misses",
                "Blocks of day files that were not cached",
                &metrics.block_cache_misses,
            ),
            (
                "loaded_index_bytes",
                "Uncompressed bytes of label indexes and series tables that were read from disk",
                &metrics.loaded_index_bytes,
            ),
            (
                "queried_series",
                "Series that queries have decoded from an index",
                &metrics.queried_series,
            ),
            (
                "queried_samples",
                "Samples that queries have decoded",
                &metrics.queried_samples,
            ),
        ] {
            sub.register(name, help, counter.clone());
        }
        sub.register("series", "Active series", metrics.series.clone());

        let sub = registry.sub_registry_with_prefix("isobar_ha");
        for (name, help, counter) in [
            (
                "deduplicated_samples",
                "Samples dropped because another replica of their HA pair had covered them",
                &metrics.ha_deduplicated,
            ),
            (
                "filled_samples",
                "Samples that filled a gap left by another replica of their HA pair",
                &metrics.ha_filled,
            ),
            (
                "too_late_samples",
                "Samples of a standby that were dropped, covered or not: their series had left the head, or they were outside the out-of-order time window",
                &metrics.ha_too_late,
            ),
            (
                "failovers",
                "Changes of the active replica of an HA pair, counted in each shard",
                &metrics.ha_failovers,
            ),
        ] {
            sub.register(name, help, counter.clone());
        }
        metrics
    }

    /// Registers the metrics that Prometheus's dashboards and alerts read a second time, under
    /// their names there.
    pub(crate) fn register_tsdb_names(&self, registry: &mut Registry) {
        registry.register(
            "prometheus_tsdb_head_series",
            "Active series in the replicas on this node",
            self.series.clone(),
        );
        registry.register(
            "prometheus_tsdb_head_series_created",
            "Series created in the replicas on this node",
            self.series_created.clone(),
        );
        registry.register(
            "prometheus_tsdb_compactions_failed",
            "Attempts to write a day file that failed",
            self.day_file_failures.clone(),
        );
        registry.register_collector(Box::new(AppendedSamples([
            ("float", self.samples.clone()),
            ("histogram", self.histograms.clone()),
        ])));
    }
}

/// Exports the counters of stored floats and histograms as one family with the label `type`.
#[derive(Debug)]
struct AppendedSamples([(&'static str, Counter); 2]);

impl Collector for AppendedSamples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let mut family = encoder.encode_descriptor(
            "prometheus_tsdb_head_samples_appended",
            "Samples stored in the replicas on this node",
            None,
            MetricType::Counter,
        )?;
        for (kind, counter) in &self.0 {
            counter.encode(family.encode_family(&[("type", *kind)])?)?;
        }
        Ok(())
    }
}
