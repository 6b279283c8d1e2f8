//! Takes snapshots of all candidate shards concurrently, and retries an unavailable shard within
//! the deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use model::seam::{ReadLevel, SeriesSource, ShardReader};
use model::{Backoff, Code, Failure, ShardId, TenantId};
use tokio::time::Instant;

use super::union::ShardUnion;
use crate::error::QueryError;
use crate::frontend::CallContext;
use crate::metrics::Metrics;

/// Takes snapshots of `shards`, in order, with retries. Fails as soon as one shard fails
/// permanently, and names that shard.
pub(crate) async fn take_all_shard_read_snapshots_with_retries(
    reader: &dyn ShardReader,
    shards: &[ShardId],
    level: ReadLevel,
    deadline: Instant,
    metrics: &Metrics,
) -> Result<Vec<Arc<dyn SeriesSource>>, QueryError> {
    let retry_deadline = deadline.min(Instant::now() + reader.retry_timeout());
    try_join_all(shards.iter().map(|shard| {
        take_shard_read_snapshot_with_retries(reader, *shard, level, retry_deadline, metrics)
    }))
    .await
}

/// Takes snapshots of `shards`, in order, without retries. The error names the shard that failed.
pub(crate) async fn take_shard_read_snapshots_without_retry(
    reader: &dyn ShardReader,
    shards: &[ShardId],
    level: ReadLevel,
    deadline: Instant,
) -> Result<Vec<Arc<dyn SeriesSource>>, Failure> {
    let take_snapshot = async |shard: ShardId| match tokio::time::timeout_at(
        deadline,
        reader.snapshot(shard, level),
    )
    .await
    {
        Ok(Ok(source)) => Ok(source),
        Ok(Err(failure)) => Err(Failure {
            message: format!("shard {shard}: {}", failure.message),
            ..failure
        }),
        Err(_) => Err(Failure::new(
            Code::Unavailable,
            format!("shard {shard}: no response in time"),
        )),
    };
    try_join_all(shards.iter().map(|shard| take_snapshot(*shard))).await
}

/// The snapshots that all expressions of a batch read.
pub(crate) struct ShardSnapshots(BTreeMap<ShardId, Arc<dyn SeriesSource>>);

impl ShardSnapshots {
    /// Returns the union of `shards`, which must not have series in common.
    pub(crate) fn union_of_shards(
        &self,
        shards: &[ShardId],
        tenant: &TenantId,
    ) -> Result<ShardUnion, Failure> {
        let find_snapshot = |shard| {
            let missing = || Failure::internal(format!("a batch has no snapshot of shard {shard}"));
            self.0.get(shard).cloned().ok_or_else(missing)
        };
        let sources = shards.iter().map(find_snapshot).collect::<Result<_, _>>()?;
        Ok(ShardUnion::new(sources, false, tenant))
    }
}

/// Takes snapshots of `shards` for the batch `call`, without retries.
pub(crate) async fn take_snapshots_for_batch(
    reader: &dyn ShardReader,
    shards: BTreeSet<ShardId>,
    call: &CallContext,
) -> Result<ShardSnapshots, Failure> {
    let shards = Vec::from_iter(shards);
    let snapshots =
        take_shard_read_snapshots_without_retry(reader, &shards, call.level, call.deadline).await?;
    Ok(ShardSnapshots(shards.into_iter().zip(snapshots).collect()))
}

/// Whether retrying after `failure`, possibly on another node, may succeed. All replicas share
/// cold storage, whose client has retried already, and a restore takes longer than a query.
pub(crate) fn is_shard_read_failure_retryable(failure: &Failure) -> bool {
    matches!(failure.code, Code::Unavailable | Code::WrongOwner)
        && !failure.is_from_cold_storage()
        && !failure.is_from_incomplete_restore()
}

async fn take_shard_read_snapshot_with_retries(
    reader: &dyn ShardReader,
    shard: ShardId,
    level: ReadLevel,
    deadline: Instant,
    metrics: &Metrics,
) -> Result<Arc<dyn SeriesSource>, QueryError> {
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
    let mut last_error = None;
    loop {
        let failure = match tokio::time::timeout_at(deadline, reader.snapshot(shard, level)).await {
            Ok(Ok(source)) => return Ok(source),
            Ok(Err(failure)) => failure,
            Err(_) => {
                let last_error = last_error.unwrap_or_else(|| "no response in time".to_owned());
                return Err(shards_unavailable_error(reader, &[shard], &last_error));
            }
        };

        if !is_shard_read_failure_retryable(&failure) || failure.is_from_split_shard() {
            return Err(failure.into());
        }
        if Instant::now() + backoff.delay() >= deadline {
            return Err(shards_unavailable_error(reader, &[shard], &failure.message));
        }

        last_error = Some(failure.message);
        metrics.snapshot_retries.inc();
        tokio::time::sleep(backoff.advance()).await;
    }
}

/// Returns the error for `shards` that are still unavailable after all retries.
pub(crate) fn shards_unavailable_error(
    reader: &dyn ShardReader,
    shards: &[ShardId],
    reason: &str,
) -> QueryError {
    let message = format!(
        "{} not available: {reason}",
        reader.format_unavailable_shards(shards)
    );
    QueryError::Unavailable {
        reason: None,
        message,
        retry_after: Duration::from_secs(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    use model::seam::BoxFuture;
    use model::seam::fake::MemorySource;
    use model::{Matcher, TenantId, TimeRange};
    use prometheus_client::registry::Registry;

    struct FlakyReader {
        failures: AtomicU32,
        code: Code,
    }

    impl ShardReader for FlakyReader {
        fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
            vec![ShardId(3)]
        }

        fn snapshot(
            &self,
            _: ShardId,
            _: ReadLevel,
        ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
            let remaining = self
                .failures
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
            let code = self.code;
            Box::pin(async move {
                match remaining {
                    Ok(_) => Err(Failure::new(code, "no leader")),
                    Err(_) => Ok(Arc::new(MemorySource::new()) as Arc<dyn SeriesSource>),
                }
            })
        }
    }

    async fn try_reading_from_flaky_shard(
        failures: u32,
        code: Code,
        timeout_ms: u64,
    ) -> Result<usize, String> {
        let metrics = Metrics::register(&mut Registry::default(), 1);
        let reader = FlakyReader {
            failures: AtomicU32::new(failures),
            code,
        };
        let deadline = Instant::now() + Duration::from_millis(timeout_ms);
        let result = take_all_shard_read_snapshots_with_retries(
            &reader,
            &[ShardId(3)],
            ReadLevel::Linearizable,
            deadline,
            &metrics,
        )
        .await;
        result
            .map(|snapshots| snapshots.len())
            .map_err(|e| e.to_string())
    }

    #[tokio::test]
    async fn unavailable_shard_is_retried_until_deadline_and_named_in_error() {
        assert_eq!(
            try_reading_from_flaky_shard(3, Code::Unavailable, 5_000).await,
            Ok(1)
        );
        assert_eq!(
            try_reading_from_flaky_shard(1_000, Code::Unavailable, 60).await,
            Err("shard 3 is not available: no leader".into())
        );
        assert_eq!(
            try_reading_from_flaky_shard(1, Code::Corrupt, 5_000).await,
            Err("no leader".into())
        );
    }
}
