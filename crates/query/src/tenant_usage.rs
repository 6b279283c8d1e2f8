//! Counts the queries of each tenant, and exports the counts as metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::{LogLimit, TenantCounts, TenantId};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, Default)]
struct QueryCounts {
    queries: u64,
    samples: u64,
    duration: Duration,
    rejections_by_limit: BTreeMap<&'static str, u64>,
}

/// The PromQL queries that this node has received from clients and rules, by tenant.
#[derive(Debug, Default)]
pub(crate) struct TenantUsage {
    counts: TenantCounts<QueryCounts>,
    pub(crate) rejection_log: LogLimit,
}

impl TenantUsage {
    pub(crate) fn register(registry: &mut Registry) -> Arc<Self> {
        let usage = Arc::<Self>::default();
        registry.register_collector(Box::new(Arc::clone(&usage)));
        usage
    }

    /// Counts a query that has run, successfully or not. A query across tenants counts under their
    /// union, because its cost cannot be divided.
    pub(crate) fn count_query(&self, tenant: &TenantId, samples: u64, duration: Duration) {
        self.counts.update_counts(tenant, |counts| {
            counts.queries += 1;
            counts.samples += samples;
            counts.duration += duration;
        });
    }

    pub(crate) fn count_limit_rejection(&self, tenant: &TenantId, limit: &'static str) {
        self.counts.update_counts(tenant, |counts| {
            *counts.rejections_by_limit.entry(limit).or_default() += 1;
        });
    }
}

type CountReader = fn(&QueryCounts) -> f64;

const COUNTERS: [(&str, &str, CountReader); 3] = [
    (
        "isobar_tenant_queries",
        "PromQL queries of a tenant, including those of its rules",
        |counts| counts.queries as f64,
    ),
    (
        "isobar_tenant_query_samples",
        "Samples that a tenant's PromQL queries read",
        |counts| counts.samples as f64,
    ),
    (
        "isobar_tenant_query_seconds",
        "Time that a tenant's PromQL queries took",
        |counts| counts.duration.as_secs_f64(),
    ),
];

impl Collector for TenantUsage {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let tenants = self.counts.counts_by_tenant_name();
        for (name, help, read) in COUNTERS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (tenant, counts) in &tenants {
                family
                    .encode_family(&[("tenant", tenant.as_str())])?
                    .encode_counter::<NoLabelSet, _, f64>(&read(counts), None)?;
            }
        }

        let mut family = encoder.encode_descriptor(
            "isobar_query_limit_rejections",
            "Queries that a tenant's limit rejected before they ran",
            None,
            MetricType::Counter,
        )?;
        for (tenant, counts) in &tenants {
            for (limit, count) in &counts.rejections_by_limit {
                family
                    .encode_family(&[("tenant", tenant.as_str()), ("limit", limit)])?
                    .encode_counter::<NoLabelSet, _, f64>(count, None)?;
            }
        }
        Ok(())
    }
}
