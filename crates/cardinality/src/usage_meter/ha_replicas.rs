//! Exports when each replica of an HA pair last wrote, for the alerts on stopped senders.

use std::collections::BTreeMap;

use model::seam::HaPairStatus;
use model::text::truncate_for_message;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

/// How long a replica is exported after its last write, in ms. Alerts read earlier replicas from
/// stored samples, which also survive a restart of the node.
const MAX_AGE_MS: i64 = 600_000;
/// The most replicas that are exported for a tenant, whose senders choose the names.
const MAX_PER_TENANT: usize = 1000;

/// The time of the last write in ms, by tenant and then by pair and replica.
#[derive(Debug, Default)]
pub(super) struct ReplicaWrites(BTreeMap<String, BTreeMap<(String, String), i64>>);

impl ReplicaWrites {
    pub(super) fn from_shard_statuses(statuses: &[HaPairStatus], now_ms: i64) -> Self {
        let mut writes = Self::default();
        for status in statuses {
            let values = status
                .pair
                .iter()
                .map(|(_, value)| truncate_for_message(value));
            let pair = Vec::from_iter(values).join("/");
            let replicas = writes.0.entry(status.tenant.to_string()).or_default();
            for (name, time_ms) in &status.replicas {
                if *time_ms > now_ms - MAX_AGE_MS {
                    let key = (pair.clone(), truncate_for_message(name).to_owned());
                    let last = replicas.entry(key).or_default();
                    *last = (*last).max(*time_ms);
                }
            }
        }
        writes
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut family = encoder.encode_descriptor(
            "isobar_ha_last_write_timestamp_seconds",
            "When a replica of an HA pair last wrote to a shard that this node led",
            None,
            MetricType::Gauge,
        )?;
        for (tenant, replicas) in &self.0 {
            for ((pair, replica), time_ms) in replicas.iter().take(MAX_PER_TENANT) {
                // A label named `replica` would be removed from this series by deduplication.
                let labels = [
                    ("tenant", tenant.as_str()),
                    ("pair", pair),
                    ("sender", replica),
                ];
                family
                    .encode_family(&labels)?
                    .encode_gauge(&(time_ms / 1000))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use model::{Labels, TenantId};
    use prometheus_client::collector::Collector;
    use prometheus_client::registry::Registry;

    use super::*;

    impl Collector for ReplicaWrites {
        fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
            self.encode(&mut encoder)
        }
    }

    #[test]
    fn recent_replicas_are_exported_with_their_last_write_to_any_shard() {
        let status = |(name, time_ms): (&str, i64)| HaPairStatus {
            tenant: TenantId::anonymous(),
            pair: Labels::from_pairs([("cluster", "e\"u"), ("prometheus", "k8s")]).unwrap(),
            shard: None,
            active: None,
            replicas: vec![(name.to_owned(), time_ms)],
            last_failover: None,
        };
        let statuses = [("a", 900_000), ("a", 800_000), ("old", 1000)].map(status);
        let mut registry = Registry::default();
        registry.register_collector(Box::new(ReplicaWrites::from_shard_statuses(
            &statuses, 1_000_000,
        )));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                r#"isobar_ha_last_write_timestamp_seconds{tenant="anonymous",pair="e\"u/k8s",sender="a"} 900"#
            ]
        );
    }
}
