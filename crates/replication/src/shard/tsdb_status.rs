//! The TSDB status of the cluster: every shard counts once, by this node's replica or by one on another node.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use model::seam::{BoxFuture, StorageStatus};
use model::{Failure, ShardId, TenantId};
use storage::StatusSum;

use crate::codec::{Reader, Writer};
use crate::coordination::{Coordinator, Responder};
use crate::error::RETRY;
use crate::shard::LocalShards;

/// The name under which nodes ask each other. A request is shard and tenant; a response is the shard's status, and a last
/// byte that is 1 if the replica is known to be up to date.
const TOPIC: &str = "tsdb-status";
/// How long a replica may take to find out that it is up to date. Without a quorum it answers all the same.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Shards that are asked at a time.
const CONCURRENCY: usize = 8;

/// Has this node answer for its replicas.
pub(crate) fn serve(local: &Arc<LocalShards>, duties: &Coordinator) {
    duties.answer(TOPIC, Arc::new(StatusResponder(Arc::downgrade(local))));
}

struct StatusResponder(Weak<LocalShards>);

impl Responder for StatusResponder {
    fn answer(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let local =
                self.0.upgrade().ok_or_else(|| Failure::unavailable("the node is stopping", RETRY))?;
            let mut reader = Reader(&question);
            let shard = reader.number().and_then(|number| u32::try_from(number).ok()).map(ShardId);
            let tenant = reader.text().and_then(|name| TenantId::new(&name).ok());
            let invalid = || Failure::invalid("failed to decode a TSDB status request");
            let (shard, tenant) = shard.zip(tenant).ok_or_else(invalid)?;
            let not_ready = || Failure::unavailable("its replica is not ready", RETRY);
            let handle = local.ready_replica(shard).ok_or_else(not_ready)?;
            let catch_up =
                async { handle.group.wait_applied(local.read_index(shard).await?, CATCH_UP_TIMEOUT).await };
            let is_current = matches!(tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up).await, Ok(Ok(())));
            let mut status = blocking(move || Ok(handle.shard.status(&tenant)?)).await?;
            status.push(is_current.into());
            Ok(status)
        })
    }
}

/// The status of `tenant` over all shards, each list cut to `limit`; a warning names each shard that is missing.
pub(crate) async fn gather(
    local: &LocalShards,
    duties: &Coordinator,
    tenant: &TenantId,
    limit: usize,
) -> Result<StorageStatus, Failure> {
    let shards = local.context.map.load().all_shards();
    let ask = |shard| async move { (shard, of_shard(local, duties, shard, tenant).await) };
    let mut responses = futures::stream::iter(shards).map(ask).buffered(CONCURRENCY);
    let (mut sum, mut warnings) = (StatusSum::default(), Vec::new());
    while let Some((shard, response)) = responses.next().await {
        match response {
            Ok(mut status) => {
                if status.pop() != Some(1) {
                    warnings
                        .push(format!("shard {shard} may be behind: its leader has not confirmed its state"));
                }
                sum = blocking(move || Ok(sum.add(&status).map(|()| sum)?)).await?;
            }
            Err(reason) => warnings.push(format!("shard {shard} is missing from these statistics: {reason}")),
        }
    }
    blocking(move || Ok(StorageStatus { warnings, ..sum.finish(limit) })).await
}

/// The response of the first replica that gives one, this node's first.
async fn of_shard(
    local: &LocalShards,
    duties: &Coordinator,
    shard: ShardId,
    tenant: &TenantId,
) -> Result<Vec<u8>, String> {
    let mut request = Writer::default();
    request.number(shard.0.into());
    request.text(tenant.as_str());
    let here = local.ready_replica(shard).map(|_| local.context.node);
    let mut reason = "it has no replica that is ready".to_owned();
    for node in here.into_iter().chain(local.others(shard)) {
        match duties.ask_node(node, TOPIC, request.0.clone()).await {
            Ok(response) => return Ok(response),
            Err(failure) => reason = format!("node {}: {failure}", local.context.name_of(node)),
        }
    }
    Err(reason)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::internal(error.to_string()))?
}
