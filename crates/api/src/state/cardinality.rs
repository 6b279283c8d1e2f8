//! The statistics that a node of a cluster offers to the cardinality handlers.

use model::limits::LimitUsage;
use model::seam::{BoxFuture, CardinalityReport, CardinalityRequest};
use model::{Failure, TenantId, TenantLimits};
use query::MetricReads;

/// Statistics of this cluster, not of other regions.
pub trait CardinalitySource: Send + Sync {
    /// Counts series over all shards.
    fn count(&self, request: CardinalityRequest) -> BoxFuture<'_, Result<CardinalityReport, Failure>>;

    /// The limits of `tenant` on this node.
    fn limits(&self, tenant: &TenantId) -> TenantLimits;

    /// Its usage of the series and rate limits.
    fn limit_usage<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<Vec<LimitUsage>, Failure>>;

    /// The reads on all nodes, and a warning for each node that is missing.
    fn reads<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<(MetricReads, Vec<String>), Failure>>;
}
