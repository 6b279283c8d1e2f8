//! Implements the traits of `model::seam` through which other crates write, read and administer a
//! node's replicas. Each method only delegates.

use std::sync::Arc;

use model::seam::{
    BackupSource, BoxFuture, OrderWarning, ReadLevel, SeriesSource, ShardBatch, ShardReader,
    ShardReport, ShardWriteError, ShardWriter, StorageStatus, StorageView,
};
use model::{Epoch, Failure, Matcher, NodeId, ShardId, TenantId, TimeRange};

use super::Replication;
use crate::shard::tsdb_status;

impl ShardWriter for Replication {
    fn write(
        &self,
        shard: ShardId,
        batch: Arc<ShardBatch>,
    ) -> BoxFuture<'_, Result<ShardReport, ShardWriteError>> {
        Box::pin(async move { self.parts.local.route_write(shard, batch).await })
    }
}

impl ShardReader for Replication {
    fn may_wait_for_cold_storage(&self) -> bool {
        super::cold::is_enabled_on_any_member(&self.parts.context)
    }

    fn shards_for_selector(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Vec<ShardId> {
        self.parts
            .context
            .shard_map
            .load()
            .candidate_shards(tenant, matchers, range)
    }

    fn snapshot(
        &self,
        shard: ShardId,
        level: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(async move { self.parts.local.route_read(shard, level).await })
    }

    fn series_may_span_shards(&self, _: TimeRange) -> bool {
        false
    }

    fn shard_map_epoch(&self) -> Epoch {
        self.parts.context.shard_map.load().epoch()
    }

    fn group_shards_by_node(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        self.parts.local.assign_shards_to_nodes(shards)
    }

    fn run_remote_fragment(
        &self,
        node: NodeId,
        fragment: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.parts.local.run_query_fragment_on_node(node, fragment))
    }
}

impl StorageView for Replication {
    fn storage_status<'a>(
        &'a self,
        tenant: &'a TenantId,
        limit: usize,
        budget: &'a model::seam::QueryBudget,
    ) -> BoxFuture<'a, Result<StorageStatus, Failure>> {
        Box::pin(async move {
            tsdb_status::collect_tsdb_status(
                &self.parts.local,
                &self.coordinator(),
                tenant,
                limit,
                budget,
            )
            .await
        })
    }

    fn out_of_order_warnings(&self) -> Vec<OrderWarning> {
        self.parts.context.store.out_of_order_warnings()
    }

    fn delete_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: &'a [Vec<Matcher>],
        range: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(Self::delete_series(self, tenant, selectors, range))
    }

    fn purge_deleted_samples(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(Self::reclaim_space_of_deleted_samples(self))
    }

    fn create_snapshot(&self) -> BoxFuture<'_, Result<String, Failure>> {
        Box::pin(self.take_snapshot())
    }

    fn backup_source(&self) -> Option<&dyn BackupSource> {
        Some(self)
    }
}
