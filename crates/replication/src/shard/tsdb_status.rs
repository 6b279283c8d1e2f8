//! The TSDB status of the cluster. Every shard is counted once, from the local replica or from a
//! remote one.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use model::seam::{BoxFuture, QueryBudget, StorageStatus};
use model::{Failure, ShardId, TenantId};
use storage::StatusSum;

use crate::codec::{Reader, Writer};
use crate::coordination::{Coordinator, Responder};
use crate::error::RETRY_AFTER;
use crate::shard::LocalShards;

/// The topic of TSDB status requests between nodes. A request holds a shard and a tenant. A
/// response holds the shard's status and a last byte that is 1 if the replica is known to be up to
/// date.
const TOPIC: &str = "tsdb-status";
/// How long a replica may take to confirm that it is up to date before it reports its TSDB status.
/// Without a quorum it responds anyway.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of shards whose TSDB status is requested concurrently.
const CONCURRENCY: usize = 8;

/// Registers the handler that responds to TSDB status requests for this node's replicas.
pub(crate) fn register_tsdb_status_handler(local: &Arc<LocalShards>, coordinator: &Coordinator) {
    coordinator
        .register_peer_request_handler(TOPIC, Arc::new(StatusResponder(Arc::downgrade(local))));
}

struct StatusResponder(Weak<LocalShards>);

impl Responder for StatusResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let local = self
                .0
                .upgrade()
                .ok_or_else(|| Failure::unavailable("the node is stopping", RETRY_AFTER))?;

            let mut reader = Reader(&request);
            let shard = reader
                .read_u64()
                .and_then(|number| u32::try_from(number).ok())
                .map(ShardId);
            let tenant = reader
                .read_string()
                .and_then(|name| TenantId::new(&name).ok());
            let invalid = || Failure::invalid("failed to decode a TSDB status request");
            let (shard, tenant) = shard.zip(tenant).ok_or_else(invalid)?;

            let not_ready = || Failure::unavailable("its replica is not ready", RETRY_AFTER);
            let handle = local.ready_replica(shard).ok_or_else(not_ready)?;
            let catch_up = async {
                handle
                    .group
                    .wait_applied(
                        local.request_raft_read_index(shard).await?,
                        CATCH_UP_TIMEOUT,
                    )
                    .await
            };
            let is_current = matches!(
                tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up).await,
                Ok(Ok(()))
            );

            let mut status =
                run_on_blocking_thread(move || Ok(handle.shard.tsdb_status(&tenant)?)).await?;
            status.push(is_current.into());
            Ok(status)
        })
    }
}

/// Returns the status of `tenant` over all shards, with each list truncated to `limit`. A warning
/// names each shard that is missing. Must run on a thread that may block.
pub(crate) async fn collect_tsdb_status(
    local: &LocalShards,
    coordinator: &Coordinator,
    tenant: &TenantId,
    limit: usize,
    budget: &QueryBudget,
) -> Result<StorageStatus, Failure> {
    let shards = local.context.shard_map.load().all_shards();
    let request_shard = |shard| async move {
        let response = request_tsdb_status_of_shard(local, coordinator, shard, tenant).await;
        budget.charge_memory(response.as_ref().map_or(0, Vec::len) as u64)?;
        Ok::<_, Failure>((shard, response))
    };
    let mut responses = futures::stream::iter(shards)
        .map(request_shard)
        .buffered(CONCURRENCY);

    let mut sum = StatusSum::default();
    let mut warnings = Vec::new();
    while let Some((shard, response)) = responses.try_next().await? {
        match response {
            Ok(mut status) => {
                if status.pop() != Some(1) {
                    warnings.push(format!(
                        "shard {shard} may be behind: its leader has not confirmed its state"
                    ));
                }
                budget.release_memory(status.len() as u64 + 1);
                let before = sum.memory_bytes();
                sum.add_shard_status(&status)?;
                budget.charge_memory(sum.memory_bytes() - before)?;
            }
            Err(reason) => warnings.push(format!(
                "shard {shard} is missing from these statistics: {reason}"
            )),
        }
    }

    Ok(StorageStatus {
        warnings,
        ..sum.into_tsdb_status(limit)
    })
}

/// Requests the status of a shard from one replica after the other, the local one first, and
/// returns the first successful response.
async fn request_tsdb_status_of_shard(
    local: &LocalShards,
    coordinator: &Coordinator,
    shard: ShardId,
    tenant: &TenantId,
) -> Result<Vec<u8>, String> {
    let mut request = Writer::default();
    request.write_u64(shard.0.into());
    request.write_str(tenant.as_str());

    let local_node = local.ready_replica(shard).map(|_| local.context.node);
    let mut reason = "it has no replica that is ready".to_owned();
    for node in local_node
        .into_iter()
        .chain(local.remote_replica_nodes(shard))
    {
        match coordinator
            .send_request_to_node(node, TOPIC, request.0.clone())
            .await
        {
            Ok(response) => return Ok(response),
            Err(failure) => reason = format!("node {}: {failure}", local.context.node_name(node)),
        }
    }
    Err(reason)
}

async fn run_on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::internal(error.to_string()))?
}
