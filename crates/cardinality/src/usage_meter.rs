//! Measures the active series and the ingestion rate of every tenant, with or without limits.
//!
//! Each node counts the series of the shards that it leads and the samples that were written
//! through it, so a tenant's usage is the sum over all nodes.

mod ha_replicas;
mod targets;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use model::limits::{ACTIVE_MS, TenantTotals};
use model::seam::BoxFuture;
use model::{Failure, NodeId, ShardId, TenantId};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use replication::Replication;
use replication::coordination::Responder;
use tokio::time::Instant;

use self::ha_replicas::ReplicaWrites;
use self::targets::TargetCounts;
use crate::{
    RETRY_AFTER, decode_json_message, encode_json_message, run_on_blocking_thread,
    upgrade_weak_ref_unless_node_is_stopping,
};

const TOPIC: &str = "tenant-usage";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum and maximum interval between measurements. Within these bounds, the interval is
/// chosen so that counting uses 0.1 % of a core.
const INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// The period over which the ingestion rate is averaged: a multiple of the usual scrape intervals.
const RATE_WINDOW: Duration = Duration::from_secs(60);

type CountsByTenant = BTreeMap<String, u64>;

#[derive(Debug, Default)]
struct Measurements {
    active_series: BTreeMap<ShardId, Vec<(TenantId, u64)>>,
    targets: BTreeMap<ShardId, TargetCounts>,
    /// Readings of the counters of stored samples, oldest first.
    stored_samples: VecDeque<(Instant, CountsByTenant)>,
    ha_replicas: ReplicaWrites,
}

/// Measures the usage of all tenants on one node, and collects that of one tenant from all nodes.
#[derive(Debug)]
pub struct UsageMeter {
    replication: Weak<Replication>,
    measurements: Mutex<Measurements>,
}

