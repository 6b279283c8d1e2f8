//! The statistics that a node of a cluster offers to the cardinality handlers.

use model::limits::{LimitUsage, TenantTotals};
use model::seam::{BoxFuture, CardinalityReport, CardinalityRequest};
use model::{Failure, TenantId, TenantLimits};
use query::MetricReads;

/// A source of cardinality and usage statistics for this cluster. Other regions are not included.
pub trait CardinalitySource: Send + Sync {
    /// Counts the series that `request` selects, across all shards.
    fn count_series(
        &self,
        request: CardinalityRequest,
    ) -> BoxFuture<'_, Result<CardinalityReport, Failure>>;

    /// Returns the limits of `tenant` on this node.
    fn tenant_limits(&self, tenant: &TenantId) -> TenantLimits;

    /// Returns how much of its series and rate limits `tenant` uses.
    fn tenant_limit_usage<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<Vec<LimitUsage>, Failure>>;

    /// Returns what `tenant` uses regardless of limits, collected from all nodes, and a warning for
    /// each node that is missing from the result.
    fn tenant_totals<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<(TenantTotals, Vec<String>), Failure>>;

    /// Returns how often queries read each metric of `tenant`, collected from all nodes, and a
    /// warning for each node that is missing from the result.
    fn metric_read_counts<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<(MetricReads, Vec<String>), Failure>>;
}
