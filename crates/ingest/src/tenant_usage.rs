//! Counts the samples that each tenant writes through this node, and exports the counts as metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::RejectReason;
use model::{TenantCounts, TenantId};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::report::WriteOutcome;

#[derive(Clone, Debug, Default)]
struct SampleCounts {
    stored: u64,
    dropped_by_relabeling: u64,
    rejected: BTreeMap<RejectReason, u64>,
    /// When a remote write request last arrived, in ms.
    last_remote_write: Option<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct TenantUsage(TenantCounts<SampleCounts>);

impl TenantUsage {
    pub(crate) fn register(registry: &mut Registry) -> Arc<Self> {
        let usage = Arc::<Self>::default();
        registry.register_collector(Box::new(Arc::clone(&usage)));
        usage
    }

    pub(crate) fn count_write(&self, tenant: &TenantId, outcome: &WriteOutcome) {
        self.0.update_counts(tenant, |counts| {
            counts.stored += outcome.written.samples + outcome.written.histograms;
            counts.dropped_by_relabeling += outcome.dropped.samples + outcome.dropped.histograms;
            for (reason, count) in &outcome.rejected {
                *counts.rejected.entry(*reason).or_default() += count;
            }
        });
    }

    /// Records the arrival of a request, whatever becomes of it: a sender that Isobar fails to serve
    /// has not stopped.
    pub(crate) fn record_remote_write(&self, tenant: &TenantId, now_ms: i64) {
        self.0
            .update_counts(tenant, |counts| counts.last_remote_write = Some(now_ms));
    }

    pub(crate) fn stored_sample_counts(&self) -> Vec<(String, u64)> {
        let tenants = self.0.counts_by_tenant_name().into_iter();
        tenants
            .map(|(name, counts)| (name, counts.stored))
            .collect()
    }
}

type CountReader = fn(&SampleCounts) -> u64;

const COUNTERS: [(&str, &str, CountReader); 2] = [
    (
        "isobar_tenant_samples",
        "Samples of a tenant that were stored",
        |counts| counts.stored,
    ),
    (
        "isobar_relabel_dropped_samples",
        "Received samples that their tenant's metric_relabel_configs dropped",
        |counts| counts.dropped_by_relabeling,
    ),
];

impl Collector for TenantUsage {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let tenants = self.0.counts_by_tenant_name();
        for (name, help, read) in COUNTERS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (tenant, counts) in &tenants {
                family
                    .encode_family(&[("tenant", tenant.as_str())])?
                    .encode_counter::<NoLabelSet, _, f64>(&read(counts), None)?;
            }
        }

        let mut family = encoder.encode_descriptor(
            "isobar_tenant_rejected_samples",
            "Samples of a tenant that were rejected",
            None,
            MetricType::Counter,
        )?;
        for (tenant, counts) in &tenants {
            for (reason, count) in &counts.rejected {
                family
                    .encode_family(&[("tenant", tenant.as_str()), ("reason", reason.as_str())])?
                    .encode_counter::<NoLabelSet, _, f64>(count, None)?;
            }
        }

        let mut family = encoder.encode_descriptor(
            "isobar_tenant_last_remote_write_timestamp_seconds",
            "When this node last received a remote write request of a tenant",
            None,
            MetricType::Gauge,
        )?;
        for (tenant, counts) in &tenants {
            if let Some(time_ms) = counts.last_remote_write {
                family
                    .encode_family(&[("tenant", tenant.as_str())])?
                    .encode_gauge(&(time_ms / 1000))?;
            }
        }
        Ok(())
    }
}