impl UsageMeter {
    /// Starts measuring. `stored_samples` returns how many samples each tenant has written through
    /// this node. Must be called within a Tokio runtime.
    pub fn start_measuring(
        replication: &Arc<Replication>,
        stored_samples: impl Fn() -> Vec<(String, u64)> + Send + 'static,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let meter = Arc::new(Self {
            replication: Arc::downgrade(replication),
            measurements: Mutex::default(),
        });
        registry.register_collector(Box::new(Arc::clone(&meter)));
        replication
            .coordinator()
            .register_peer_request_handler(TOPIC, Arc::clone(&meter) as _);

        let background = Arc::clone(&meter);
        tokio::spawn(async move {
            loop {
                background.record_stored_samples(stored_samples().into_iter().collect());
                let Ok(duration) = background.count_active_series().await else {
                    return;
                };
                if background.measure_ha_replicas().await.is_err() {
                    return;
                }
                let (shortest, longest) = INTERVAL_BOUNDS;
                tokio::time::sleep((duration * 1000).clamp(shortest, longest)).await;
            }
        });
        meter
    }

    fn record_stored_samples(&self, counts: CountsByTenant) {
        let now = Instant::now();
        let readings = &mut self.measurements.lock().stored_samples;
        readings.push_back((now, counts));
        while readings
            .get(1)
            .is_some_and(|(time, _)| now - *time >= RATE_WINDOW)
        {
            readings.pop_front();
        }
    }

    /// Counts the series and targets of the shards that this node leads, and returns how long that
    /// took. Fails once the node is stopping.
    async fn count_active_series(&self) -> Result<Duration, Failure> {
        let (shards, now_ms) = {
            let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
            let now_ms = replication.cluster_wall_clock().now_ms();
            (replication.shards_led_by_this_node(), now_ms)
        };
        let (series, targets, duration) = run_on_blocking_thread(move || {
            let started = Instant::now();
            let (mut series, mut targets) = (BTreeMap::new(), BTreeMap::new());
            for (shard, _) in shards {
                let id = shard.id();
                series.insert(id, shard.count_active_series_by_tenant(now_ms - ACTIVE_MS));
                match TargetCounts::count_in_shard(&shard, now_ms) {
                    Ok(counts) => drop(targets.insert(id, counts)),
                    Err(error) => tracing::warn!(shard = id.0, %error, "failed to count targets"),
                }
            }
            (series, targets, started.elapsed())
        })
        .await?;
        let mut measurements = self.measurements.lock();
        (measurements.active_series, measurements.targets) = (series, targets);
        Ok(duration)
    }

    /// Reads the last writes of HA replicas, which waits for each shard's planner. Fails once the
    /// node is stopping.
    async fn measure_ha_replicas(&self) -> Result<(), Failure> {
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        let writes = run_on_blocking_thread(move || {
            let now_ms = replication.cluster_wall_clock().now_ms();
            ReplicaWrites::from_shard_statuses(&replication.ha_pair_statuses(), now_ms)
        })
        .await?;
        self.measurements.lock().ha_replicas = writes;
        Ok(())
    }

    /// Returns the shards to report. One that has a new leader is left to that node.
    fn led_shards(&self) -> Vec<ShardId> {
        let replication = self.replication.upgrade();
        let shards = replication
            .iter()
            .flat_map(|replication| replication.shards_led_by_this_node());
        shards.map(|(shard, _)| shard.id()).collect()
    }

    fn active_series_of_led_shards(&self) -> CountsByTenant {
        let led_shards = self.led_shards();
        let measurements = self.measurements.lock();
        let mut totals = CountsByTenant::new();
        for shard in &led_shards {
            for (tenant, count) in measurements.active_series.get(shard).into_iter().flatten() {
                *totals.entry(tenant.to_string()).or_default() += count;
            }
        }
        totals
    }

    fn samples_per_second(&self, tenant: &str) -> f64 {
        let readings = &self.measurements.lock().stored_samples;
        let count = |counts: &CountsByTenant| counts.get(tenant).copied().unwrap_or(0);
        match (readings.front(), readings.back()) {
            (Some((start, first)), Some((end, last))) if start < end => {
                (count(last) - count(first)) as f64 / (*end - *start).as_secs_f64()
            }
            _ => 0.0,
        }
    }

    /// Returns the usage of `tenant` in the whole cluster, and a warning for each node that is
    /// missing from it.
    pub async fn collect_tenant_totals(
        &self,
        tenant: &TenantId,
    ) -> Result<(TenantTotals, Vec<String>), Failure> {
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        let coordinator = replication.coordinator();
        let request_usage = async |node: NodeId| -> Result<(u64, f64), Failure> {
            let request = encode_json_message(&tenant.as_str())?;
            let response = coordinator.send_request_to_node(node, TOPIC, request);
            let response = tokio::time::timeout(REQUEST_TIMEOUT, response)
                .await
                .map_err(|_| Failure::unavailable("it does not respond", RETRY_AFTER))?;
            decode_json_message(&response?)
        };
        let members = replication.member_names();
        let requests: Vec<_> = members
            .iter()
            .map(|(node, _)| request_usage(*node))
            .collect();
        let responses = join_all(requests).await;

        let mut totals = TenantTotals::default();
        let mut warnings = Vec::new();
        for ((_, name), response) in members.iter().zip(responses) {
            match response {
                Ok((active_series, samples_per_second)) => {
                    totals.active_series += active_series;
                    totals.samples_per_second += samples_per_second;
                }
                Err(error) => warnings.push(format!("the totals lack node {name}: {error}")),
            }
        }
        Ok((totals, warnings))
    }
}

impl Responder for UsageMeter {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let tenant: String = decode_json_message(&request)?;
            let active_series = self.active_series_of_led_shards().remove(&tenant);
            encode_json_message(&(active_series.unwrap_or(0), self.samples_per_second(&tenant)))
        })
    }
}

impl Collector for UsageMeter {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut family = encoder.encode_descriptor(
            "isobar_tenant_active_series",
            "Active series of a tenant in the shards that this node leads",
            None,
            MetricType::Gauge,
        )?;
        for (tenant, count) in self.active_series_of_led_shards() {
            family
                .encode_family(&[("tenant", tenant.as_str())])?
                .encode_gauge(&(count as f64))?;
        }

        let led_shards = self.led_shards();
        let measurements = self.measurements.lock();
        let mut targets = TargetCounts::default();
        for counts in led_shards
            .iter()
            .filter_map(|shard| measurements.targets.get(shard))
        {
            targets.add(counts);
        }
        targets.encode(&mut encoder)?;
        measurements.ha_replicas.encode(&mut encoder)
    }
}
