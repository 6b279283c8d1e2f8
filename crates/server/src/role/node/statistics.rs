//! The cardinality statistics behind the API: series counts, the usage of limits, and the metric reads of all nodes.
//!
//! Each node adds its reads to the coordination store (`reads/TENANT`) from time to time, so they outlive stateless nodes.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cardinality::{Explorer, Limiter};
use futures::future::join_all;
use model::limits::LimitUsage;
use model::seam::{BoxFuture, CardinalityReport, CardinalityRequest, Clock};
use model::{Failure, TenantId, TenantLimits};
use query::{Frontend, MetricReads};
use replication::Replication;
use replication::coordination::{Coordinator, Responder};

const TOPIC: &str = "reads";
/// A crash loses at most the reads of so long.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// How long a request waits for a node, and a shutdown for the quorum.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct CardinalityStatistics {
    explorer: Arc<Explorer>,
    limiter: Arc<Limiter>,
    frontend: Frontend,
    replication: Weak<Replication>,
    store: Coordinator,
    clock: Arc<dyn Clock>,
    started_ms: i64,
}

fn key(tenant: &TenantId) -> Vec<u8> {
    format!("{TOPIC}/{tenant}").into_bytes()
}

fn json<T>(result: serde_json::Result<T>) -> Result<T, Failure> {
    result.map_err(|error| Failure::internal(format!("invalid record of metric reads: {error}")))
}

impl CardinalityStatistics {
    pub(super) fn start(
        replication: &Arc<Replication>,
        frontend: &Frontend,
        limiter: &Arc<Limiter>,
    ) -> Arc<Self> {
        let clock = replication.agreed_clock();
        let statistics = Arc::new(Self {
            explorer: Explorer::start(replication),
            limiter: Arc::clone(limiter),
            frontend: frontend.clone(),
            replication: Arc::downgrade(replication),
            store: replication.duties(),
            started_ms: clock.now_ms(),
            clock,
        });
        statistics.store.answer(TOPIC, Arc::clone(&statistics) as _);
        statistics
    }

    /// The stored reads, and their record.
    fn stored(&self, tenant: &TenantId) -> Result<(MetricReads, Option<Vec<u8>>), Failure> {
        let (mut reads, record) = (MetricReads::new(self.started_ms), self.store.get(&key(tenant))?);
        if let Some(record) = &record {
            reads.merge(&json(serde_json::from_slice(record))?, self.clock.now_ms());
        }
        Ok((reads, record))
    }

    async fn add_to_store(&self, tenant: &TenantId, new: &MetricReads) -> Result<(), Failure> {
        for _ in 0..10 {
            let (mut reads, before) = self.stored(tenant)?;
            reads.merge(new, self.clock.now_ms());
            let after = Some(json(serde_json::to_vec(&reads))?);
            if self.store.change(vec![(key(tenant), before)], vec![(key(tenant), after)]).await? {
                return Ok(());
            }
            tokio::time::sleep(TIMEOUT / 10).await;
        }
        Err(Failure::unavailable("other nodes are saving theirs", TIMEOUT))
    }

    async fn save(&self) {
        for tenant in self.frontend.with_reads(|all| all.keys().cloned().collect::<Vec<_>>()) {
            let Some(new) = self.frontend.with_reads(|all| all.remove(&tenant)) else { continue };
            if let Err(error) = self.add_to_store(&tenant, &new).await {
                tracing::info!(%tenant, %error, "failed to save the counts of metric reads");
                let now = self.clock.now_ms();
                return self.frontend.with_reads(|all| {
                    all.entry(tenant).or_insert_with(|| MetricReads::new(now)).merge(&new, now)
                });
            }
        }
    }

    pub(super) async fn save_periodically(&self) -> Infallible {
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            self.save().await;
        }
    }

    pub(super) async fn shutdown(&self) {
        if tokio::time::timeout(TIMEOUT, self.save()).await.is_err() {
            tracing::info!("the latest counts of metric reads were not saved in time");
        }
    }
}

impl api::CardinalitySource for CardinalityStatistics {
    fn count(&self, request: CardinalityRequest) -> BoxFuture<'_, Result<CardinalityReport, Failure>> {
        Box::pin(self.explorer.count(request))
    }

    fn limits(&self, tenant: &TenantId) -> TenantLimits {
        self.limiter.limits_of(tenant)
    }

    fn limit_usage<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<Vec<LimitUsage>, Failure>> {
        Box::pin(self.limiter.usage_of(tenant))
    }

    fn reads<'a>(
        &'a self,
        tenant: &'a TenantId,
    ) -> BoxFuture<'a, Result<(MetricReads, Vec<String>), Failure>> {
        Box::pin(async move {
            let members =
                self.replication.upgrade().map(|replication| replication.members()).unwrap_or_default();
            let responses = join_all(members.iter().map(|(node, _)| async {
                let response =
                    tokio::time::timeout(TIMEOUT, self.store.ask_node(*node, TOPIC, tenant.as_str().into()));
                let response =
                    response.await.map_err(|_| Failure::unavailable("it does not respond", TIMEOUT))??;
                json(serde_json::from_slice::<Option<MetricReads>>(&response))
            }))
            .await;
            let (mut reads, mut warnings) = (self.stored(tenant)?.0, Vec::new());
            for ((_, name), response) in members.iter().zip(responses) {
                match response {
                    Ok(unsaved) => {
                        unsaved.iter().for_each(|unsaved| reads.merge(unsaved, self.clock.now_ms()))
                    }
                    Err(error) => {
                        warnings.push(format!("the latest reads on node {name} are missing: {error}"))
                    }
                }
            }
            Ok((reads, warnings))
        })
    }
}

impl Responder for CardinalityStatistics {
    fn answer(&self, tenant: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let unsaved = self.frontend.with_reads(|all| all.get(&*String::from_utf8_lossy(&tenant)).cloned());
        Box::pin(std::future::ready(json(serde_json::to_vec(&unsaved))))
    }
}
