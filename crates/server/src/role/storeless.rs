//! The responses of an agent or a standalone frontend to HTTP requests that need storage or a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{
    BoxFuture, ClusterStatus, ClusterView, ReadLevel, SampleSink, SeriesSource, ShardReader, StorageStatus,
    StorageView, WriteBatch, WriteReport,
};
use model::{Code, Failure, Matcher, NodeId, ShardId, TenantId, TimeRange};

/// There is no store here.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoStore {
    Agent,
    Frontend,
}

impl NoStore {
    fn message(self) -> &'static str {
        match self {
            Self::Agent => {
                "this is an agent: it forwards samples and stores none; query its remote_write endpoints instead"
            }
            Self::Frontend => {
                "this is a standalone frontend: it stores nothing; send this request to a region"
            }
        }
    }

    fn rejected<T: Send + 'static>(self) -> BoxFuture<'static, Result<T, Failure>> {
        Box::pin(std::future::ready(Err(Failure::new(Code::Execution, self.message()))))
    }
}

impl SampleSink for NoStore {
    /// Retryable, so that a misdirected sender keeps its samples.
    fn write(&self, _: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(std::future::ready(Err(Failure::new(Code::Unavailable, self.message()))))
    }
}

impl ShardReader for NoStore {
    /// One, so that each query meets the refusal.
    fn shards(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(&self, _: ShardId, _: ReadLevel) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        self.rejected()
    }
}

impl StorageView for NoStore {
    fn status<'a>(&'a self, _: &'a TenantId, _: usize) -> BoxFuture<'a, Result<StorageStatus, Failure>> {
        Box::pin(async {
            Ok(StorageStatus { min_time: i64::MAX, max_time: i64::MIN, ..StorageStatus::default() })
        })
    }

    fn delete_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a [Vec<Matcher>],
        _: TimeRange,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        self.rejected()
    }

    fn clean_deleted(&self) -> BoxFuture<'_, Result<(), Failure>> {
        self.rejected()
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<String, Failure>> {
        self.rejected()
    }
}

impl ClusterView for NoStore {
    fn status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(std::future::ready(ClusterStatus {
            name: String::new(),
            id: 0,
            node: NodeId(0),
            waits_for: format!(
                "nothing: {} belongs to no cluster",
                if *self == Self::Agent { "an agent" } else { "a standalone frontend" }
            ),
            members: Vec::new(),
            shards: Vec::new(),
            moves: Vec::new(),
            settings_version: 0,
            settings: BTreeMap::new(),
            scrub: String::new(),
        }))
    }

    fn change_settings(&self, _: Vec<(String, String)>) -> BoxFuture<'_, Result<(), Failure>> {
        self.rejected()
    }

    fn transfer_leader(&self, _: ShardId, _: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.rejected()
    }

    fn remove_node(&self, _: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.rejected()
    }
}
