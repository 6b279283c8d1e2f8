//! The cardinality statistics behind the API: series counts, the usage of limits, and the metric
//! reads of all nodes.
//!
//! Each node periodically adds its read counts to the coordination store (`reads/TENANT`), so they
//! outlive stateless nodes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cardinality::{Explorer, Limiter, UsageMeter};
use futures::future::join_all;
use model::limits::{LimitUsage, TenantTotals};
use model::seam::{BoxFuture, CardinalityReport, CardinalityRequest, Clock};
use model::{Failure, TenantId, TenantLimits};
use query::{Frontend, MetricReads};
use replication::Replication;
use replication::coordination::keys::METRIC_READS_PREFIX;
use replication::coordination::{Coordinator, Responder};

const TOPIC: &str = "reads";
/// How often the counts of metric reads by queries are saved. A crash loses at most one interval of
/// counts.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// How long a request waits for another node, and how long a shutdown waits for the quorum.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct CardinalityStatistics {
    explorer: Arc<Explorer>,
    limiter: Arc<Limiter>,
    usage_meter: Arc<UsageMeter>,
    frontend: Frontend,
    replication: Weak<Replication>,
    store: Coordinator,
    clock: Arc<dyn Clock>,
    started_ms: i64,
}

fn metric_read_counts_key(tenant: &TenantId) -> Vec<u8> {
    format!("{METRIC_READS_PREFIX}{tenant}").into_bytes()
}

fn map_json_error<T>(result: serde_json::Result<T>) -> Result<T, Failure> {
    result.map_err(|error| Failure::internal(format!("invalid record of metric reads: {error}")))
}

impl CardinalityStatistics {
    pub(super) fn start(
        replication: &Arc<Replication>,
        frontend: &Frontend,
        limiter: &Arc<Limiter>,
        usage_meter: Arc<UsageMeter>,
    ) -> Arc<Self> {
        let clock = replication.cluster_wall_clock();
        let statistics = Arc::new(Self {
            explorer: Explorer::start_cardinality_explorer(replication),
            limiter: Arc::clone(limiter),
            usage_meter,
            frontend: frontend.clone(),
            replication: Arc::downgrade(replication),
            store: replication.coordinator(),
            started_ms: clock.now_ms(),
            clock,
        });
        statistics
            .store
            .register_peer_request_handler(TOPIC, Arc::clone(&statistics) as _);
        statistics
    }

    /// Returns the stored counts of how often a tenant's queries read each metric, and the bytes
    /// that they were decoded from.
    fn load_stored_metric_read_counts(
        &self,
        tenant: &TenantId,
    ) -> Result<(MetricReads, Option<Vec<u8>>), Failure> {
        let mut reads = MetricReads::new(self.started_ms);
        let record = self.store.get(&metric_read_counts_key(tenant))?;
        if let Some(record) = &record {
            reads.merge_unexpired_read_counts(
                &map_json_error(serde_json::from_slice(record))?,
                self.clock.now_ms(),
            );
        }
        Ok((reads, record))
    }

    async fn add_to_stored_metric_read_counts(
        &self,
        tenant: &TenantId,
        new: &MetricReads,
    ) -> Result<(), Failure> {
        for _ in 0..10 {
            let (mut reads, before) = self.load_stored_metric_read_counts(tenant)?;
            reads.merge_unexpired_read_counts(new, self.clock.now_ms());
            let after = Some(map_json_error(serde_json::to_vec(&reads))?);
            if self
                .store
                .compare_and_set(
                    vec![(metric_read_counts_key(tenant), before)],
                    vec![(metric_read_counts_key(tenant), after)],
                )
                .await?
            {
                return Ok(());
            }
            tokio::time::sleep(TIMEOUT / 10).await;
        }
        Err(Failure::unavailable(
            "other nodes are saving theirs",
            TIMEOUT,
        ))
    }

    async fn save_metric_read_counts(&self) {
        for tenant in self
            .frontend
            .with_metric_read_stats(|by_tenant| by_tenant.keys().cloned().collect::<Vec<_>>())
        {
            let Some(new) = self
                .frontend
                .with_metric_read_stats(|by_tenant| by_tenant.remove(&tenant))
            else {
                continue;
            };
            if let Err(error) = self.add_to_stored_metric_read_counts(&tenant, &new).await {
                tracing::info!(%tenant, %error, "failed to save the counts of metric reads");
                let now = self.clock.now_ms();
                return self.frontend.with_metric_read_stats(|by_tenant| {
                    by_tenant
                        .entry(tenant)
                        .or_insert_with(|| MetricReads::new(now))
                        .merge_unexpired_read_counts(&new, now)
                });
            }
        }
    }

    pub(super) async fn save_metric_read_counts_periodically(&self) -> ! {
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            self.save_metric_read_counts().await;
        }
    }

    pub(super) async fn shutdown(&self) {
        if tokio::time::timeout(TIMEOUT, self.save_metric_read_counts())
            .await
            .is_err()
        {
            tracing::info!("the latest counts of metric reads were not saved in time");
        }
    }
}

impl api::CardinalitySource for CardinalityStatistics {
    fn count_series(
        &self,
        request: CardinalityRequest,
    ) -> BoxFuture<'_, Result<CardinalityReport, Failure>> {
        Box::pin(self.explorer.count_series(request))
    }

    fn tenant_limits(&self, tenant: &TenantId) -> TenantLimits {
        self.limiter.tenant_limits(tenant)
    }

    fn tenant_limit_usage<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<Vec<LimitUsage>, Failure>> {
        Box::pin(self.limiter.fetch_tenant_usage(tenant))
    }

    fn tenant_totals<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<(TenantTotals, Vec<String>), Failure>> {
        Box::pin(self.usage_meter.collect_tenant_totals(tenant))
    }

    fn metric_read_counts<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<(MetricReads, Vec<String>), Failure>> {
        Box::pin(async move {
            let members = self
                .replication
                .upgrade()
                .map(|replication| replication.member_names())
                .unwrap_or_default();
            let responses = join_all(members.iter().map(|(node, _)| async {
                let response = tokio::time::timeout(
                    TIMEOUT,
                    self.store
                        .send_request_to_node(*node, TOPIC, tenant.as_str().into()),
                );
                let response = response
                    .await
                    .map_err(|_| Failure::unavailable("it does not respond", TIMEOUT))??;
                map_json_error(serde_json::from_slice::<Option<MetricReads>>(&response))
            }))
            .await;

            let mut reads = self.load_stored_metric_read_counts(tenant)?.0;
            let mut warnings = Vec::new();
            for ((_, name), response) in members.iter().zip(responses) {
                match response {
                    Ok(unsaved) => unsaved.iter().for_each(|unsaved| {
                        reads.merge_unexpired_read_counts(unsaved, self.clock.now_ms())
                    }),
                    Err(error) => warnings.push(format!(
                        "the latest reads on node {name} are missing: {error}"
                    )),
                }
            }
            Ok((reads, warnings))
        })
    }
}

impl Responder for CardinalityStatistics {
    fn respond(&self, tenant: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let unsaved = self.frontend.with_metric_read_stats(|by_tenant| {
            by_tenant.get(&*String::from_utf8_lossy(&tenant)).cloned()
        });
        Box::pin(std::future::ready(map_json_error(serde_json::to_vec(
            &unsaved,
        ))))
    }
}
