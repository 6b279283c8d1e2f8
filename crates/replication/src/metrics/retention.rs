//! The Prometheus metrics on retention: pending deletions and the size limit.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Default)]
pub(crate) struct RetentionMetrics {
    pub(crate) pending: Family<[(&'static str, &'static str); 1], Gauge>,
    pub(crate) used_bytes: Gauge,
    pub(crate) limit_bytes: Gauge,
    pub(crate) suspended: Gauge,
    pub(crate) days_until_full: Gauge,
    pub(crate) size_deletions: Counter,
    pub(crate) last_size_deletion: Gauge,
    pub(crate) rejected_imports: Counter,
}

impl RetentionMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let registry = registry.sub_registry_with_prefix("isobar_retention");
        registry.register(
            "pending_deletion",
            "Whether a changed setting, disk or clock will delete samples of this node after its delay",
            metrics.pending.clone(),
        );

        let registry = registry.sub_registry_with_prefix("size");
        registry.register(
            "used_bytes",
            "Data of this node that counts for retention-size",
            metrics.used_bytes.clone(),
        );
        registry.register(
            "limit_bytes",
            "The retention-size in force on this node; 0 = none",
            metrics.limit_bytes.clone(),
        );
        registry.register(
            "suspended",
            "Whether retention-size is suspended after a restore or an import",
            metrics.suspended.clone(),
        );
        registry.register(
            "forecast_days",
            "Days within which this node is expected to exceed retention-size; 0 = not within a week",
            metrics.days_until_full.clone(),
        );
        registry.register(
            "deletions",
            "Times that samples were deleted because this node exceeded retention-size",
            metrics.size_deletions.clone(),
        );
        registry.register(
            "last_deletion_timestamp_seconds",
            "When retention-size last deleted samples in the cluster; 0 = never",
            metrics.last_size_deletion.clone(),
        );
        registry.register(
            "rejected_imports",
            "Import requests that were rejected because retention-size would have deleted samples",
            metrics.rejected_imports.clone(),
        );
        metrics
    }
}
