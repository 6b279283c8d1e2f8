//! Exports tenant limits and their usage as metrics. Only the node that tracks a tenant's
//! cluster-wide usage exports them.

use std::sync::Weak;

use model::limits::LimitUsage;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::Limiter;

#[derive(Debug)]
pub(super) struct UsageCollector(pub(super) Weak<Limiter>);

impl Collector for UsageCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let usage = self
            .0
            .upgrade()
            .and_then(|limiter| limiter.collect_tenant_limit_usage(None).ok())
            .unwrap_or_default();
        let families = [
            (
                "isobar_tenant_limit_usage",
                "A tenant's usage of a limit in the whole cluster",
            ),
            ("isobar_tenant_limit", "A limit of a tenant"),
        ];
        for (index, (name, help)) in families.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (
                tenant,
                LimitUsage {
                    key,
                    scope,
                    used,
                    limit,
                },
            ) in &usage
            {
                let labels = [
                    ("tenant", tenant.as_str()),
                    ("limit", key),
                    ("scope", scope),
                ];
                family
                    .encode_family(&labels)?
                    .encode_gauge(&(*[used, limit][index] as f64))?;
            }
        }
        Ok(())
    }
}
