//! The responses of an agent or a standalone frontend to HTTP requests that need storage or a
//! cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{
    BoxFuture, ClusterStatus, ClusterView, ReadLevel, SampleSink, SeriesSource, ShardReader,
    StorageStatus, StorageView, WriteBatch, WriteReport,
};
use model::{Code, Failure, Matcher, NodeId, ShardId, TenantId, TimeRange};

/// A placeholder for the storage and cluster interfaces in a process that has neither.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoStore {
    Agent,
    Frontend,
}

impl NoStore {
    fn rejection_message(self) -> &'static str {
        match self {
            Self::Agent => {
                "this is an agent: it forwards samples and stores none; query its remote_write endpoints instead"
            }
            Self::Frontend => {
                "this is a standalone frontend: it stores nothing; send this request to a region"
            }
        }
    }

    fn reject_request<T: Send + 'static>(self) -> BoxFuture<'static, Result<T, Failure>> {
        Box::pin(std::future::ready(Err(Failure::new(
            Code::Execution,
            self.rejection_message(),
        ))))
    }
}

impl SampleSink for NoStore {
    /// Rejects the write with a retryable error, so that a misdirected sender keeps its samples.
    fn write(&self, _: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(std::future::ready(Err(Failure::new(
            Code::Unavailable,
            self.rejection_message(),
        ))))
    }
}

impl ShardReader for NoStore {
    /// Returns a dummy shard, so that every query tries to take a `snapshot` of it and is rejected
    /// there.
    fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(
        &self,
        _: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        self.reject_request()
    }
}

impl StorageView for NoStore {
    fn storage_status<'a>(
        &'a self,
        _: &'a TenantId,
        _: usize,
        _: &'a model::seam::QueryBudget,
    ) -> BoxFuture<'a, Result<StorageStatus, Failure>> {
        Box::pin(async {
            Ok(StorageStatus {
                min_time: i64::MAX,
                max_time: i64::MIN,
                ..StorageStatus::default()
            })
        })
    }

    fn delete_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a [Vec<Matcher>],
        _: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        self.reject_request()
    }

    fn purge_deleted_samples(&self) -> BoxFuture<'_, Result<(), Failure>> {
        self.reject_request()
    }

    fn create_snapshot(&self) -> BoxFuture<'_, Result<String, Failure>> {
        self.reject_request()
    }
}

impl ClusterView for NoStore {
    fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(std::future::ready(ClusterStatus {
            name: String::new(),
            id: 0,
            node: NodeId(0),
            waits_for: format!(
                "nothing: {} belongs to no cluster",
                if *self == Self::Agent {
                    "an agent"
                } else {
                    "a standalone frontend"
                }
            ),
            members: Vec::new(),
            shards: Vec::new(),
            moves: Vec::new(),
            settings_version: 0,
            settings: BTreeMap::new(),
            splits: String::new(),
            scrub: String::new(),
        }))
    }

    fn change_cluster_settings(
        &self,
        _: Vec<(String, String)>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        self.reject_request()
    }

    fn transfer_leader(&self, _: ShardId, _: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.reject_request()
    }

    fn remove_node(&self, _: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.reject_request()
    }
}
