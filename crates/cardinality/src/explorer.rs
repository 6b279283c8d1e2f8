//! Counts the series of a cluster. One up-to-date replica of each shard scans that shard, and the
//! results are summed (`shard_cardinality`).

mod shard_cardinality;

use std::sync::{Arc, Weak};

use futures::StreamExt as _;
use model::seam::{BoxFuture, CardinalityReport, CardinalityRequest, QueryBudget, SelectRequest};
use model::{Failure, FairSemaphore, MatchOp, Matcher, ShardId, TenantId, TimeRange};
use replication::Replication;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};

use self::shard_cardinality::{CardinalitySum, CountingOptions, ShardCardinality};
use crate::{
    RETRY_AFTER, decode_json_message, encode_json_message, run_on_blocking_thread,
    upgrade_weak_ref_unless_node_is_stopping,
};

const TOPIC: &str = "cardinality";
/// The limit on concurrent requests per node, on shards queried concurrently per request, and on
/// concurrent scans per node. A scan holds the labels of a shard in memory.
const CONCURRENCY: usize = 2;

#[derive(Clone, Serialize, Deserialize)]
struct ShardRequest {
    shard: u32,
    tenant: String,
    /// The label name, operator and value of each label matcher of the selector.
    matchers: Vec<[String; 3]>,
    range: (i64, i64),
    options: CountingOptions,
}

impl ShardRequest {
    fn to_select_request(&self) -> Option<SelectRequest> {
        let parse_matcher = |[name, op, value]: &[String; 3]| {
            let ops = [
                MatchOp::Equal,
                MatchOp::NotEqual,
                MatchOp::Regex,
                MatchOp::NotRegex,
            ];
            Matcher::new(
                name,
                ops.into_iter().find(|candidate| candidate.as_str() == op)?,
                value,
            )
            .ok()
        };
        Some(SelectRequest {
            tenant: TenantId::new(&self.tenant).ok()?,
            matchers: self
                .matchers
                .iter()
                .map(parse_matcher)
                .collect::<Option<_>>()?,
            range: TimeRange {
                after: self.range.0,
                until: self.range.1,
            },
            budget: QueryBudget::unlimited(),
        })
    }
}

/// Counts series across the cluster, and scans local shards on behalf of other nodes.
pub struct Explorer {
    replication: Weak<Replication>,
    requests: FairSemaphore,
    scans: FairSemaphore,
}

impl Explorer {
    /// Creates the explorer and registers it to handle scan requests from other nodes.
    pub fn start_cardinality_explorer(replication: &Arc<Replication>) -> Arc<Self> {
        let requests = FairSemaphore::new(CONCURRENCY);
        let scans = FairSemaphore::new(CONCURRENCY);
        let explorer = Arc::new(Self {
            replication: Arc::downgrade(replication),
            requests,
            scans,
        });
        replication
            .coordinator()
            .register_peer_request_handler(TOPIC, Arc::clone(&explorer) as _);
        explorer
    }

    /// Counts the series that match `request` across all shards. Fails if a shard is unavailable.
    pub async fn count_series(
        &self,
        request: CardinalityRequest,
    ) -> Result<CardinalityReport, Failure> {
        let CardinalityRequest {
            tenant,
            matchers,
            range,
            count_by,
            with_labels,
            with_bytes,
            focus,
        } = request;
        let _permit = self
            .requests
            .request_permit(&tenant)
            .wait_until_granted()
            .await;
        let request = ShardRequest {
            shard: 0,
            tenant: tenant.to_string(),
            matchers: matchers
                .iter()
                .map(|m| [m.name(), m.match_op().as_str(), m.value()].map(str::to_owned))
                .collect(),
            range: (range.after, range.until),
            options: CountingOptions {
                count_by,
                with_labels,
                with_bytes,
                focus,
            },
        };

        let map = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?.shard_map();
        loop {
            let planned = map.load_full();
            let shards = planned.candidate_shards(&tenant, &matchers, range);
            let report = self.count_series_in_shards(shards, &request).await;
            // A shard that has been split meanwhile fails, and is replaced by its children.
            if report.is_ok() || map.load().epoch() == planned.epoch() {
                return report;
            }
        }
    }

    async fn count_series_in_shards(
        &self,
        shards: Vec<ShardId>,
        request: &ShardRequest,
    ) -> Result<CardinalityReport, Failure> {
        let count_shard = |shard: ShardId| {
            self.count_series_on_any_replica(ShardRequest {
                shard: shard.0,
                ..request.clone()
            })
        };
        let mut shard_results = futures::stream::iter(shards)
            .map(count_shard)
            .buffered(CONCURRENCY);
        let mut sum = CardinalitySum::default();
        while let Some(shard_result) = shard_results.next().await.transpose()? {
            sum = run_on_blocking_thread(move || sum.add_shard_cardinality(shard_result)).await?;
        }
        run_on_blocking_thread(|| sum.into_report()).await
    }

    async fn count_series_on_any_replica(
        &self,
        request: ShardRequest,
    ) -> Result<ShardCardinality, Failure> {
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        let mut reason = "it has no replica that is ready".to_owned();
        for node in replication.replica_nodes(ShardId(request.shard)) {
            let remote = async {
                let response = replication
                    .coordinator()
                    .send_request_to_node(node, TOPIC, encode_json_message(&request)?)
                    .await?;
                run_on_blocking_thread(move || decode_json_message(&response)).await?
            };
            match if node == replication.node_id() {
                self.count_series_in_local_shard(request.clone()).await
            } else {
                remote.await
            } {
                Ok(tally) => return Ok(tally),
                Err(failure) => reason = failure.message,
            }
        }

        Err(Failure::unavailable(
            format!(
                "failed to count the series of shard {}: {reason}",
                request.shard
            ),
            RETRY_AFTER,
        ))
    }

    async fn count_series_in_local_shard(
        &self,
        request: ShardRequest,
    ) -> Result<ShardCardinality, Failure> {
        let selection = request
            .to_select_request()
            .ok_or_else(|| Failure::invalid("invalid tenant or selector"))?;
        let shard = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?
            .wait_for_current_replica(ShardId(request.shard))
            .await?;
        let permit = self
            .scans
            .request_permit(&selection.tenant)
            .wait_until_granted()
            .await;
        run_on_blocking_thread(move || {
            let _permit = permit;
            ShardCardinality::count_shard_series(&shard, &selection, &request.options)
        })
        .await?
    }
}

impl Responder for Explorer {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let tally = self
                .count_series_in_local_shard(decode_json_message(&request)?)
                .await?;
            run_on_blocking_thread(move || encode_json_message(&tally)).await?
        })
    }
}
